"""Plans the rest of a running run with changes, for ``gossamer train change``. The node completes the spec."""

from dataclasses import dataclass
from pathlib import Path

import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError, UsageError
from gossamer.node.downloads.files import FOLDER
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.peers.stewards import not_entitled
from gossamer.node.planning.continued_run import remembered_data
from gossamer.node.planning.data_files import locate_data
from gossamer.node.planning.history import with_stated
from gossamer.node.planning.length import find_local_model, plan_length
from gossamer.node.planning.remaining_run import rest_of, with_steps
from gossamer.node.planning.request import LengthRequest
from gossamer.node.planning.shared_data import stored_location
from gossamer.node.planning.teaching.added_text import with_added_source
from gossamer.node.runs.past_runs import past_run
from gossamer.node.runs.stored_run import StoredRun, step_at
from gossamer.node.shared_data.pinning_pairs import read_run_pairs, with_pairs, with_pairs_checked_in
from gossamer.node.status import NodeStatus, nothing_to_change_from
from gossamer.training.data.evaluation.pair_columns import PairColumns
from gossamer.training.spec.card import CardSpec
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import with_learning_rate


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeRequest:
    data: Path | None
    length: LengthRequest
    learning_rate: float | None
    pairs: Path | None
    pair_columns: PairColumns | None
    questions: tuple[str, ...]
    card: CardSpec


@dataclass(frozen=True, slots=True)
class ChangedPlan:
    before: RunSpec
    """The rest of the run, unchanged."""
    after: RunSpec
    done: int
    step_s: float | None
    """The time in which the swarm advances by one step."""


def plan_change(home: Home, status: NodeStatus, request: ChangeRequest, config: NodeConfig) -> ChangedPlan:
    """Plan what ``request`` asks of the run that has this ``status``. Raises GossamerError."""
    run = _changeable(home, status, request)
    done = step_at(run.spec, run.chain.current_round.point)
    before = spec = rest_of(run, done)
    model = find_local_model(spec, home.run_folder(run.id) / FOLDER)
    location = spec.shared_data and stored_location(run.spec, home.run_folder(run.id))
    if request.data is not None:
        if not (location and model):
            raise GossamerError("this node lacks the run's data or its model", fix="use a node that trains")
        given = locate_data(request.data, config, may_shard=True)
        spec, location = with_added_source(
            spec, run.spec, location, given, model.pretrained, home.runs_folder
        )
        spec = with_pairs_checked_in(spec, location, home)
    location = location or locate_data(remembered_data(home, run)[0], config)
    left = status.steps_total - status.progress
    step_s = status.remaining_s / left if status.remaining_s and left > 0 else None
    if request.length.epochs is not None:
        spec = plan_length(
            spec, LengthRequest(epochs=request.length.epochs), location, model, config, timed=False
        ).spec
    elif request.length.is_given:
        spec = with_steps(spec, request.length.steps or _steps_in(request.length.time_s, step_s))
    if request.pairs:
        spec = with_pairs(spec, read_run_pairs(request.pairs, request.pair_columns), location, home)
    if request.questions:
        spec = replace(spec, data=replace(spec.data, questions=request.questions))
    if (rate := request.learning_rate) is not None:
        spec = replace(spec, optimizer=with_learning_rate(spec.optimizer, rate))
    return ChangedPlan(before, with_stated(spec, request.card), done, step_s)


def _changeable(home: Home, status: NodeStatus, request: ChangeRequest) -> StoredRun:
    past = past_run(home, bytes.fromhex(status.run_id))
    if past is None or status.phase in ("starting", "rendezvous"):
        raise GossamerError("this node does not train yet", fix="try again when it does: gossamer status")
    spec, run = past.spec, trio.run(StoredRun.open, home, past)
    if spec.one_byte or spec.is_custom or run.is_finished:
        raise GossamerError(
            "the run has finished"
            if run.is_finished
            else "only a run of the built-in trainer with merges can change",
            fix="stop the node, and train its result further: gossamer train continue more.toml",
        )
    if not status.is_steward and status.peer != spec.founder:
        raise not_entitled(
            status.stewards.peers if status.stewards else (), spec.founder or "", "change the plan"
        )
    if status.last_merge is None and not spec.start:
        raise nothing_to_change_from()
    is_tuned = isinstance(spec.model, HuggingFaceSpec)
    if request.data is not None and not (spec.shared_data and is_tuned):
        raise UsageError(
            "--data adds to the data that a run of a Hugging Face model shares. In this run, each member names its own:"
            " gossamer stop    then: gossamer run --data PATH"
        )
    if (request.pairs or request.questions) and (spec.privacy or not is_tuned):
        raise UsageError("--pairs and --question need a Hugging Face model, and a run without --epsilon")
    return run


def _steps_in(time_s: float | None, step_s: float | None) -> int:
    if not (time_s and step_s):
        raise GossamerError(
            "the swarm's speed is not known yet", fix="set the length in steps: --steps NUMBER"
        )
    return max(1, round(time_s / step_s))
