"""A tiny run with differential privacy, whose members each have a folder for their records and their ledger."""

import json
import random
from dataclasses import dataclass, replace
from pathlib import Path

import trio
from msgspec import structs

from gossamer.node.base.base import spec_based_on
from gossamer.training.data.loading.location import DataLocation, PrivacyAccount
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import Trainer
from gossamer.training.privacy.ledger import Charge, Keys, Ledger, RunAccount
from gossamer.training.privacy.spent import PrivacySpent
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id
from tests.training.families import FAMILIES
from tests.training.tiny_models import save_model

SPEC = """
name = "private"
model = { kind = "huggingface", context = 32, lora = { rank = 2 } }
data.source = "jsonl"
train.steps = 10
train.batch = 8
privacy.epsilon = 8
merge.wait_s_max = 10
"""
RECORDS = [f"file {number} line {7 * number}" + " line" * (number % 5) for number in range(100)]


def write_records(file: Path, records: list) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    lines = (json.dumps({"text": each} if isinstance(each, str) else each) for each in records)
    file.write_text("\n".join(lines) + "\n")
    return file


@dataclass(frozen=True)
class PrivateRun:
    spec: RunSpec
    base: Path

    @classmethod
    def of(cls, folder: Path, kind: str = "llama", spec: str = SPEC) -> PrivateRun:
        FAMILIES[kind].save(folder) if kind in FAMILIES else save_model(folder, kind)
        return cls(trio.run(spec_based_on, parse_run_spec(spec), folder), folder)

    def with_values(self, section: str, **values: object) -> PrivateRun:
        changed = structs.replace(getattr(self.spec, section), **values)
        return replace(self, spec=structs.replace(self.spec, **{section: changed}))

    def trainer(
        self,
        member: Path,
        records: list = RECORDS,
        *,
        seed: int | None = 0,
        limit: float | None = None,
        peer: str = "a",
        device: str = "cpu",
        plan: MemoryPlan | None = None,
    ) -> Trainer:
        """Without a ``seed``, it uses the production source of randomness."""
        file = write_records(member / "records.jsonl", records)
        data = DataLocation(file, privacy=PrivacyAccount(member / "privacy", limit))
        seeded = {} if seed is None else {"entropy": random.Random(seed).randbytes}
        return Trainer.build(
            self.spec,
            data,
            device=device,
            run=run_id(self.spec),
            peer=peer,
            folder=self.base,
            plan=plan,
            **seeded,
        )


def charge(ledger: Ledger, keys: Keys, run: bytes = b"run") -> None:
    """Record a private step on the records with these keys."""
    spent = PrivacySpent(epsilon=1, epsilon_max=1, delta=1e-5, steps=1, is_exhausted=True)
    step = Charge(records=ledger.register(keys), noise=1, rate=0.1, steps=1)
    ledger.store(run, RunAccount(charges=(step,), spent=spent))
