"""Run the simulator's experiments, and write their results and plots to docs/RESEARCH.md.

``make experiments`` runs this. Only the parts of the page between markers are generated. If a criterion is
not met, the script still writes the page and then fails.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from gossamer.netsim.plan.registry import builtin_names
from gossamer.netsim.report.plots import plot_results

PAGE = Path("docs/RESEARCH.md")
PICTURES = Path("docs/experiments")
BEGIN, END = "<!-- {name}: written by {by} -->", "<!-- end of {name} -->"


def main() -> int:
    """Run the experiments named on the command line, or all of them, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="paper/NAME", help="default: all")
    parser.add_argument("--small", action="store_true", help="use fewer nodes, variants and seeds")
    arguments = parser.parse_args()
    options = ["--small"] if arguments.small else []
    wanted = arguments.names or [name for name in builtin_names() if name.startswith("paper/")]
    PICTURES.mkdir(exist_ok=True)
    failed = [name for name in wanted if not _run(name, options)]
    for name in failed:
        print(f"{name} did not meet its criterion", file=sys.stderr)
    return 1 if failed else 0


def _run(name: str, options: Sequence[str]) -> bool:
    """Run one experiment, write its plot and its part of the page, and return whether it met its criterion."""
    short = name.removeprefix("paper/")
    arguments = ["sim", "run", name, *options]
    with tempfile.TemporaryDirectory() as folder:
        results = Path(folder, f"{short}.jsonl")
        command = [sys.executable, "-m", "gossamer", "--json", *arguments, "--out", str(results)]
        ended = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        verdicts = [line for line in map(json.loads, ended.stdout.splitlines()) if "sentence" in line]
        if not verdicts:
            raise SystemExit(f"{name} produced no verdict (exit code {ended.returncode})")
        plot_results(results, PICTURES / f"{short}.png")
    verdict = verdicts[-1]
    part = f"Measured with `gossamer {' '.join(arguments)}`:\n\n"
    part += f"{as_markdown(verdict['table'])}\n\n![{name}](experiments/{short}.png)"
    page = PAGE.read_text(encoding="utf-8")
    PAGE.write_text(replace_section(page, short, part), encoding="utf-8")
    return bool(verdict["passed"])


def replace_section(page: str, name: str, part: str, *, by: str = "make experiments") -> str:
    """Return ``page`` with ``part`` between the markers of ``name``. Raises ValueError if they are missing."""
    begin, end = BEGIN.format(name=name, by=by), END.format(name=name)
    before, found, rest = page.partition(begin)
    _, found_too, after = rest.partition(end)
    if not (found and found_too):
        raise ValueError(f"the page has no markers for {name}: {begin} and {end}")
    return f"{before}{begin}\n\n{part}\n\n{end}{after}"


def as_markdown(table: Sequence[Sequence[str]]) -> str:
    """Format ``table``, whose first row is the header, as Markdown."""
    header, *rows = ["| " + " | ".join(row) + " |" for row in table]
    return "\n".join([header, "|" + "---|" * len(table[0]), *rows])


if __name__ == "__main__":
    sys.exit(main())
