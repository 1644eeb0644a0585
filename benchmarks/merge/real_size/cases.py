"""The conditions of a case, the names that select them, and the times that its links allow."""

import re
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from benchmarks.memory.models import MODELS, continued_pretraining_spec
from benchmarks.merge.stand_in import MBIT, VALUES
from gossamer.netsim.plan.jobs import ONE_EPOCH, WIDTH
from gossamer.node.planning.epoch import Epoch
from gossamer.node.planning.length import Length
from gossamer.node.planning.request import with_traffic_budget
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.training.spec.adapter_pretraining import USUAL_TOKENS
from gossamer.training.spec.defaults import fine_tuning_run, for_strangers
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.pretraining import SHARDS, Pretraining
from gossamer.training.spec.recommended import merge_steps
from gossamer.training.spec.run_spec import RunSpec

MILLIONS = 362
"""The size of SmolLM2-360M."""
TOKENS_PER_S = 40_900
"""The speed that ``benchmarks.throughput.table`` gives an RTX 4090 on that model."""
CONTEXT = 2048
TOKENS_PER_VALUE = 20
PARTITIONS = 32
UP_MBIT = 20
DOWN_MBIT = 100
STATE_BYTES_PER_VALUE = 4
"""The global weights, in fp32."""
PRIVATE_ROTATION_BYTES_PER_VALUE = 0.4
"""The uplink time that a rotation may take, including the idle share of the link."""
PUBLIC_ROTATION_BYTES_PER_VALUE = 0.6
"""The same if sums are replicated."""
ROTATION_S_PER_MILLION = 0.15
"""On fast links, the budget for disk writes sets the interval between merges."""

TEACHING_SCRIPTS = ("launch", "orphaned", "change")
"""They run the README's job instead: adapters teach an 8B model a billion tokens."""
TEACHING_MILLIONS, TEACHING_STEP_S = 416, 13.6
TEACHING_DOWNLOAD_BYTES = 20_400_000_000
"""The base model and the text, which count against the traffic budget."""
ORPHANED = {"hours": 2, "age": 2, "partitions": 16}
"""That script has to finish its run, which is therefore short and cheap to simulate."""

WORDS = {
    "membersN": "N members instead of 4, including those that join",
    "joinersN": "N members join at once instead of 1",
    "sizeN": f"N million values instead of {MILLIONS}",
    "shardsN": f"merge the model in N shards instead of {SHARDS}",
    "upN": f"uplinks of N Mbit/s instead of {UP_MBIT}",
    "ageN": "the run has had N merges of the whole model instead of 33",
    "awayN": "the interruption lasts N seconds",
    "quotaN": "a blob quota of N bytes per value instead of the automatic one",
    "waitN": "wait N minutes for a member, even if that is past the limit",
    "partitionsN": f"at most N partitions instead of {PARTITIONS}; the real model has 128, which is slow to simulate",
    "budgetN": "the run has a traffic budget of N GB",
    "hoursN": "the run lasts N hours, however many members it has",
    "watchN": "simulate only the first N minutes of those hours",
    "slowdownN": "steps take N times as long",
    "public": "the spec with --public",
    "trainer": "in a crash, only the trainer dies",
    "old": "its checkpoint is older than a rotation, instead of just before its contribution",
    "twice": "it is killed again, after another checkpoint",
    "late": "it returns after the others have deleted the updates that it missed",
}


