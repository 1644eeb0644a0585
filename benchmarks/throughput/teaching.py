"""Times the steps of the README's teaching job on an NVIDIA GPU, beside Unsloth where that is installed.

    python -m benchmarks.throughput.teaching [--model NAME_OR_FOLDER] [--gib 23 15] [--unsloth PYTHON]

A step has 16 rows of 2,048 random tokens, and adapters have rank 128. Each trainer's allocator is limited to ``--gib``.
As many trainers as fit on the card start together, and are then timed one at a time.
"""

import argparse
import importlib.util
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download

from benchmarks.throughput import teaching_case
from benchmarks.throughput.teaching_case import CONTEXT, GIB, MARK, STEP_ROWS

OURS: dict[str, dict[str, Any]] = {"ours": {}, "ours-4bit": {"base_precision": "4bit"}}
UNSLOTH: dict[str, dict[str, Any]] = {
    "unsloth": {"base": "4bit", "checkpointing": "unsloth"},
    "unsloth-4bit-stored": {"base": "4bit", "checkpointing": False},
    "unsloth-4bit-rows": {"base": "4bit", "checkpointing": "unsloth", "rows": 2},
    "unsloth-int8": {"base": "int8", "checkpointing": "unsloth"},
    "unsloth-int8-rows": {"base": "int8", "checkpointing": "unsloth", "rows": 2},
    "unsloth-int8-stored": {"base": "int8", "checkpointing": False},
}
"""The first has its defaults. A release without the INT8 mode loads 16 bits instead."""
CONTEXT_GIB = 1.0
"""What a process takes beyond its allocator's memory."""


@dataclass(frozen=True, slots=True)
class Case:
    name: str
    gib: float


class Running:
    def __init__(self, case: Case, model: Path, unsloth: str | None) -> None:
        self.case, self._errors = case, tempfile.TemporaryFile("w+")  # noqa: SIM115
        command = [sys.executable, "-m", teaching_case.__name__, "ours"]
        if case.name in UNSLOTH:
            command = [unsloth or sys.executable, "-P", teaching_case.__file__, "unsloth"]
        command += [str(model), str(case.gib), json.dumps((OURS | UNSLOTH)[case.name])]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=self._errors, text=True)

    def figures(self) -> dict[str, Any] | None:
        """Wait for the trainer's next report. Return None if it has failed."""
        assert self._process.stdout is not None
        lines = (line.removeprefix(MARK) for line in self._process.stdout if line.startswith(MARK))
        return next(map(json.loads, lines), None)

    def timed(self, ready: dict[str, Any] | None) -> str:
        if ready is not None:
            print(file=self._process.stdin, flush=True)
        found = ready and self.figures()
        self._process.wait()
        if not (ready and found):
            self._errors.seek(0)
            errors = [line for line in self._errors if "Error" in line] or ["no error was printed"]
            return f"failed: {errors[-1].strip()[:150]}"
        seconds, tokens = found["seconds"], STEP_ROWS * CONTEXT
        mean, low, high = (tokens / each for each in (statistics.mean(seconds), max(seconds), min(seconds)))
        return (
            f"{mean:,.0f} tokens/s ({low:,.0f} to {high:,.0f}), {found['gib']:.1f} GiB reserved,"
            f" loss {found['losses'][-1]:.2f}; {ready['description']}"
        )


def compare(cases: Sequence[Case], model: Path, unsloth: str | None) -> Iterator[str]:
    for group in _groups(cases, torch.cuda.mem_get_info()[0] / GIB):
        started = []
        for case in group:
            started.append(Running(case, model, unsloth))
            started[-1].figures()  # The planner times the card, so it must be idle until then.
        ready = [each.figures() for each in started]
        for each, state in zip(started, ready, strict=True):
            yield f"{each.case.name} with {each.case.gib:g} GiB: {each.timed(state)}"


def _groups(cases: Sequence[Case], free_gib: float) -> Iterator[list[Case]]:
    group: list[Case] = []
    for case in cases:
        if group and sum(each.gib + CONTEXT_GIB for each in [*group, case]) > free_gib:
            yield group
            group = []
        group.append(case)
    yield group


def has_unsloth() -> bool:
    return importlib.util.find_spec("unsloth") is not None


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--model", default="Qwen/Qwen3-8B")
    parser.add_argument("--gib", type=float, nargs="+", help="by default, all that is free")
    parser.add_argument("--unsloth", help="the Python of another environment that has Unsloth")
    parser.add_argument("--cases", nargs="+", choices=[*OURS, *UNSLOTH])
    arguments = parser.parse_args(argv)
    model = Path(arguments.model if Path(arguments.model).is_dir() else snapshot_download(arguments.model))
    names = arguments.cases or [*OURS, *(UNSLOTH if arguments.unsloth or has_unsloth() else ())]
    sizes = arguments.gib or [torch.cuda.mem_get_info()[0] // GIB - CONTEXT_GIB]
    for line in compare([Case(name, gib) for name in names for gib in sizes], model, arguments.unsloth):
        print(line, flush=True)


if __name__ == "__main__":
    main()
