"""Compares the built-in trainer with TRL's ``SFTTrainer``, in tokens per second and peak memory.

    python -m benchmarks.throughput.rival [--model NAME] [--device cpu] [--rounds 5] [--steps 4]

Both train the same LoRA adapters on the same packed conversations in the same order, with the dtypes and micro-batches
of the node's plan. They take turns, each in a new process. A CPU uses one thread and is timed in CPU seconds, and its
memory is the process's peak resident size. A GPU is timed by the clock, and its memory is the peak of its tensors.
Exits with 1 if the built-in trainer is slower or needs more memory.
"""

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np
import trio

from benchmarks.harness import Figure, ratios
from benchmarks.quality import python_questions
from benchmarks.throughput.rival_job import WARM_UP_STEPS, Job, Measurement, Row
from gossamer.node.base.base import spec_based_on
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.home.config import NodeConfig
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices.selection import resolve_device
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec import defaults
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec, spec_as_toml
from gossamer.training.tokens.dataset import TokenData
from gossamer.training.tokens.run_rules import with_run_rules
from gossamer.training.tokens.tokenization import ModelEncoder

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROCESS_S_MAX = 1800
LOSS_TOLERANCE = 0.01


@dataclass(frozen=True, slots=True)
class Comparison:
    summary: str
    """The node's plan."""
    tokens: int
    """Those of the timed steps, without padding."""
    ours: list[Measurement]
    theirs: list[Measurement]

    def figures(self) -> list[Figure]:
        speeds = [tuple(self.tokens / each.seconds for each in side) for side in (self.ours, self.theirs)]
        peaks = [tuple(each.peak_bytes / 2**20 for each in side) for side in (self.ours, self.theirs)]
        return [
            Figure("speed of the built-in trainer", "tokens/s", speeds[0]),
            Figure("speed of SFTTrainer", "tokens/s", speeds[1]),
            Figure("speed relative to SFTTrainer", "times", ratios(*speeds), at_least=1),
            Figure("peak memory of the built-in trainer", "MiB", peaks[0]),
            Figure("peak memory of SFTTrainer", "MiB", peaks[1]),
            Figure("peak memory relative to SFTTrainer", "times", ratios(*peaks), at_most=1),
        ]


def compare(base: Path, device: str, *, rounds: int, steps: int) -> Comparison:
    """Raises RuntimeError if a trainer fails, or if the first losses show that the two do different work."""
    spec = _spec(base, accelerated=resolve_device(device).type != "cpu")
    plan = plan_execution(NodeConfig(device=device), spec, Pretrained.read(base).config)
    if plan is None or plan.stream_from or plan.is_quantized:
        raise RuntimeError("the comparison needs a model that fits on the device in 16 bits")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        python_questions.main(folder / "questions.jsonl")
        rows = _rows(spec, base, folder, WARM_UP_STEPS + steps)
        job = Job(spec_as_toml(spec), msgspec.to_builtins(plan), str(base), name, device, steps, rows)
        (folder / "job.json").write_bytes(msgspec.json.encode(job))
        tokens = sum(len(row.input_ids) for row in rows[WARM_UP_STEPS * spec.train.batch :])
        result = Comparison(plan.summary, tokens, [], [])
        for number in range(rounds):
            sides = [("rival_ours", result.ours), ("rival_trl", result.theirs)]
            for module, measurements in sides[:: -1 if number % 2 else 1]:
                measurements.append(_measure(module, folder / "job.json", device))
    ours, theirs = result.ours[0].first_loss, result.theirs[0].first_loss
    if not math.isclose(ours, theirs, rel_tol=LOSS_TOLERANCE):
        raise RuntimeError(f"the first losses differ: {ours:.4f} against {theirs:.4f} in SFTTrainer")
    return result


def _spec(base: Path, *, accelerated: bool) -> RunSpec:
    """Return the spec of a new run with adapters."""
    model = HuggingFaceSpec(lora=LoraSpec(), context=defaults.tuning_context(None, accelerated=accelerated))
    spec = defaults.fine_tuning_run(
        "rival", model=model, source="jsonl", parameters=1, accelerated=accelerated
    )
    return trio.run(spec_based_on, spec, base)


def _rows(spec: RunSpec, base: Path, folder: Path, steps: int) -> list[Row]:
    """Return the sequences of our first steps as TRL's own packing would store them, which is without padding."""
    assert isinstance(spec.model, HuggingFaceSpec)
    place = with_run_rules(DataLocation(folder / "questions.jsonl", cache=folder / "tokens"), spec)
    with closing(ModelEncoder(Pretrained.read(base))) as encoder:
        data = TokenData.prepare("jsonl", place, encoder, held_out_bytes=spec.data.held_out_bytes)
    batches = data.batches(part=None, context=spec.model.context, batch=spec.train.batch, seed=b"")
    rows = []
    for tokens, positions, targets in (
        row for step in range(steps) for row in zip(*batches.at(step), strict=True)
    ):
        ends = [*np.flatnonzero(positions == 0)[1:].tolist(), len(tokens)]
        if len(ends) > 1 and (targets[ends[-2] :] == IGNORE_INDEX).all():
            ends.pop()
        labels = [IGNORE_INDEX, *targets[: ends[-1] - 1].tolist()]
        rows.append(Row(tokens[: ends[-1]].tolist(), labels, np.diff([0, *ends]).tolist()))
    return rows


def _measure(module: str, job: Path, device: str) -> Measurement:
    command = [sys.executable, "-m", f"benchmarks.throughput.{module}", str(job)]
    environment = os.environ | ({"OMP_NUM_THREADS": "1"} if device == "cpu" else {})
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, env=environment, timeout=PROCESS_S_MAX, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise RuntimeError(f"{module} did not finish within {PROCESS_S_MAX} s") from error
    if done.returncode:
        raise RuntimeError(f"{module} failed: {done.stderr.strip().splitlines()[-1:]}")
    return Measurement(**json.loads(done.stdout.splitlines()[-1]))


def main() -> int:
    import huggingface_hub

    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", default=MODEL, help="a folder, or a name on the Hugging Face hub")
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--steps", type=int, default=4)
    arguments = parser.parse_args()
    if not (base := Path(arguments.model)).is_dir():
        patterns = ["*.json", "*.jinja", "model*.safetensors"]
        base = Path(huggingface_hub.snapshot_download(arguments.model, allow_patterns=patterns))
    result = compare(base, arguments.device, rounds=arguments.rounds, steps=arguments.steps)
    print(result.summary)
    print(f"first loss: {result.ours[0].first_loss:.4f}, and {result.theirs[0].first_loss:.4f} in SFTTrainer")
    for figure in result.figures():
        print(figure.line())
    return int(any(figure.met is False for figure in result.figures()))


if __name__ == "__main__":
    sys.exit(main())
