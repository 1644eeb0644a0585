"""``python -m gossamer.node.gpu_report.main SECTION DEVICE FOLDER`` prints the lines of a section as JSON.

FOLDER is an empty folder for temporary files.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from structlog.testing import capture_logs

from gossamer.common.errors import GossamerError
from gossamer.node.gpu_report.lines import NO_GPU, Line
from gossamer.node.gpu_report.machine import describe_machine
from gossamer.node.gpu_report.timing import time_adapters, time_pretraining
from gossamer.node.gpu_report.values import check_values
from gossamer.node.trainer.compiling import keep_compiled_code
from gossamer.node.trainer.other_ranks import use_device
from gossamer.training.devices.selection import resolve_device
from gossamer.training.devices.unused_gpu import find_unused_gpu


def run_section(section: str, device_name: str, folder: Path) -> list[Line]:
    lines: list[Line] = []
    with capture_logs() as entries:
        try:
            lines.extend(_lines_of(section, device_name, folder))
        except GossamerError as error:
            lines.append(Line(error.what, "fail", error.why, error.fix))
    return list(dict.fromkeys([*lines, *_notable(entries)]))


def _lines_of(section: str, device_name: str, folder: Path) -> Iterator[Line]:
    device = resolve_device(device_name)
    if device.type == "cpu":
        if unused := find_unused_gpu():
            raise GossamerError(NO_GPU, why=f"{unused.what}: {unused.why}", fix=unused.fix)
        raise GossamerError(NO_GPU, fix="to check training on the CPU instead: gossamer doctor")
    use_device(device)
    keep_compiled_code(folder)
    match section:
        case "machine":
            return describe_machine(device)
        case "values":
            return check_values(device, folder)
        case "fine-tuning":
            return time_adapters(device, folder)
        case _:
            return time_pretraining(device, folder, is_compiled=section == "compiled")


def _notable(entries: Sequence[Mapping[str, Any]]) -> Iterator[Line]:
    """Yield the trainer's fallbacks, and the attention kernel that it has chosen."""
    for entry in entries:
        if entry["log_level"] in ("warning", "error"):
            details = (f"{key}: {entry[key]}" for key in entry if key not in ("event", "log_level", "fix"))
            yield Line(entry["event"], "warn", "; ".join(details), str(entry.get("fix", "")))
        elif "kernel" in entry:
            yield Line(f"attention kernel: {entry['kernel']}")


def main() -> None:
    section, device, folder = sys.argv[1:]
    sys.stdout.write(f"\n{msgspec.json.encode(run_section(section, device, Path(folder))).decode()}\n")


if __name__ == "__main__":
    main()
