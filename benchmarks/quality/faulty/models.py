"""The models of the table, and the trainer of each member."""

import random
import tempfile
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Literal

import msgspec
import numpy as np
from msgspec import UNSET

from benchmarks.quality.faulty.cases import Case
from benchmarks.quality.faulty.texts import texts
from benchmarks.quality.trials import with_overrides
from benchmarks.quality.worth.rows import Row
from benchmarks.quality.worth.workloads import CODE_14M, task_of, trainer_of
from gossamer.netsim.world.signer import machine_peer
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.defaults import default_run, for_strangers
from gossamer.training.spec.pretraining import pretraining_outer
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import TextDataSpec

Model = Literal["scratch", "signs", "lora"]
MODELS: tuple[Model, ...] = ("scratch", "signs", "lora")

SCRATCH_SIZE = ("model.layers=2", "model.width=48", "model.heads=2", "model.context=32", "train.steps=240")
HELD_OUT_BYTES = 32 << 10
LORA = replace(CODE_14M, steps=80, evaluated_bytes=HELD_OUT_BYTES)
GARBAGE_BYTES = 1 << 19
LINE = b"ERROR: connection reset by peer, retrying\n"


def spec_of(model: Model, case: Case, seed: int) -> RunSpec:
    if model == "lora":
        spec = Row(workload=LORA, variant="", title="").spec(seed)
    else:
        sizes = [*SCRATCH_SIZE, f"data.held_out_bytes={HELD_OUT_BYTES}", f"seed={seed}"]
        spec = with_overrides(default_run("faulty"), sizes)
    if model == "signs":
        spec = msgspec.structs.replace(spec, outer=pretraining_outer(is_sharded=True))
    if case.rules == "plain":
        return msgspec.structs.replace(spec, merge=msgspec.structs.replace(spec.merge, robust=UNSET))
    return for_strangers(spec) if case.rules == "public" else spec


def trainer_for(model: Model, case: Case, spec: RunSpec, number: int) -> Trainer:
    """Return the trainer of member ``number``. The faulty members come last, and read no part of the honest ones'."""
    is_faulty = number >= case.honest
    reader = machine_peer(spec.seed, case.honest if is_faulty and case.share_batches else number)
    garbage = case.garbage if is_faulty else ""
    if is_faulty:
        spec = msgspec.structs.replace(spec, train=msgspec.structs.replace(spec.train, sampling=UNSET))
    if model == "lora":
        workload = LORA
        if garbage:
            workload = replace(LORA, source="text", text_folder=lambda: _garbage_folder(garbage))
            spec = msgspec.structs.replace(spec, data=TextDataSpec(held_out_bytes=HELD_OUT_BYTES))
        task = task_of(workload, spec, seed=f"{spec.seed}/{reader}".encode(), like=LORA)
        return trainer_of(workload, spec, task, peer=reader)
    corpus = texts()["Python"]
    if garbage:
        corpus = replace(corpus, train=np.frombuffer(_garbage(garbage), np.uint8))
    elif case.texts:
        corpus = replace(texts()[case.texts[number]], held_out=_held_out_of(case.texts))
    return Trainer.build(spec, corpus, run=b"%d" % spec.seed, peer=reader, device="cpu")


def _held_out_of(kinds: tuple[str, ...]) -> np.ndarray:
    return np.concatenate([texts()[kind].held_out[: HELD_OUT_BYTES // len(kinds)] for kind in kinds])


def _garbage(kind: str) -> bytes:
    return (
        random.Random(0).randbytes(GARBAGE_BYTES) if kind == "random" else LINE * (GARBAGE_BYTES // len(LINE))
    )


@cache
def _garbage_folder(kind: str) -> Path:
    """Write the garbage as text files, in which random bytes become random printable characters."""
    folder = Path(tempfile.gettempdir()) / f"gossamer-garbage-{kind}"
    folder.mkdir(exist_ok=True)
    text = bytes(32 + byte % 95 for byte in _garbage(kind)) if kind == "random" else _garbage(kind)
    for number, start in enumerate(range(0, len(text), 1 << 13)):
        (folder / f"{number}.txt").write_bytes(b"%d\n" % number + text[start : start + (1 << 13)])
    return folder
