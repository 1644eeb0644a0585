"""Measure how much of the members' work is merged, with many members and on bad networks. Prints JSON lines.

    python -m benchmarks.merge.crowd 16-large-uneven-300s 4-small-blocked17-120s

A case is named MEMBERS-WORD-...-SECONDSs, with any combination of the words below. The members are production nodes in
the simulator, with the spec of ``gossamer train new --lora --public``. docs/SIMULATOR.md defines the figures.

A newcomer replays the updates of earlier merges, after a full state if it needs one. Its download ends when it first
holds the newest merge, because it cannot contribute before that.
"""

from __future__ import annotations

import argparse
import json

from benchmarks.merge.crowd.cases import WORDS, Case
from benchmarks.merge.crowd.measure import measure


def limited_case(text: str) -> tuple[Case, float]:
    name, _, cpu_s = text.partition("@")
    try:
        return Case.parse(name), float(cpu_s or "inf")
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.merge.crowd",
        description=__doc__,
        epilog="\n".join(f"  {word:10} {text}" for word, text in WORDS.items()),
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument(
        "cases",
        nargs="+",
        type=limited_case,
        metavar="CASE",
        help="NAME, or NAME@N to stop after N s of CPU time",
    )
    parser.add_argument(
        "--verbose", action="store_true", help="trace plans, failures, bans and merges on stderr"
    )
    arguments = parser.parse_args()
    for case, cpu_s_max in arguments.cases:
        figures = measure(case, cpu_s_max=cpu_s_max, verbose=arguments.verbose)
        rounded = {
            key: round(value, 3) if isinstance(value, float) else value for key, value in figures.items()
        }
        print(json.dumps(rounded), flush=True)


if __name__ == "__main__":
    main()