@dataclass(frozen=True)
class Case:
    """See ``WORDS``."""

    script: str
    members: int = 4
    joiners: int = 1
    size: int = MILLIONS
    shards: int = 0
    up: int = UP_MBIT
    age: int = 33
    away: int = 0
    quota: int = 0
    wait: int = 0
    partitions: int = PARTITIONS
    budget: float = 0
    hours: int = 0
    watch: int = 0
    slowdown: int = 1
    public: bool = False
    trainer: bool = False
    old: bool = False
    twice: bool = False
    late: bool = False

    @classmethod
    def parse(cls, name: str) -> Case:
        """Parse ``SCRIPT-WORD-...``. Raises ValueError."""
        script, *words = name.split("-")
        fields: dict[str, Any] = {"size": TEACHING_MILLIONS} if script in TEACHING_SCRIPTS else {}
        if script == "orphaned":
            fields |= ORPHANED
        if script == "change":
            fields |= {"age": 2, "partitions": 16}
        for word in words:
            if re.sub(r"[1-9]\d*$", "N", word) not in WORDS or not word.islower():
                raise ValueError(f"unknown word {word!r}; the words are {', '.join(WORDS)}")
            key = word.rstrip("0123456789")
            fields[key] = int(word.removeprefix(key)) if key != word else True
        case = cls(script, **fields)
        if case.holders < 1:
            raise ValueError(f"{name} needs at least {case.joiners + 1} members")
        return case

    @property
    def values(self) -> int:
        return self.size * 10**6

    @property
    def stand_in_values(self) -> int:
        """The size of the learner that stands in for the model. It limits the number of partitions."""
        return VALUES * self.partitions // PARTITIONS

    @property
    def state_bytes(self) -> int:
        return STATE_BYTES_PER_VALUE * self.values

    @property
    def holders(self) -> int:
        """The number of members that are there throughout."""
        return self.members - self.joiners

    @property
    def has_marks(self) -> bool:
        """Whether the case counts steps in the weights. That takes a slower learner."""
        return self.script == "crash"

    @property
    def is_teaching(self) -> bool:
        return self.script in TEACHING_SCRIPTS

    @cached_property
    def spec(self) -> RunSpec:
        spec = self._teaching_spec() if self.is_teaching else self._pretraining_spec()
        return for_strangers(spec) if self.public else spec

    def _teaching_spec(self) -> RunSpec:
        spec = teaching_spec()
        assert spec.shared_data
        shared = replace(spec.shared_data, size_bytes=TEACHING_DOWNLOAD_BYTES)
        if self.hours:
            shared = replace(shared, epochs=UNSET, swarm_epochs_max=UNSET)
            spec = replace(spec, train=replace(spec.train, steps=round(3600 * self.hours / TEACHING_STEP_S)))
        return with_traffic_budget(with_shared_data(spec, shared), round(self.budget * 1e9) or None)

    def _pretraining_spec(self) -> RunSpec:
        """The spec of ``gossamer run --from-scratch --share-data`` on a machine with a GPU."""
        model = HuggingFaceSpec(from_scratch=True, context=CONTEXT)
        spec = fine_tuning_run(
            "real-size", model=model, source="text", parameters=self.values, accelerated=True
        )
        spec = Pretraining(parameters=self.values, width=WIDTH, for_gpus=True).applied_to(spec)
        if self.shards:
            spec = replace(spec, outer=replace(spec.outer, shards=self.shards if self.shards > 1 else UNSET))
        steps = TOKENS_PER_VALUE * self.values // _tokens_per_step(spec)
        shared = replace(ONE_EPOCH, swarm_epochs_max=4.0)
        if self.hours:
            steps, shared = round(3600 * self.hours / self._step_s(spec)), replace(ONE_EPOCH, epochs=UNSET)
        return replace(
            spec,
            schedule=replace(spec.schedule, traffic_bytes_max=round(self.budget * 1e9) or UNSET),
            data=replace(spec.data, shared=shared),
            train=replace(spec.train, steps=steps),
            exchange=replace(spec.exchange, every_steps=merge_steps(steps, spec.model_shards)),
        )

    @property
    def step_s(self) -> float:
        return self.slowdown * TEACHING_STEP_S if self.is_teaching else self._step_s(self.spec)

    def _step_s(self, spec: RunSpec) -> float:
        return self.slowdown * _tokens_per_step(spec) / TOKENS_PER_S * self.size / MILLIONS

    def upload_s(self, bytes_per_value: float) -> float:
        return bytes_per_value * self.values / (self.up * MBIT)

    @property
    def rotation_s(self) -> float:
        """A generous time in which every shard is merged once."""
        return max(
            self.upload_s(
                PUBLIC_ROTATION_BYTES_PER_VALUE if self.public else PRIVATE_ROTATION_BYTES_PER_VALUE
            ),
            ROTATION_S_PER_MILLION * self.size,
            self.spec.model_shards * self.spec.exchange.every_steps * self.step_s,
        )

    @property
    def download_s(self) -> float:
        """The time in which every joiner would get the state if the links carried nothing else."""
        uplinks = min(self.holders / self.joiners, DOWN_MBIT / self.up)
        return self.upload_s(STATE_BYTES_PER_VALUE) / uplinks


@cache
def teaching_spec() -> RunSpec:
    """Return the plan for a billion tokens and an 8B model."""
    spec = continued_pretraining_spec(MODELS["Qwen3-8B"])
    spec = with_shared_data(spec, replace(ONE_EPOCH, swarm_epochs_max=4.0))
    return Length(spec, 1, Epoch(0), None).with_steps(USUAL_TOKENS // spec.step_tokens).spec


def _tokens_per_step(spec: RunSpec) -> int:
    return spec.train.batch * (spec.train.accumulate or 1) * CONTEXT
