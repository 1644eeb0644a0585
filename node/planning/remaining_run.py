"""Plans the rest of an unfinished run as a new run, for ``train continue --remaining`` and ``train change``."""

from msgspec.structs import replace

from gossamer.common.errors import GossamerError, UsageError
from gossamer.node.planning.length import with_warmup_for
from gossamer.node.planning.request import RunRequest, with_traffic_budget
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.node.runs.lineage import rate_reached, with_earlier, with_rate_in_force
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.training.spec.defaults import for_new_run
from gossamer.training.spec.earlier import EarlierSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import CONTINUED_RUNS_MAX, decay_share_of, with_learning_rate


def remaining_spec(past: StoredRun, done: int, trained: EarlierSpec, request: RunRequest) -> RunSpec:
    """Return the spec for ``past`` after step ``done``. ``trained`` describes the weights at that step."""
    _check(past.spec, done, request)
    return with_earlier(with_budget_after(past.spec, _from_step(past, done), request), trained)


def rest_of(past: StoredRun, done: int) -> RunSpec:
    """Like ``remaining_spec``, for members that keep their optimizers, and so need no second warm-up."""
    spec = _from_step(past, done)
    warmup_steps = max(0, spec.optimizer.warmup_steps - max(0, done - past.spec.first_step))
    return with_warmup_for(
        replace(spec, optimizer=replace(spec.optimizer, warmup_steps=warmup_steps)), spec.train.steps
    )


def _from_step(past: StoredRun, done: int) -> RunSpec:
    spec, done = with_rate_in_force(past), max(0, done - past.spec.first_step)
    total = spec.train.steps
    if done >= spec.train.steps:
        raise GossamerError(
            f"the run {spec.name} has no steps left", why="it has finished", fix="leave out --remaining"
        )
    if spec.is_closed:
        spec = for_new_run(spec)
    spec = with_reading_of(past, spec)
    reached = rate_reached(spec, done)
    final = spec.optimizer.learning_rate * spec.optimizer.min_rate_fraction
    optimizer = replace(
        with_learning_rate(spec.optimizer, reached), min_rate_fraction=min(1.0, final / reached)
    )
    if share := decay_share_of(optimizer):
        optimizer = replace(optimizer, decay_share=min(1.0, share * total / (total - done)))
    return with_steps(replace(spec, optimizer=optimizer), total - done)


def with_steps(spec: RunSpec, steps: int) -> RunSpec:
    """Return ``spec`` with ``steps`` steps, and with any limit on its epochs in proportion."""
    if (shared := spec.shared_data) and shared.epochs:
        left = steps / spec.train.steps
        most = shared.swarm_epochs_max and shared.swarm_epochs_max * left
        spec = with_shared_data(spec, replace(shared, epochs=shared.epochs * left, swarm_epochs_max=most))
    return with_warmup_for(spec, steps)


def with_budget_after(earlier: RunSpec, spec: RunSpec, request: RunRequest) -> RunSpec:
    """A run keeps its traffic budget, or its lack of one. A closed run may have had no way to set one."""
    is_kept = request.traffic is None and (earlier.schedule.traffic_bytes_max or not earlier.is_closed)
    return spec if is_kept else with_traffic_budget(spec, request.traffic)


def with_reading_of(past: PastRun, spec: RunSpec) -> RunSpec:
    """Let ``spec`` take over the order of the data in ``past``, and the place in it."""
    if not past.spec.train.sampling:
        return spec
    first, *later = *(past.spec.train.continues or ()), past.id.hex()
    return replace(spec, train=replace(spec.train, continues=(first, *later[1 - CONTINUED_RUNS_MAX :])))


def _check(spec: RunSpec, done: int, request: RunRequest) -> None:
    if spec.one_byte:
        raise UsageError("one-byte mode does not support --remaining: set the length with --steps")
    if (
        request.length.is_given
        or request.usage.context
        or request.usage.held_out is not None
        or request.share_data
    ):
        raise UsageError(
            "--remaining keeps the run's length and data: leave out --steps, --epochs, --for, --context, --held-out"
            " and --share-data. To change those while the run goes on, start its node, and: gossamer train change"
        )
    if spec.shared_data and request.data is not None:
        raise UsageError(
            "--remaining keeps the run's shared data."
            " To add to it, start the node, and: gossamer train change --data PATH"
        )
