"""Runs compared on a model and data of one's own, over lines and machines like one's own.

Owns which schedules are tried of one run, how each is trained, and which of them is recommended. Swarms are trained for
real by ``netsim.run.trained_swarm``, so a comparison takes as long as that many nodes take here, one after the other.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import torch
import trio
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import outline_of, path_of
from gossamer.gossip.messages import ShardRef
from gossamer.netsim.run.trained_swarm import Examined, Line, train_swarm
from gossamer.netsim.world.signer import machine_peer
from gossamer.node.home.folder import Home
from gossamer.node.model import hub
from gossamer.node.model.base import pack_model, spec_based_on, start_ref
from gossamer.training.codecs.plain import FP32
from gossamer.training.data.corpus import DataPlace
from gossamer.training.inner.tasks import Task, build_task, load_data
from gossamer.training.inner.trainer import init_generator
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.schedules import Schedule

APART = (0.5, 1, 2, 4)
"""Times as many steps between merges as the run has."""

STEPS_TIMED = 3

LATER = 1.05
"""A schedule that ends so many times later than the quickest pays for its loss with time."""


@dataclass(frozen=True, slots=True)
class Place:
    """Where a comparison takes place: whose data and model, how many machines, and what connects them."""

    data: DataPlace
    base: Path | None
    nodes: int
    line: Line
    home: Home | None = None
    """Where weights are looked for that a run goes on from."""
    seed: int = 0


MEETING_S = 10.0
"""Machines that begin together need a part of this to find each other: a shorter run says nothing about a swarm."""


class Compared(msgspec.Struct, frozen=True, kw_only=True):
    """What a run came to. Losses are held out."""

    name: str
    loss: float
    bytes_per_node: float
    peak_bytes_per_s: float
    time_s: float
    merges: int
    every_steps: int | None
    """Between merges, or exchanges; None for a node that is alone."""
    step_s: float
    """What a step of it takes on each machine."""
    together: bool = True
    """Whether all ended with one model that has something of everybody; over slow lines members lose each other."""


Progress = Callable[[int], None]
"""Told how many steps have been taken, all nodes together."""


def schedules_of(spec: RunSpec) -> dict[str, RunSpec]:
    """``spec`` with more steps between merges, and with fewer, as far as that makes another schedule."""
    wanted = (round(spec.exchange.every_steps * times) for times in (1, *APART))
    found: dict[tuple[tuple[float, ...], int], int] = {}
    for steps in (min(max(1, steps), spec.train.steps) for steps in wanted):
        schedule = Schedule.of(_merging(spec, steps))
        found.setdefault((schedule.merge_points, steps * schedule.exchanges), steps)
    return {
        f"every {steps} steps" if steps > 1 else "every step": _merging(spec, steps)
        for steps in sorted(found.values())
    }


def _merging(spec: RunSpec, every_steps: int) -> RunSpec:
    return msgspec.structs.replace(
        spec, exchange=msgspec.structs.replace(spec.exchange, every_steps=every_steps)
    )


def with_steps(spec: RunSpec, steps: int | None) -> RunSpec:
    """``spec`` with another length; None leaves it."""
    if steps is None:
        return spec
    return msgspec.structs.replace(spec, train=msgspec.structs.replace(spec.train, steps=steps))


def recommended(rows: Sequence[Compared]) -> Compared | None:
    """The least loss of those that hardly wait for the line; None where no swarm was and stayed together."""
    whole = [row for row in rows if row.together and row.time_s >= MEETING_S]
    quickest = min((row.time_s for row in whole), default=0.0)
    return min(
        (row for row in whole if row.time_s <= LATER * quickest), key=lambda row: row.loss, default=None
    )


class Comparison:
    """Trains runs, one after the other, that differ in anything but their model and their data."""

    def __init__(self, place: Place, spec: RunSpec, *, step_s: float | None) -> None:
        """``spec``: any of the runs. ``step_s``: how long a step of it takes on each machine; None: measured here.

        Raises GossamerError where its model cannot be had, or its data hold too little.
        """
        self._place = place
        self._model, self._pretrained, self._folder = spec.model, None, None
        if isinstance(spec.model, HuggingFaceSpec):
            self._model, self._pretrained, self._folder = trio.run(_model_of, spec, place.base)
        spec = self.based(spec)
        self._drawn = run_id(spec)
        """What all draw their batches with, so that chance does not tell them apart."""
        self._starts: dict[ShardRef, Tensor] = {}
        """Weights that runs go on from."""
        first = self.trainer(spec, 0)
        self.loss_before = first.examine()
        self._first = spec
        self._here_s: dict[tuple[object, ...], float] = {}
        """How long a step takes on this machine, by what it works out."""
        if step_s is None:
            step_s = self._here_s[_work_of(spec)] = _measured_s(first)
        self.step_s = step_s

    def based(self, spec: RunSpec) -> RunSpec:
        """``spec`` with the model named by its hashes."""
        return msgspec.structs.replace(spec, model=self._model)

    def alone(self, spec: RunSpec, progress: Progress) -> Compared:
        """The first node for itself."""
        spec = self.based(spec)
        trainer = self.trainer(spec, 0)
        while trainer.step < spec.train.steps:
            trainer.run_slice(1)
            progress(trainer.step)
        return Compared(
            name="one node alone",
            loss=trainer.examine(),
            bytes_per_node=0.0,
            peak_bytes_per_s=0.0,
            time_s=spec.train.steps * self.step_of(spec),
            merges=0,
            every_steps=None,
            step_s=self.step_of(spec),
        )

    def swarm(self, name: str, spec: RunSpec, progress: Progress) -> Compared:
        """All of them."""
        spec, place = self.based(spec), self._place
        course = train_swarm(
            spec,
            [self.trainer(spec, number) for number in range(place.nodes)],
            place.line,
            seed=place.seed,
            step_s=self.step_of(spec),
            progress=progress,
        )
        return Compared(
            name=name,
            loss=course.loss,
            bytes_per_node=course.bytes_per_node,
            peak_bytes_per_s=course.peak_bytes_per_s,
            time_s=course.time_s,
            merges=course.merges,
            every_steps=spec.exchange.every_steps,
            step_s=self.step_of(spec),
            together=course.together,
        )

    def step_of(self, spec: RunSpec) -> float:
        """How long a step of ``spec`` takes on each machine: a larger batch takes longer."""
        if _work_of(spec) == _work_of(self._first):
            return self.step_s
        return self.step_s * self._step_here_s(spec) / self._step_here_s(self._first)

    def _step_here_s(self, spec: RunSpec) -> float:
        if (work := _work_of(spec)) not in self._here_s:
            self._here_s[work] = _measured_s(self.trainer(self.based(spec), 0))
        return self._here_s[work]

    def trainer(self, spec: RunSpec, number: int) -> Examined:
        """That of a machine, on its part of the data."""
        place, run, peer = self._place, run_id(spec), machine_peer(self._place.seed, number)
        data = load_data(spec, place.data)
        make_task: Callable[..., Task] = partial(
            build_task, spec, data, pretrained=self._pretrained, folder=self._folder
        )
        part = (number + 1, place.nodes)
        task = make_task(
            part=part,
            seed=self._drawn + peer.encode(),
            generator=init_generator(spec, peer),
            device=torch.device("cpu"),
        )
        trainer = Examined(spec, data, run=run, peer=peer, part=part, device="cpu", task=task)
        if (start := start_ref(spec, trainer.layout.total)) is not None:
            if start not in self._starts:
                self._starts[start] = _trained(start, place.home)
            trainer.write(self._starts[start])
        return trainer


def runs_of(files: Mapping[str, RunSpec], steps: int | None) -> dict[str, RunSpec]:
    """What is compared: the runs in several files as they are, or the schedules of one."""
    specs = {name: with_steps(spec, steps) for name, spec in files.items()}
    return specs if len(specs) > 1 else schedules_of(next(iter(specs.values())))


async def _model_of(spec: RunSpec, base: Path | None) -> tuple[HuggingFaceSpec, Pretrained, Path]:
    based = await spec_based_on(spec, base)
    assert isinstance(based.model, HuggingFaceSpec)
    folder = base
    if folder is None:
        named = based.model
        assert isinstance(named.name, str)
        assert isinstance(named.revision, str)
        folder = await trio.to_thread.run_sync(hub.downloaded, named.name, named.revision)
    assert folder is not None, "a model that was looked at is here"
    return based.model, await pack_model(folder, Pretrained.read(folder)), folder


def _trained(ref: ShardRef, home: Home | None) -> Tensor:
    """The weights that a run goes on from, as another one has left them in ``home``."""
    for file in home.runs_folder.glob(f"*/{path_of(ref)}") if home is not None else ():
        data = file.read_bytes()
        if trio.run(outline_of, data)[0] == ref:
            return FP32.decode(data, ref.size // 4)
    raise GossamerError(
        "the weights that this run goes on from are not here",
        why="whoever wrote its spec has them, and so has every member of the run",
        fix="name the home of such a node: --home PATH",
    )


def _work_of(spec: RunSpec) -> tuple[object, ...]:
    """Equal for runs whose steps take equally long."""
    return msgspec.structs.replace(spec.train, steps=1), type(spec.optimizer)


def _measured_s(trainer: Examined) -> float:
    """How long a step takes on this machine, the first one apart."""
    trainer.run_slice(1)
    began_s = time.perf_counter()
    trainer.run_slice(STEPS_TIMED)
    return (time.perf_counter() - began_s) / STEPS_TIMED
