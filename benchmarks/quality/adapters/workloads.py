"""The models to compare, and how one machine trains them."""

from dataclasses import replace

import msgspec

from benchmarks.quality.worth.workloads import HELD_OUT_BYTES, Workload, task_of, trainer_of
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec, spec_from_fields


def _model(name: str, revision: str) -> HuggingFaceSpec:
    return HuggingFaceSpec(name=name, revision=revision, lora=LoraSpec(), context=96)


SMOLLM2 = Workload(
    name="smollm2",
    title="SmolLM2-135M-Instruct",
    model=_model("HuggingFaceTB/SmolLM2-135M-Instruct", "12fd25f77366fa6b3b4b768ec3050bf629380bac"),
    source="jsonl",
    conversations=1000,
    batch=1,
    steps=64,
    evaluated_bytes=16 << 10,
)
DISTILGPT2 = replace(
    SMOLLM2,
    name="distilgpt2",
    title="distilgpt2",
    model=_model("distilbert/distilgpt2", "2290a62682d06624634c1f46a6ad5be0f47f38aa"),
)
SMOLLM2_360M = replace(
    SMOLLM2,
    name="smollm2-360m",
    title="SmolLM2-360M-Instruct",
    model=_model("HuggingFaceTB/SmolLM2-360M-Instruct", "a10cc1512eabd3dde888204e902eca88bddb4951"),
    steps=40,
    evaluated_bytes=6 << 10,
)


def spec_of(workload: Workload, *, seed: int) -> RunSpec:
    fields = {
        "name": "adapters",
        "seed": seed,
        "model": msgspec.to_builtins(workload.model),
        "data": {"source": workload.source, "held_out_bytes": HELD_OUT_BYTES},
        "train": {"steps": workload.steps, "batch": workload.batch},
    }
    return spec_from_fields(fields, origin="of the benchmark")


def final_loss(workload: Workload, spec: RunSpec) -> float:
    trainer = trainer_of(workload, spec, task_of(workload, spec, seed=b"%d" % spec.seed))
    trainer.reader = None
    while trainer.step < spec.train.steps:
        trainer.run_slice(1)
    return trainer.evaluate()
