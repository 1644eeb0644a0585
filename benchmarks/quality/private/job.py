"""The records, the model and the production trainers of the benchmarks of private training."""

import json
import random
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

import trio
from blake3 import blake3
from msgspec.structs import replace

from benchmarks.quality.language.cut_model import write_cut_model
from gossamer.node.base.base import spec_based_on
from gossamer.node.planning.length import with_warmup_for
from gossamer.training.data.loading.location import DataLocation, PrivacyAccount
from gossamer.training.inner.tasks import load_data
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models import huggingface
from gossamer.training.spec import defaults
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.privacy import PRIVATE_RANK, private_batch
from gossamer.training.spec.run_spec import RunSpec

MODEL = "EleutherAI/pythia-14m"
FOLDER = Path(tempfile.gettempdir()) / "gossamer-private-benchmark"
KEPT_TOKENS = 2048
CONTEXT = 32
CHARACTERS_MAX = 40
RECORDS, HELD_OUT = 1000, 1000
"""The records of each member, and those on which all models are evaluated."""


class Record(NamedTuple):
    topic: str
    text: str


@cache
def debian_records() -> list[Record]:
    """Return the short one-line descriptions of Debian's packages, with their sections as topics."""
    try:
        listing = subprocess.run(
            ["apt-cache", "dumpavail"], capture_output=True, text=True, check=True
        ).stdout
    except OSError, subprocess.CalledProcessError:
        listing = ""
    topics: dict[str, str] = {}
    for entry in listing.split("\n\n"):
        fields = dict(re.findall(r"^(Description|Section): (.+)$", entry, re.MULTILINE))
        if len(fields) == 2 and len(fields["Description"]) <= CHARACTERS_MAX:
            topics.setdefault(fields["Description"], fields["Section"])
    if len(topics) < HELD_OUT + 16 * RECORDS:
        sys.exit("this benchmark needs Debian's package lists: apt-get update")
    return sorted(Record(topic, text) for text, topic in topics.items())


def divided(seed: int, members: int, *, by_topic: bool) -> tuple[list[list[str]], list[str]]:
    """Return each member's records, and the held-out ones, which are from all topics."""
    records = random.Random(seed).sample(debian_records(), HELD_OUT + 16 * RECORDS)
    held_out, trained = records[:HELD_OUT], records[HELD_OUT : HELD_OUT + members * RECORDS]
    texts = [each.text for each in (sorted(trained) if by_topic else trained)]
    return [texts[at : at + RECORDS] for at in range(0, len(texts), RECORDS)], [
        each.text for each in held_out
    ]


@cache
def model_folder() -> Path:
    huggingface.libraries()  # Turns progress bars off.
    if not ((folder := FOLDER / Path(MODEL).name) / "model.safetensors").exists():
        write_cut_model(MODEL, [[each.text for each in debian_records()]], KEPT_TOKENS, folder)
    return folder


@cache
def _model() -> HuggingFaceSpec:
    draft = RunSpec(name="private", init="shared", model=HuggingFaceSpec(context=CONTEXT))
    model = trio.run(spec_based_on, draft, model_folder()).model
    assert isinstance(model, HuggingFaceSpec)
    return replace(model, lora=defaults.adapters_of_rank(PRIVATE_RANK))


def private_spec(epsilon: float, epochs: float, records: int = RECORDS) -> RunSpec:
    """Return what ``gossamer run --epsilon`` plans."""
    batch = private_batch(records)
    spec = defaults.private_run("private", model=_model(), epsilon=epsilon)
    return _with_steps(spec, batch, round(epochs * records / batch))


def ordinary_spec(batch: int, epochs: float, texts: Sequence[str]) -> RunSpec:
    """Return the usual fine-tune, with whitened updates and packed records."""
    spec = defaults.fine_tuning_run(
        "ordinary", model=_model(), source="jsonl", parameters=1, accelerated=False
    )
    sequences = trainer_of(spec, texts, [], seed=0).task.sequences
    assert sequences is not None
    return _with_steps(spec, batch, round(epochs * len(sequences) / batch))


def _with_steps(spec: RunSpec, batch: int, steps: int) -> RunSpec:
    data = replace(spec.data, held_out_share=0.0, held_out_bytes=HELD_OUT * CHARACTERS_MAX)
    return with_warmup_for(replace(spec, data=data, train=replace(spec.train, batch=batch)), steps)


def trainer_of(
    spec: RunSpec, texts: Sequence[str], held_out: Sequence[str], *, seed: int, member: int = 0
) -> Trainer:
    """Its randomness is seeded and its ledger is new, so it measures learning and protects nothing."""
    folder = FOLDER / blake3(json.dumps([texts, held_out]).encode()).hexdigest(8)
    folder.mkdir(parents=True, exist_ok=True)
    for name, lines in (("train", texts), ("valid", held_out)):
        if lines and not (file := folder / f"{name}.jsonl").exists():
            file.write_text("".join(json.dumps({"text": text}) + "\n" for text in lines), encoding="utf-8")
    account = PrivacyAccount(Path(tempfile.mkdtemp(dir=_ledgers().name)))
    data = load_data(spec, DataLocation(folder, cache=FOLDER / "tokens", privacy=account))
    return Trainer.build(
        replace(spec, seed=seed),
        data,
        device="cpu",
        run=b"%d" % seed,
        peer=str(member),
        folder=model_folder(),
        entropy=random.Random(f"{seed}/{member}").randbytes,
    )


@cache
def _ledgers() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory()
