"""Compares one fine-tuning node with a plain transformers and peft training loop, run alternately.

    python -m benchmarks.throughput.plain_loop [--whole] [--rounds 3] [--steps 12] [--threads 1]

Both train distilgpt2 with the same LoRA adapters (or all weights, with ``--whole``), the same sequences,
AdamW and the same number of threads. The node is an ordinary one without peers. Prints tokens per second from
the third step on, and the peak memory, summed over a node's processes with shared pages counted once. Exits with 1
if the node has less than 0.97 times the loop's speed or more than 1.2 times its memory.
"""

import argparse
import os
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

from benchmarks.merge.process_usage import peak_memory
from benchmarks.quality import python_questions
from gossamer.node.daemon.control.socket import ControlError, NoDaemon, call
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.defaults import CPU_TOKENS_PER_STEP, fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec, load_run_spec, spec_as_toml
from gossamer.training.tokens.dataset import TokenData
from gossamer.training.tokens.tokenization import ModelEncoder

MODEL, PARAMETERS = "distilbert/distilgpt2", 81_912_576
WARM_UP_STEPS = 2
"""Steps that are not timed, because they include first allocations and the node's start-up work."""
SPEED_MIN, MEMORY_MAX = 0.97, 1.2
STARTUP_S_MAX = 300.0


class Measurement(NamedTuple):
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
    results: dict[str, list[Measurement]] = {"node": [], "plain loop": []}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "run.toml").write_text(spec_as_toml(_spec(whole=arguments.whole)))
        python_questions.main(folder / "questions.jsonl")
        for number in range(arguments.rounds):
            home = folder / f"node-{number}"
            results["node"].append(node(folder, home, arguments.steps, arguments.threads))
            results["plain loop"].append(_in_a_process(folder, arguments.steps, arguments.threads))
    for label, measurements in results.items():
        speeds = [result.tokens_per_s for result in measurements]
        print(
            f"{label:<11} {statistics.median(speeds):7.1f} tokens/s ({min(speeds):.1f} to {max(speeds):.1f})  "
            f"{statistics.median(result.peak_bytes for result in measurements) / 2**20:,.0f} MiB"
        )
    ours, plain = results["node"], results["plain loop"]
    speed = statistics.median(a.tokens_per_s for a in ours) / statistics.median(b.tokens_per_s for b in plain)
    memory = statistics.median(a.peak_bytes for a in ours) / statistics.median(b.peak_bytes for b in plain)
    print(f"the node has {speed:.2f} times the speed and {memory:.2f} times the memory")
    return int(speed < SPEED_MIN or memory > MEMORY_MAX)


def _spec(*, whole: bool) -> RunSpec:
    model = HuggingFaceSpec(
        name=MODEL, lora=msgspec.UNSET if whole else LoraSpec(), context=CPU_TOKENS_PER_STEP
    )
    return fine_tuning_run("plain", model=model, source="jsonl", parameters=PARAMETERS, accelerated=False)


# --- the node ---------------------------------------------------------------------------------------------------------


def node(folder: Path, home: Path, steps: int, threads: int) -> Measurement:
    """Start a node and measure its speed and peak memory."""
    gossamer = [sys.executable, "-m", "gossamer"]
    subprocess.run([*gossamer, "init", "--home", str(home)], check=True, stdout=subprocess.DEVNULL)
    command = [*gossamer, "run", "--home", str(home), "--run", str(folder / "run.toml"), "--device", "cpu"]
    command += ["--data", str(folder / "questions.jsonl"), "--threads", str(threads)]
    command += ["--listen", "/ip4/127.0.0.1/tcp/0"]
    with (home / "log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        began_s = _time_at_step(home, WARM_UP_STEPS)
        ended_s = _time_at_step(home, steps)
        peak = peak_memory(process.pid)
    finally:
        process.terminate()
        process.wait()
    return Measurement((steps - WARM_UP_STEPS) * CPU_TOKENS_PER_STEP / (ended_s - began_s), peak)


def _time_at_step(home: Path, step: int) -> float:
    """Wait until the node in ``home`` reaches ``step``, and return the time."""
    latest_s = time.perf_counter() + STARTUP_S_MAX
    while time.perf_counter() < latest_s:
        try:
            status = call(Home.at(home).control_socket, "status", result_type=NodeStatus)
            if status.step >= step:
                return time.perf_counter()
        except NoDaemon:
            pass
        except ControlError as error:
            if error.code != "Gone":  # The temporary socket of a starting node has closed.
                raise
        time.sleep(0.05)
    raise SystemExit(f"no step {step} in {STARTUP_S_MAX:.0f} s: {(home / 'log').read_text()[-500:]}")


# --- the plain loop ---------------------------------------------------------------------------------------------------


def _in_a_process(folder: Path, steps: int, threads: int) -> Measurement:
    command = [sys.executable, "-m", "benchmarks.throughput.plain_loop", "--loop", str(folder)]
    command += ["--steps", str(steps), "--threads", str(threads)]
    speed, peak = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.split()[-2:]
    return Measurement(float(speed), int(peak))


def plain_loop(folder: Path, steps: int) -> Measurement:
    """Measure a typical training loop: a model, an optimizer and a loop over batches."""
    import peft

    spec = load_run_spec(folder / "run.toml")
    assert isinstance(spec.model, HuggingFaceSpec)
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    rows = _rows(folder, spec, Path(transformers.utils.cached_file(MODEL, "config.json")).parent)
    if isinstance(lora := spec.model.lora, LoraSpec):
        adapters = peft.LoraConfig(
            r=lora.rank, lora_alpha=lora.alpha, target_modules=lora.target_modules, fan_in_fan_out=True
        )
        model = peft.get_peft_model(model, adapters)
    model.train()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=spec.optimizer.learning_rate, fused=True)
    began_s = 0.0
    for step in range(steps):
        if step == WARM_UP_STEPS:
            began_s = time.perf_counter()
        tokens, positions, targets = (torch.from_numpy(part).long() for part in rows.at(step))
        labels = torch.cat([torch.full_like(targets[:, :1], IGNORE_INDEX), targets[:, :-1]], 1)
        model(input_ids=tokens, position_ids=positions, labels=labels, use_cache=False).loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, spec.optimizer.clip_norm)
        optimizer.step()
        optimizer.zero_grad()
    elapsed_s = time.perf_counter() - began_s
    return Measurement((steps - WARM_UP_STEPS) * CPU_TOKENS_PER_STEP / elapsed_s, peak_memory(os.getpid()))


def _rows(folder: Path, spec: RunSpec, model: Path) -> Any:
    assert isinstance(spec.model, HuggingFaceSpec)
    with closing(ModelEncoder(Pretrained.read(model))) as encoder:
        place = DataLocation(folder / "questions.jsonl", cache=folder / "tokens")
        data = TokenData.prepare("jsonl", place, encoder, held_out_bytes=4096)
    return data.batches(part=None, context=spec.model.context, batch=spec.train.batch, seed=b"")


if __name__ == "__main__":
    sys.exit(main())
