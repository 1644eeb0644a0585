"""One trainer of ``benchmarks.throughput.teaching``, in a process of its own.

It prints a line of JSON after its first step, waits for a line of input, and prints another after the timed steps.
Unsloth may have another environment, so only our own trainer imports Gossamer.
"""

import json
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

GIB = 1 << 30
CONTEXT, STEP_ROWS, RANK = 2048, 16, 128
LAYERS = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
STEPS = 8
"""Our optimizer refreshes its eigenvectors once in so many steps, and in each of the first four."""
MARK = "figures: "

type Prepared = tuple[Callable[[], float], str]
"""A step that returns its loss, and a description."""


def ours(model: Path, gib: float, settings: dict[str, Any], folder: Path) -> Prepared:
    """Plan and build as a node does, for a text in which each row is one document."""
    from benchmarks.memory.models import continued_pretraining_spec
    from gossamer.node.base.execution_plan import plan_execution
    from gossamer.node.gpu_report.synthetic import SyntheticRun
    from gossamer.node.home.config import NodeConfig
    from gossamer.training.inner.whitening import EARLY_REFRESHES

    config = json.loads((model / "config.json").read_text())
    run = SyntheticRun.of(continued_pretraining_spec(config), config, folder)
    assert (run.spec.step_tokens, run.work.context) == (STEP_ROWS * CONTEXT, CONTEXT)
    rows = (random.Random(row).choices(range(3, config["vocab_size"]), k=CONTEXT - 1) for row in range(400))
    run.data_file.write_text("".join(json.dumps({"text": " ".join(map(str, row))}) + "\n" for row in rows))
    (folder / "base").symlink_to(model.resolve())
    node = NodeConfig(device="cuda", memory_bytes_max=int(gib * GIB), **settings)
    plan = plan_execution(node, run.spec, run.pretrained.config)
    assert plan is not None
    _say(planned=True)
    trainer = run.trainer(_limited(gib), plan)
    refusal = trainer.compile(only_if_faster=False) if node.compile is not False else "it is turned off"
    unrecorded = trainer.record(only_if_faster=True) if plan.records else "the plan has none"
    trainer.run_slice(EARLY_REFRESHES - 1)
    compiled = f"not compiled, because {refusal}" if refusal else "compiled"
    graphs = f"no graphs, because {unrecorded}" if unrecorded else "as graphs"
    return lambda: trainer.run_slice(1).loss or 0.0, f"{plan.summary}; {compiled}; {graphs}"


def unsloth(model: Path, gib: float, settings: dict[str, Any], _folder: Path) -> Prepared:
    """It trains the same adapters with fused AdamW, but no rows of the embeddings, which spares it some work."""
    os.environ["UNSLOTH_LORA_BASE_INT8"] = str(int(settings["base"] == "int8"))
    _say(planned=True)
    from unsloth import FastLanguageModel  # isort: skip
    import torch

    device, rows = _limited(gib), settings.get("rows", 1)
    checkpointing = {"use_gradient_checkpointing": settings["checkpointing"]}
    net, _ = FastLanguageModel.from_pretrained(
        str(model), CONTEXT, torch.bfloat16, load_in_4bit=settings["base"] == "4bit", **checkpointing
    )
    net = FastLanguageModel.get_peft_model(
        net, r=RANK, lora_alpha=RANK, target_modules=LAYERS, **checkpointing
    )
    FastLanguageModel.for_training(net, **checkpointing)
    trained = [each for each in net.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=2e-4, fused=True)
    batches = torch.randint(3, net.config.vocab_size, (STEP_ROWS // rows, rows, CONTEXT), device=device)

    def step() -> float:
        for batch in batches:
            with torch.autocast("cuda", torch.bfloat16):
                loss = net(input_ids=batch, labels=batch, use_cache=False).loss
            (loss / len(batches)).backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return float(loss)

    step()  # The next one is the first with the optimizer's state.
    return step, ""


def _limited(gib: float) -> Any:
    import torch

    torch.cuda.set_per_process_memory_fraction(min(1.0, gib * GIB / torch.cuda.mem_get_info()[1]))
    return torch.device("cuda")


def _say(**figures: Any) -> None:
    print(f"\n{MARK}{json.dumps(figures)}", flush=True)


def main() -> None:
    who, model, gib, settings = sys.argv[1:]
    with tempfile.TemporaryDirectory() as folder:
        prepare = ours if who == "ours" else unsloth
        step, description = prepare(Path(model), float(gib), json.loads(settings), Path(folder))
        step()
        _say(description=description)
        sys.stdin.readline()
        import torch

        seconds, losses = [], []
        for _ in range(STEPS):
            began_s = time.perf_counter()
            losses.append(step())
            seconds.append(time.perf_counter() - began_s)
        _say(seconds=seconds, losses=losses, gib=torch.cuda.max_memory_reserved() / GIB)


if __name__ == "__main__":
    main()
