"""Compare run specs or merge schedules on the user's own model and data, with simulated machines and links.

Each swarm is really trained, so a run takes as long as training all of its nodes one after another.
"""

import shutil
import tempfile
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import trio
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import manifest_of, path_of
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.run.trained_swarm import LinkSpec, train_swarm
from gossamer.netsim.run.worth import Worth, descend, with_learning_rate, worth_of
from gossamer.netsim.world.signer import machine_peer
from gossamer.node.base.base import pack_model, spec_based_on, start_ref
from gossamer.node.base.random_base import spec_with_random_base
from gossamer.node.downloads import hub
from gossamer.node.home.folder import Home
from gossamer.training.codecs.plain import FP32
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.tasks import load_data
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.schedules import Schedule

INTERVAL_FACTORS = (0.5, 1, 2, 4)
"""The merge intervals to try, as multiples of the run's own."""

ADAPTIVE_INTERVAL_FACTORS = (1, 4, 16)
"""The adaptive schedule's interval is only a minimum, so factors close to 1 would often give the same run."""

RATE_DOUBLINGS_MAX = 4
"""How far from the spec's learning rate the single machine's sweep may go, in either direction."""

STEPS_TIMED = 3

SLOWDOWN_MAX = 1.05
"""A schedule that takes more than this multiple of the fastest one's time is not recommended."""


@dataclass(frozen=True, slots=True)
class ComparisonSetup:
    data: DataLocation
    base: Path | None
    nodes: int
    link: LinkSpec
    home: Home | None = None
    """The home in which to look for the weights that a run continues from."""
    seed: int = 0


DISCOVERY_S = 10.0
"""Machines need part of this time to find each other, so a shorter run says nothing about a swarm."""


