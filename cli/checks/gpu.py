"""``gossamer doctor --gpu``: test the GPU section by section, and write a report that holds nothing personal."""

import getpass
import platform
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from gossamer.cli.checks.finding import Finding
from gossamer.cli.checks.software import installed_version
from gossamer.common.errors import GossamerError
from gossamer.common.processes import ModuleQuery, NoAnswer
from gossamer.common.system.files import write_text
from gossamer.node.gpu_report.lines import Line
from gossamer.training.models.definition.extras import INSTALL

REPORT_FILE = Path("gossamer-gpu-report.txt")
SECTION_S_MAX = 900.0
SECTIONS = {
    "machine": "looking for a GPU",
    "values": "comparing its results with the CPU's",
    "fine-tuning": "timing steps with adapters",
    "pretraining": "timing steps of pretraining",
    "compiled": "compiling the model and timing it again, which takes longest",
}
REMOVED = "(removed)"
_PATH = re.compile(r"""(?<![\w:/.])(?:[A-Za-z]:|~)?(?:[\\/]+[^\s\\/'",]+){2,}""")


def check_gpu(device: str, announce: Callable[[str], None]) -> Iterator[list[Finding]]:
    """Yield the findings of each section as soon as it has ended."""
    for section, activity in SECTIONS.items():
        announce(activity)
        lines = _run_section(section, device)
        yield [
            Finding(check=section, level=each.level, found=each.found, why=each.why, fix=each.fix)
            for each in lines
        ]
        if section != "machine":
            continue
        if any(line.level == "fail" for line in lines):
            return
        if not all(map(installed_version, ("transformers", "peft"))):
            found = "the other tests need the Hugging Face libraries"
            yield [Finding(check="values", level="fail", found=found, fix=INSTALL)]
            return


def _run_section(section: str, device: str) -> list[Line]:
    with tempfile.TemporaryDirectory(prefix="gossamer-doctor-", ignore_cleanup_errors=True) as folder:
        query = ModuleQuery("gossamer.node.gpu_report.main", list[Line], (section, device, folder))
        try:
            return query.ask(SECTION_S_MAX)
        except NoAnswer as error:
            return [Line(f"this section {error.what}", "fail", fix="update the GPU's driver and PyTorch")]


def write_report(findings: Sequence[Finding]) -> None:
    """Replace the report in the current folder. Raises GossamerError."""
    lines = []
    for each in findings:
        lines.append(f"{each.level:<5} {each.check:<12} {each.found}")
        if each.why:
            lines.append(f"{'':<14}why  {each.why}")
    try:
        write_text(REPORT_FILE, without_personal_details("\n".join(lines)) + "\n")
    except OSError as error:
        raise GossamerError(
            f"cannot write {REPORT_FILE}: {error.strerror}",
            why="the report is written to the current folder",
            fix="change to a folder of your own, and repeat the command",
        ) from error


def without_personal_details(text: str) -> str:
    """Remove paths and the names of the user and the machine, which the errors of libraries may contain."""
    names = {platform.node()}
    with suppress(OSError, KeyError, RuntimeError):  # A container's user may have no name or home.
        names.add(Path.home().name)
        names.add(getpass.getuser())
    for name in sorted(filter(None, names), key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])", REMOVED, text)
    return _PATH.sub(REMOVED, text)
