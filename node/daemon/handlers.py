"""Control-socket handlers of a training node. Only evaluations and a raw ``sample`` pause training for long."""

import dataclasses
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import trio
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.background import in_thread
from gossamer.common.errors import GossamerError
from gossamer.node.base.base_location import base_files
from gossamer.node.daemon.contact_handlers import ContactHandlers
from gossamer.node.daemon.control.describe import describe
from gossamer.node.daemon.control.socket import (
    AppointSteward,
    Block,
    Change,
    Evaluate,
    Finish,
    GetLogs,
    Handler,
    HandOver,
    MergeNow,
    Pause,
    PostNotice,
    PreviewMerge,
    RecordVote,
    Resume,
    Rollback,
    Score,
    VerifyLogs,
    WaitSaved,
)
from gossamer.node.daemon.generation import TextGenerator
from gossamer.node.daemon.lobby import Lobby
from gossamer.node.daemon.model_access import ModelAccess
from gossamer.node.daemon.monitoring.recorder import HistoryRecorder
from gossamer.node.daemon.plan_keeper import PlanKeeper
from gossamer.node.daemon.result_recorder import ResultRecorder
from gossamer.node.daemon.run_model import base_weights, default_best, read_weights
from gossamer.node.downloads.progress import TimeLeft
from gossamer.node.history.training_record import training_record
from gossamer.node.mode import Mode
from gossamer.node.model.chat_request import AnswerAll, BothAnswers
from gossamer.node.model.choosing import choose_merge
from gossamer.node.model.export_request import Export
from gossamer.node.model.requests import (
    COMMANDS,
    AnswerQuestions,
    CompareBases,
    MeasureLoss,
    ScoreSample,
    WriteExport,
    evaluation_reply,
)
from gossamer.node.model.results import with_result
from gossamer.node.model.rounded_base import choose_base
from gossamer.node.node import Node
from gossamer.node.params import Params
from gossamer.node.peers import stewards
from gossamer.node.progress.pause import check_pausable, check_trains
from gossamer.node.result.score_table import ORIGINAL, Scored, ScoreRow, rows_of_run, score_rows
from gossamer.node.runs.trained_precision import rounding_of_base
from gossamer.node.status import (
    FinishVotes,
    LogStatus,
    LogVerification,
    MergePreview,
    MergeReport,
    NodeStatus,
    PauseStatus,
)
from gossamer.p2p.identity.keys import is_peer_id
from gossamer.p2p.transport import PeerId
from gossamer.training.data.evaluation.sample import Sample
from gossamer.training.inner.document_losses import BaseLosses, DocumentLosses
from gossamer.training.inner.scoring.scorer import Scores
from gossamer.training.spec.earlier import EarlierSpec
from gossamer.training.spec.run_spec import plan_hash, run_id, spec_from_bytes

MERGE_NOW_TIMEOUT_S = 120.0