class ComparisonRow(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one run. ``loss`` is the held-out loss."""

    name: str
    loss: float
    bytes_per_node: float
    peak_bytes_per_s: float
    time_s: float
    merges: int
    every_steps: int | None
    """The steps between merges or exchanges. None for a single node."""
    step_s: float
    """The duration of a step on each machine."""
    together: bool = True
    """Whether all members ended with one model that they all contributed to. Slow links can split a swarm."""
    worth: Worth | None = None
    """None for a swarm that split."""


class TunedRun(msgspec.Struct, frozen=True, kw_only=True):
    """A run of one machine on all of the data, at the best of the learning rates that were tried."""

    steps: int
    learning_rate: float
    rates_tried: tuple[float, ...]
    loss: float
    time_s: float


StepCallback = Callable[[int], None]
"""Called with the total number of steps that all nodes have taken."""
TuningCallback = Callable[[RunSpec, int], None]
"""Called with the spec of the single machine's current run, and its step."""


def schedules_of(spec: RunSpec) -> dict[str, RunSpec]:
    """Return variants of ``spec`` with shorter and longer merge intervals, omitting duplicate schedules."""
    is_adaptive = spec.schedule.preset == "adaptive"
    factors = ADAPTIVE_INTERVAL_FACTORS if is_adaptive else INTERVAL_FACTORS
    wanted = (round(spec.exchange.every_steps * times) for times in (1, *factors))
    intervals: dict[tuple[tuple[float, ...], int], int] = {}
    for steps in (min(max(1, steps), spec.train.steps) for steps in wanted):
        schedule = Schedule.of(_with_interval(spec, steps))
        intervals.setdefault((tuple(schedule.merge_points), steps * schedule.exchanges), steps)
    return {
        _schedule_name(steps, is_adaptive=is_adaptive): _with_interval(spec, steps)
        for steps in sorted(intervals.values())
    }


def _schedule_name(steps: int, *, is_adaptive: bool) -> str:
    name = f"every {steps} steps" if steps > 1 else "every step"
    return f"at most {name}" if is_adaptive else name


def _with_interval(spec: RunSpec, every_steps: int) -> RunSpec:
    return msgspec.structs.replace(
        spec, exchange=msgspec.structs.replace(spec.exchange, every_steps=every_steps)
    )


def with_steps(spec: RunSpec, steps: int | None) -> RunSpec:
    if steps is None:
        return spec
    return msgspec.structs.replace(spec, train=msgspec.structs.replace(spec.train, steps=steps))


def recommended(rows: Sequence[ComparisonRow]) -> ComparisonRow | None:
    """Return the lowest-loss run among those barely slowed by the network, or None if no swarm stayed together."""
    valid = [row for row in rows if row.together and row.time_s >= DISCOVERY_S]
    fastest_s = min((row.time_s for row in valid), default=0.0)
    return min(
        (row for row in valid if row.time_s <= SLOWDOWN_MAX * fastest_s),
        key=lambda row: row.loss,
        default=None,
    )


def with_worth(row: ComparisonRow, tuned: Sequence[TunedRun]) -> ComparisonRow:
    if not row.together:
        return row
    worth = worth_of(row.loss, row.time_s, {run.time_s: run.loss for run in tuned})
    return msgspec.structs.replace(row, worth=worth)


class Comparison:
    """Trains runs one after another. They must share a model and data, but may differ in anything else."""

    def __init__(self, setup: ComparisonSetup, spec: RunSpec, *, step_s: float | None) -> None:
        """``spec`` is any of the runs, and ``step_s`` its step time on each machine (None: measure it locally).

        Raises GossamerError if the model is unavailable or there is too little data.
        """
        self._setup = setup
        self._model, self._pretrained, self._folder = spec.model, None, None
        base = setup.base
        if spec.needs_random_weights:
            base = Path(tempfile.mkdtemp(prefix="gossamer-random-base-"))
            weakref.finalize(self, shutil.rmtree, base, ignore_errors=True)
            spec = trio.run(spec_with_random_base, spec, setup.base, base)
        if isinstance(spec.model, HuggingFaceSpec):
            self._model, self._pretrained, self._folder = trio.run(_model_of, spec, base)
        spec = self.with_pinned_model(spec)
        self._batch_seed = run_id(spec)
        """All runs sample the same batches, so that sampling noise does not affect the comparison."""
        self._starts: dict[BlobRef, Tensor] = {}
        """A cache of the weights that runs continue from."""
        first = self.trainer(spec, 0)
        self.loss_before = first.evaluate()
        self._first = spec
        self._local_step_times: dict[tuple[object, ...], float] = {}
        """The step times measured on this machine, keyed by ``_work_of``."""
        if step_s is None:
            step_s = self._local_step_times[_work_of(spec)] = _measured_s(first)
        self.step_s = step_s

    def with_pinned_model(self, spec: RunSpec) -> RunSpec:
        return msgspec.structs.replace(spec, model=self._model)

    def alone(self, spec: RunSpec, progress: StepCallback) -> ComparisonRow:
        """Train the first node by itself, as a baseline."""
        spec = self.with_pinned_model(spec)
        trainer = self.trainer(spec, 0)
        while trainer.step < spec.train.steps:
            trainer.run_slice(1)
            progress(trainer.step)
        return ComparisonRow(
            name="one node alone",
            loss=trainer.evaluate(),
            bytes_per_node=0.0,
            peak_bytes_per_s=0.0,
            time_s=spec.train.steps * self.step_of(spec),
            merges=0,
            every_steps=None,
            step_s=self.step_of(spec),
        )

    def tuned_alone(self, spec: RunSpec, loss: float, progress: TuningCallback) -> list[TunedRun]:
        """Train one machine on all of the data, in runs of doubling length, until one of them reaches ``loss``.

        The longest run has as many steps as all members together. The shortest run's learning rate is swept in
        factors of 2. Longer runs prefer lower rates, so each tries the previous best and half of it.
        """
        runs: list[TunedRun] = []
        rate, grid = spec.optimizer.learning_rate, range(-RATE_DOUBLINGS_MAX, RATE_DOUBLINGS_MAX + 1)
        nodes = self._setup.nodes
        for length in sorted({min(2**doublings, nodes) for doublings in range(nodes.bit_length() + 1)}):
            longer = with_learning_rate(with_steps(spec, length * spec.train.steps), rate)
            runs.append(self._best_rate(longer, grid, progress))
            if runs[-1].loss <= loss:
                break
            rate, grid = runs[-1].learning_rate, range(-1, 1)
        return runs

    def _best_rate(self, spec: RunSpec, doublings: range, progress: TuningCallback) -> TunedRun:
        losses: dict[float, float] = {}

        def loss_at(exponent: int) -> float:
            rate = spec.optimizer.learning_rate * 2.0**exponent
            trainer = self.trainer(self.with_pinned_model(with_learning_rate(spec, rate)), None)
            while trainer.step < spec.train.steps:
                trainer.run_slice(1)
                progress(trainer.spec, trainer.step)
            losses[rate] = trainer.evaluate()
            return losses[rate]

        best = spec.optimizer.learning_rate * 2.0 ** descend(loss_at, 0, doublings)
        return TunedRun(
            steps=spec.train.steps,
            learning_rate=best,
            rates_tried=tuple(sorted(losses)),
            loss=losses[best],
            time_s=spec.train.steps * self.step_of(spec),
        )

    def swarm(self, name: str, spec: RunSpec, progress: StepCallback) -> ComparisonRow:
        spec, setup = self.with_pinned_model(spec), self._setup
        result = train_swarm(
            spec,
            [self.trainer(spec, number) for number in range(setup.nodes)],
            setup.link,
            seed=setup.seed,
            step_s=self.step_of(spec),
            progress=progress,
        )
        return ComparisonRow(
            name=name,
            loss=result.loss,
            bytes_per_node=result.bytes_per_node,
            peak_bytes_per_s=result.peak_bytes_per_s,
            time_s=result.time_s,
            merges=result.merges,
            every_steps=spec.exchange.every_steps,
            step_s=self.step_of(spec),
            together=result.together,
        )

    def step_of(self, spec: RunSpec) -> float:
        """Return the step time of ``spec`` on each machine, which depends on its batch size and optimizer."""
        if _work_of(spec) == _work_of(self._first):
            return self.step_s
        return self.step_s * self._local_step_s(spec) / self._local_step_s(self._first)

    def _local_step_s(self, spec: RunSpec) -> float:
        if (work := _work_of(spec)) not in self._local_step_times:
            self._local_step_times[work] = _measured_s(self.trainer(self.with_pinned_model(spec), 0))
        return self._local_step_times[work]

    def trainer(self, spec: RunSpec, number: int | None) -> Trainer:
        """Return the trainer of node ``number`` on its part of the data, or for None, one on all of the data."""
        setup, peer = self._setup, machine_peer(self._setup.seed, number or 0)
        data = load_data(spec, setup.data)
        part = None if number is None else (number + 1, setup.nodes)
        trainer = Trainer.build(
            spec,
            data,
            device="cpu",
            run=self._batch_seed,
            peer=peer,
            part=part,
            pretrained=self._pretrained,
            folder=self._folder,
        )
        if (start := start_ref(spec, trainer.layout.total)) is not None:
            if start not in self._starts:
                self._starts[start] = _load_start_weights(start, setup.home)
            trainer.write(self._starts[start])
        return trainer


def runs_of(files: Mapping[str, RunSpec], steps: int | None) -> dict[str, RunSpec]:
    """Return the runs to compare: the given specs if there are several, otherwise the schedules of the only one."""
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
    assert folder is not None, "the model was downloaded when it was inspected"
    return based.model, await pack_model(folder, Pretrained.read(folder).for_run(based.model)), folder


def _load_start_weights(ref: BlobRef, home: Home | None) -> Tensor:
    """Load the weights that a run continues from, which an earlier run left in ``home``."""
    for file in home.runs_folder.glob(f"*/{path_of(ref)}") if home is not None else ():
        data = file.read_bytes()
        if trio.run(manifest_of, data)[0] == ref:
            return FP32.decode(data, ref.size // 4)
    raise GossamerError(
        "the weights that this run continues from were not found",
        why="they are stored by the node that wrote the spec, and by every member of the run",
        fix="name the home of such a node: --home PATH",
    )


def _work_of(spec: RunSpec) -> tuple[object, ...]:
    """Return a key that is equal for runs whose steps take equally long."""
    return msgspec.structs.replace(spec.train, steps=1), type(spec.optimizer)


def _measured_s(trainer: Trainer) -> float:
    """Measure the step time on this machine, after one warm-up step."""
    trainer.run_slice(1)
    began_s = time.perf_counter()
    trainer.run_slice(STEPS_TIMED)
    return (time.perf_counter() - began_s) / STEPS_TIMED
