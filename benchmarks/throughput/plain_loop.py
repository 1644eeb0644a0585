"""One node that fine-tunes a model beside a plain loop of transformers and peft, in turn on this machine.

    python -m benchmarks.throughput.plain_loop [--whole] [--rounds 3] [--steps 12] [--threads 1]

Both train distilgpt2 with the same adapters, or with ``--whole`` all of it, on the same rows of the same conversations,
with AdamW and on as many threads. The node is the one that people run, without peers. It prints tokens a second, from
the third step on, and the most memory that each process held. Exit code 1 where the node has less than 0.97 of the
loop's speed or more than 1.2 times its memory.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch
import transformers

from benchmarks.quality import python_questions
from benchmarks.quality.fine_tuning import MODEL, PARAMETERS
from gossamer.node.daemon.control.socket import NoDaemon, call
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus
from gossamer.training.data.corpus import DataPlace
from gossamer.training.data.windows import NOT_LEARNED
from gossamer.training.models.lora import adapter_config
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.defaults import PROCESSOR_TOKENS_PER_STEP, fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec, load_run_spec, spec_as_toml
from gossamer.training.tokens.dataset import TokenData
from gossamer.training.tokens.tokenization import ModelEncoder

FIRST = 2
"""Steps that are not timed: memory is new, and a node greets and measures."""
SPEED_MIN, MEMORY_MAX = 0.97, 1.2
STARTUP_S_MAX = 300.0


class Measured(NamedTuple):
    """What one process came to."""

    tokens_per_s: float
    peak_bytes: int


def main() -> int:
    """Run both in turn and compare their medians."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--whole", action="store_true")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--loop", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.loop is not None:
        torch.set_num_threads(arguments.threads)
        print(*plain_loop(arguments.loop, arguments.steps))
        return 0
    found: dict[str, list[Measured]] = {"node": [], "plain loop": []}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "run.toml").write_text(spec_as_toml(_spec(whole=arguments.whole)))
        python_questions.main(folder / "questions.jsonl")
        for number in range(arguments.rounds):
            home = folder / f"node-{number}"
            found["node"].append(node(folder, home, arguments.steps, arguments.threads))
            found["plain loop"].append(_in_a_process(folder, arguments.steps, arguments.threads))
    for who, each in found.items():
        speeds = [one.tokens_per_s for one in each]
        print(
            f"{who:<11} {statistics.median(speeds):7.1f} tokens/s ({min(speeds):.1f} to {max(speeds):.1f})  "
            f"{statistics.median(one.peak_bytes for one in each) / 2**20:,.0f} MiB"
        )
    ours, plain = found["node"], found["plain loop"]
    speed = statistics.median(a.tokens_per_s for a in ours) / statistics.median(b.tokens_per_s for b in plain)
    memory = statistics.median(a.peak_bytes for a in ours) / statistics.median(b.peak_bytes for b in plain)
    print(f"the node has {speed:.2f} times the speed and {memory:.2f} times the memory")
    return int(speed < SPEED_MIN or memory > MEMORY_MAX)


def _spec(*, whole: bool) -> RunSpec:
    model = HuggingFaceSpec(
        name=MODEL, lora=msgspec.UNSET if whole else LoraSpec(), context=PROCESSOR_TOKENS_PER_STEP
    )
    return fine_tuning_run("plain", model=model, source="jsonl", parameters=PARAMETERS, accelerated=False)


# --- the node ---------------------------------------------------------------------------------------------------------


def node(folder: Path, home: Path, steps: int, threads: int) -> Measured:
    """Start a node, and watch it take its steps."""
    gossamer = [sys.executable, "-m", "gossamer"]
    subprocess.run([*gossamer, "init", "--home", str(home)], check=True, stdout=subprocess.DEVNULL)
    command = [*gossamer, "run", "--home", str(home), "--run", str(folder / "run.toml"), "--device", "cpu"]
    command += ["--data", str(folder / "questions.jsonl"), "--threads", str(threads)]
    command += ["--listen", "/ip4/127.0.0.1/tcp/0"]
    with (home / "log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        began_s = _when_at(home, FIRST)
        ended_s = _when_at(home, steps)
        peak = _peak_bytes(process.pid)
    finally:
        process.terminate()
        process.wait()
    return Measured((steps - FIRST) * PROCESSOR_TOKENS_PER_STEP / (ended_s - began_s), peak)


def _when_at(home: Path, step: int) -> float:
    """The moment at which the node in ``home`` has taken ``step`` steps."""
    latest_s = time.perf_counter() + STARTUP_S_MAX
    while time.perf_counter() < latest_s:
        try:
            status = call(Home.at(home).control_socket, "status", result_type=NodeStatus)
            if status.step >= step:
                return time.perf_counter()
        except NoDaemon:
            pass
        time.sleep(0.05)
    raise SystemExit(f"no step {step} in {STARTUP_S_MAX:.0f} s: {(home / 'log').read_text()[-500:]}")


def _peak_bytes(pid: int | str) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])


# --- the plain loop ---------------------------------------------------------------------------------------------------


def _in_a_process(folder: Path, steps: int, threads: int) -> Measured:
    command = [sys.executable, "-m", "benchmarks.throughput.plain_loop", "--loop", str(folder)]
    command += ["--steps", str(steps), "--threads", str(threads)]
    speed, peak = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.split()[-2:]
    return Measured(float(speed), int(peak))


def plain_loop(folder: Path, steps: int) -> Measured:
    """What people write: a model, an optimizer, and a loop over batches."""
    import peft

    spec = load_run_spec(folder / "run.toml")
    assert isinstance(spec.model, HuggingFaceSpec)
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    rows = _rows(folder, spec, Path(transformers.utils.cached_file(MODEL, "config.json")).parent)
    if isinstance(spec.model.lora, LoraSpec):
        model = peft.get_peft_model(model, adapter_config(model, spec.model.lora))
    model.train()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=spec.optimizer.learning_rate, fused=True)
    began_s = 0.0
    for step in range(steps):
        if step == FIRST:
            began_s = time.perf_counter()
        tokens, positions, targets = (torch.from_numpy(part).long() for part in rows.at(step))
        labels = torch.cat([torch.full_like(targets[:, :1], NOT_LEARNED), targets[:, :-1]], 1)
        model(input_ids=tokens, position_ids=positions, labels=labels, use_cache=False).loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, spec.optimizer.clip_norm)
        optimizer.step()
        optimizer.zero_grad()
    elapsed_s = time.perf_counter() - began_s
    return Measured((steps - FIRST) * PROCESSOR_TOKENS_PER_STEP / elapsed_s, _peak_bytes("self"))


def _rows(folder: Path, spec: RunSpec, model: Path) -> Any:
    assert isinstance(spec.model, HuggingFaceSpec)
    with closing(ModelEncoder(Pretrained.read(model))) as encoder:
        place = DataPlace(folder / "questions.jsonl", cache=folder / "tokens")
        data = TokenData.prepare("jsonl", place, encoder, held_out_bytes=4096)
    return data.batches(part=None, context=spec.model.context, batch=spec.train.batch, seed=b"")


if __name__ == "__main__":
    sys.exit(main())