class NodeHandlers(ContactHandlers):
    def __init__(
        self,
        node: Node[Mode],
        model: ModelAccess,
        lobby: Lobby,
        recorder: HistoryRecorder,
        results: ResultRecorder,
        name: str,
        attach: Handler,
        earlier: EarlierSpec | None,
        plans: PlanKeeper,
        run_folder: Path,
    ) -> None:
        super().__init__(node, name, node.stop)
        self._earlier = earlier
        self._plans = plans
        self._run_folder = run_folder
        self._attach = attach
        self._node = node
        self._mode = node.mode
        self._model = model
        self._lobby = lobby
        self._recorder = recorder
        self._results = results
        self._generator = TextGenerator(node, model)
        self._time_left = TimeLeft()

    def with_stop_now(self, stop_now: Callable[[], None]) -> NodeHandlers:
        self._stop_now = stop_now
        return self

    def handlers(self) -> dict[str, Handler]:
        return super().handlers() | {
            "start": self._lobby.start,
            "wait_saved": self.wait_saved,
            "pause": self.pause,
            "resume": self.resume,
            "merge_now": self.merge_now,
            "block": partial(self._naming_stewards, self.block),
            "appoint": partial(self._naming_stewards, self.appoint),
            "rollback": partial(self._naming_stewards, self.rollback),
            "finish": partial(self._naming_stewards, self.finish),
            "notice": partial(self._naming_stewards, self.notice),
            "change": partial(self._naming_stewards, self.change),
            "foretell_merge": self.preview_merge,
            "export": self.export,
            "evaluate": self.evaluate,
            "score": self.score,
            "answer_all": self.answer_all,
            "record_vote": self.record_vote,
            "sample": self._generator.sample,
            "chat": self._generator.chat,
            "logs": self.logs,
            "verify_logs": self.verify_logs,
            "attach": self._attach,
        }

    async def _naming_stewards(self, handler: Handler, request: Params) -> object:
        try:
            return await handler(request)
        except GossamerError as error:
            error.why = self._recorder.history.with_names(error.why)
            raise

    def snapshot(self) -> NodeStatus:
        status = self._with_time_left(describe(self._node, self._model.facts, self._name))
        return self._results.annotate(self._recorder.annotate(self._lobby.annotate(status)))

    def _with_time_left(self, status: NodeStatus) -> NodeStatus:
        if (arrival := status.arrival) is None:
            self._time_left = TimeLeft()
            return status
        remaining_s = self._time_left.update(arrival.total - arrival.received, trio.current_time())
        return replace(status, arrival=replace(arrival, remaining_s=remaining_s))

    async def hand_over(self, request: HandOver) -> dict[str, Any]:
        """Wait until stopping loses no work, then stop so that another process can take over."""
        with trio.move_on_after(request.wait_s) as waiting:
            await self._mode.wait_settled()
        self._node.is_handing_over = True
        await super().hand_over(request)
        return {"settled": not waiting.cancelled_caught}

    async def wait_saved(self, _: WaitSaved) -> dict[str, Any]:
        if not self._node.is_stopping:
            raise GossamerError("this node is not stopping", fix="stop it first: gossamer stop")
        await self._node.wait_saved()
        return {}

    async def pause(self, request: Pause) -> PauseStatus | None:
        check_trains(self._node.options.trains)
        check_pausable(self._node.spec)
        self._node.pause.request(request.for_s)
        await self._node.pause.save()
        return self._node.pause.status()

    async def resume(self, _: Resume) -> dict[str, Any]:
        check_trains(self._node.options.trains)
        was_paused = self._node.pause.status() is not None or self._mode.train_alone()
        self._node.pause.cancel()
        await self._node.pause.save()
        return {"was_paused": was_paused}

    async def merge_now(self, _: MergeNow) -> MergeReport:
        return await self._mode.merge_now(MERGE_NOW_TIMEOUT_S)

    async def block(self, request: Block) -> dict[str, Any]:
        await self._node.set_blocked(self._other_peer(request.peer), blocked=request.blocked)
        return {}

    async def appoint(self, request: AppointSteward) -> dict[str, Any]:
        stewards.appoint(self._node.contact.stewardship, self._other_peer(request.peer))
        await stewards.publish_now(self._node.contact.stewardship)
        return {}

    async def notice(self, request: PostNotice) -> dict[str, Any]:
        stewards.post_notice(self._node.contact.stewardship, request.text)
        await stewards.publish_now(self._node.contact.stewardship)
        return {}

    async def change(self, request: Change) -> dict[str, Any]:
        if self._mode.merge_chain() is None or request.run != self._node.contact.run_id:
            raise GossamerError(
                "this node is in another run than the one that was planned", fix="repeat the command"
            )
        changed = request.plan or plan_hash(self._node.spec)
        if request.undo:
            spec = await self._plans.undo(changed)
        else:
            spec = await self._plans.change(
                changed, spec_from_bytes(request.spec), request.done, request.rate
            )
        return {"run": run_id(spec).hex(), "steps": spec.train.steps - spec.first_step}

    def _other_peer(self, peer: str) -> PeerId:
        if not is_peer_id(peer) or peer == self._node.contact.local:
            raise GossamerError(
                f"{peer!r} is not the id of another peer", fix="list the members: gossamer peers"
            )
        return PeerId(peer)

    async def rollback(self, request: Rollback) -> dict[str, Any]:
        await self._mode.vote_rollback(request.height)
        await stewards.publish_now(self._node.contact.stewardship)
        return {}

    async def finish(self, request: Finish) -> FinishVotes:
        votes = self._mode.request_finish(cancel=request.cancel, in_s=request.in_s)
        await stewards.publish_now(self._node.contact.stewardship)
        return votes

    async def preview_merge(self, request: PreviewMerge) -> MergePreview:
        return await self._mode.preview_merge(request.bytes_max)

    async def export(self, request: Export) -> dict[str, Any]:
        if request.branch is None:
            best = await default_best(self._node, request.which)
            which, weights = await choose_merge(request.which, best, self._mode.weights)
            request, provenance = replace(request, which=which), self._mode.provenance(which)
        else:
            weights, provenance = await self._mode.kept_branch(request.branch)
        base = await base_files(self._node.runtime.disk)
        measurements = await self._results.wait_measured()
        status = self.snapshot()  # This also brings the history up to date.
        record = training_record(self._recorder.history, status.curve, provenance.merge, self._earlier)
        provenance = with_result(
            provenance, weights.hash, self._node.spec, measurements, self._recorder.history
        )
        if request.merges_adapters(spec := self._node.spec) and (
            dtype := await in_thread(rounding_of_base, self._run_folder)
        ):
            measure = partial(self._model.ask, CompareBases(), BaseLosses, weights.tensors)
            provenance = dataclasses.replace(provenance, rounded_base=await choose_base(spec, dtype, measure))
        write = WriteExport(request, weights.hash, provenance, record, list(base))
        return await self._model.ask(write, dict[str, Any], weights.tensors)

    async def evaluate(self, request: Evaluate) -> dict[str, Any]:
        which, weights = await read_weights(self._node, request.which)
        behind = self._mode.provenance(which).behind if which == "anchor" else None
        losses = await self._model.ask(
            MeasureLoss(request.bytes_max, COMMANDS), DocumentLosses, weights.tensors
        )
        if which in ("anchor", "best") and request.bytes_max is None:
            await self._results.record(weights)
        reply = evaluation_reply(losses, self._model.facts, request.bytes_max, which, behind)
        documents = DocumentLosses(losses.sums, losses.counts, losses.overlap)
        return reply | {"documents": documents} if request.by_document else reply

    async def score(self, request: Score) -> list[ScoreRow]:
        command = ScoreSample(await in_thread(Sample.read, Path(request.path)), request.context)

        async def scored(kind: str, weights: Mapping[str, Tensor]) -> Scored:
            scores, is_original = await self._model.ask(command, tuple[Scores, bool], weights)
            held = self._model.facts.base_precision or "fp32"
            return Scored(kind, ORIGINAL if is_original else held, scores)

        which, weights = await read_weights(self._node, request.which)
        own, start = await scored(which, weights.tensors), None
        del weights
        if which == "base":
            return await in_thread(score_rows, [own])
        if self._node.spec.measures_start:
            start = await scored("", await self._mode.initial_weights())
        return await in_thread(rows_of_run, await scored("base", await base_weights(self._node)), start, own)

    async def answer_all(self, request: AnswerAll) -> BothAnswers:
        ask = partial(self._model.ask, AnswerQuestions(request.questions), list[str])
        _, weights = await read_weights(self._node, request.which)
        trained, digest = await ask(weights.tensors), weights.hash.hex()
        del weights
        return BothAnswers(await ask(await base_weights(self._node)), trained, digest)

    async def record_vote(self, request: RecordVote) -> dict[str, Any]:
        await self._results.save_vote(request.weights, request.vote)
        return {}

    async def logs(self, _: GetLogs) -> list[LogStatus]:
        return self._mode.describe_logs()

    async def verify_logs(self, _: VerifyLogs) -> LogVerification:
        return await self._mode.verify_logs()
