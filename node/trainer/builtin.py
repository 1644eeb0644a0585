"""The built-in trainer's process: it takes steps, and between them passes the node's commands to a ``Trainer``."""

import time
from concurrent.futures import ThreadPoolExecutor
from typing import NoReturn

import msgspec
import torch
import trio

from gossamer.common.buffers import use_scratch_folder
from gossamer.common.errors import GossamerError
from gossamer.common.system.processes import lower_priority
from gossamer.node.base.random_base import redraw_base
from gossamer.node.heap import keep_freed_memory
from gossamer.node.model.requests import MeasureLoss
from gossamer.node.model.service import ModelService
from gossamer.node.trainer import protocol
from gossamer.node.trainer.building import TrainerBuilder
from gossamer.node.trainer.calibrating import pin_spec
from gossamer.node.trainer.channel import Channel
from gossamer.node.trainer.commands import LearnerCommands
from gossamer.node.trainer.endpoint import REPORT_S, Endpoint, Job
from gossamer.node.trainer.process import exit_now, explained, forward_logs, freeze_heap
from gossamer.training.devices.capabilities import is_thread_safe
from gossamer.training.inner.checks.card_watch import WrongGradients
from gossamer.training.inner.data_parallel import RankError
from gossamer.training.inner.learner import NO_STEPS, SliceReport
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.one_byte.subspace_trainer import DataNotReady, SubspaceTrainer
from gossamer.training.spec.run_spec import canonical_bytes, spec_from_bytes

UNATTENDED_S = 5.0
"""Training stops if the node has not asked for a report for this long, for example because it is suspended."""
SUSPEND_S = 1.0
"""A longer step is suspended this often to report and to serve commands."""
DATA_POLL_S = 0.02
BACKGROUND_THREADS = 6
"""Enough for two answers, an export, a checkpoint and a read at once."""
RANK_FAILURE_S = 3.0
"""How long to wait for another rank's own error, which says more than the broken connection to it."""


def serve(port: int, token: bytes) -> NoReturn:
    keep_freed_memory()
    TrainerServer(Channel.connect(port, token)).run()


class TrainerServer:
    _builder: TrainerBuilder
    _service: ModelService
    _commands: LearnerCommands
    trainer: Trainer

    def __init__(self, channel: Channel) -> None:
        self._endpoint = Endpoint(channel, on_command=self._on_command, progress=self._progress)
        self._background = ThreadPoolExecutor(BACKGROUND_THREADS, thread_name_prefix="background")
        self._copier = ThreadPoolExecutor(1, thread_name_prefix="copier")
        """Separate from the background threads, so that a merge never waits for an export or a chat."""
        self._unreported = NO_STEPS
        self._stepped_s = self._suspend_at_s = 0.0
        self._open_step_s = 0.0
        """The time spent on a suspended step, which is reported when the step is complete."""
        self._schedule: tuple[tuple[int, int], float, float] | None = None

    def run(self) -> NoReturn:
        endpoint = self._endpoint
        forward_logs(endpoint.send)
        endpoint.start()
        while True:
            if (job := endpoint.next_job()) and isinstance(job.command, protocol.Read):
                self._read(job, job.command)
            elif job:
                began_s = time.perf_counter()
                self._answer(job)
                if isinstance(job.command, protocol.UseModel) and isinstance(
                    job.command.request, MeasureLoss
                ):
                    self._stepped_s += time.perf_counter() - began_s  # It does not make this member slower.
            elif self._may_step() and not self.trainer.has_data():
                self._wait_for_data()
            elif self._may_step():
                self._take_slice()
            else:
                with endpoint.changed:
                    endpoint.changed.wait_for(lambda: endpoint.jobs or self._may_step())
                self._stepped_s = time.perf_counter()

    # --- training -----------------------------------------------------------------------------------------------------

    def _may_step(self) -> bool:
        endpoint = self._endpoint
        is_attended = endpoint.is_report_wanted or time.perf_counter() < endpoint.reported_s + UNATTENDED_S
        return endpoint.step < endpoint.limit and is_attended

    def _wait_for_data(self) -> None:
        """Keep answering the node, which may want to merge, pause or stop."""
        endpoint = self._endpoint
        with endpoint.changed:
            endpoint.changed.wait_for(lambda: endpoint.jobs, DATA_POLL_S)
            if time.perf_counter() >= endpoint.reported_s + REPORT_S:
                endpoint.report()
        self._stepped_s = (
            time.perf_counter()
        )  # A dip in the reported speed would give this member's shards away.

    def _should_yield(self) -> bool:
        endpoint = self._endpoint
        is_late = time.perf_counter() >= max(endpoint.reported_s + REPORT_S, self._stepped_s + REPORT_S / 10)
        return is_late or bool(endpoint.jobs) or self.trainer.step >= endpoint.limit

    def _take_slice(self) -> None:
        endpoint = self._endpoint
        steps = endpoint.limit - endpoint.step
        if self._schedule is not None:
            self.trainer.stage, self.trainer.swarm_gain, self.trainer.rate_factor = self._schedule
        self._suspend_at_s = time.perf_counter() + SUSPEND_S
        try:
            report = self.trainer.run_slice(steps)
            self.trainer.dropped.check()
        except Exception as error:
            if isinstance(error, RankError):
                time.sleep(RANK_FAILURE_S)
            self._crash(explained(error))
        now_s = time.perf_counter()
        self._open_step_s = self._open_step_s + now_s - self._stepped_s
        self._stepped_s = now_s
        with endpoint.changed:
            if report.steps:
                timed = SliceReport(report.steps, report.tokens, report.loss, self._open_step_s)
                self._unreported = self._unreported.followed_by(timed)
                self._open_step_s = 0.0
            self._publish_counters()
            if endpoint.is_report_due() or self.trainer.is_within_step:
                endpoint.report()

    def _crash(self, error: GossamerError) -> NoReturn:
        if isinstance(error, WrongGradients) and (card := self.trainer.card):
            error = self._builder.after_fault(error, card)
        self._endpoint.send(protocol.Crash(protocol.Failure.of(error)))
        exit_now(1)

    def _publish_counters(self) -> None:
        self._endpoint.step = self.trainer.step
        self._endpoint.tokens = self.trainer.tokens

    def _progress(self) -> protocol.Progress:
        report = self._unreported
        self._unreported = NO_STEPS
        reader, card = self.trainer.reader, self.trainer.card
        return protocol.Progress(
            step=self._endpoint.step,
            idle_steps=self.trainer.idle_steps,
            steps=report.steps,
            tokens=report.tokens,
            seconds=report.seconds or 0.0,
            loss=report.loss,
            reading=self.trainer.reading(),
            is_within_step=self.trainer.is_within_step,
            last_update=self.trainer.last_update,
            privacy=self.trainer.privacy,
            card=card and msgspec.structs.replace(card, given_up=self._builder.given_up),
            left_out=reader.left_out() if reader else "",
        )

    # --- commands -----------------------------------------------------------------------------------------------------

    def _on_command(self, job: Job | None) -> None:
        if job is None:
            exit_now(0)
        if isinstance(command := job.command, protocol.Train):
            self._schedule = command.stage, command.swarm_gain, command.rate_factor
            if self.trainer.reader and command.division:
                command.division.apply_to(self.trainer.reader)
        elif self._needs_training_thread(command):
            self._endpoint.enqueue(job)
        else:
            self._background.submit(self._answer, job)

    def _needs_training_thread(self, command: protocol.Command) -> bool:
        if isinstance(command, protocol.UseModel):
            return self._service.needs_training_thread(command.request)
        return not is_thread_safe(self.trainer.device)

    def _read(self, job: Job, command: protocol.Read) -> None:
        """Copy the weights into the buffer, during the next forward pass if they are on the CPU.

        A GPU would queue such a copy behind that pass, which delays the merge and saves nothing.
        """
        endpoint = self._endpoint
        copy = self.trainer.lazy_read_into(endpoint.buffer[command.span], command.start)
        reply = endpoint.reply_later(job)

        def finish() -> None:
            try:
                copy()
            except Exception as error:
                endpoint.fail(job, explained(error))
            else:
                reply()

        if self.trainer.device.type == "cpu":
            self._copier.submit(finish)
        else:
            finish()

    def _answer(self, job: Job) -> None:
        try:
            result = self._execute(job.command, job.payload)
        except Exception as error:
            if isinstance(job.command, protocol.Measure) and not isinstance(error, DataNotReady):
                self._crash(explained(error))  # As after any failed step, the node starts another trainer.
            self._endpoint.fail(job, explained(error))
        else:
            if isinstance(result, memoryview):
                self._endpoint.reply(job, None, [result])
            else:
                self._endpoint.reply(job, result)

    def _execute(self, command: protocol.Command, payload: memoryview) -> object:
        """Return the result of ``command``. A memoryview becomes the reply's payload."""
        endpoint = self._endpoint
        match command:
            case protocol.Resolve(spec=spec, config=config, home=home, origins=origins):
                return canonical_bytes(
                    trio.run(pin_spec, spec_from_bytes(spec), config, home, origins, self._show)
                )
            case protocol.Prepare():
                if command.config.low_priority:
                    lower_priority()  # The other ranks start later, and inherit it.
                use_scratch_folder(command.run_folder)
                self._builder = TrainerBuilder(command, self._show, self._crash)
                self._builder.check()
            case protocol.Plan():
                self._builder.plan(Pretrained.from_bytes(bytes(payload)) if len(payload) else None)
            case protocol.Estimate():
                return self._builder.footprint()
            case protocol.Redraw(spec=spec, folder=folder):
                redraw_base(spec_from_bytes(spec), Pretrained.from_bytes(bytes(payload)), folder)
            case protocol.Build(folder=folder):
                return self._start(self._builder.build(folder))
            case protocol.Pause():
                endpoint.limit = 0
                endpoint.report()
                return endpoint.take_progress()
            case protocol.Evaluate(uses_buffer=uses_buffer, bytes_max=None):
                return self.trainer.document_losses(endpoint.buffer if uses_buffer else None).mean
            case protocol.UseModel(request=request):
                weights = torch.frombuffer(payload, dtype=torch.float32) if len(payload) else None
                return self._service.answer(
                    request, {} if weights is None else self.trainer.layout.views(weights)
                )
            case _:
                return self._commands.execute(command, payload)
        return None

    def _show(self, activity: str) -> None:
        self._endpoint.send(protocol.Doing(activity))

    def _start(self, trainer: Trainer) -> protocol.Built:
        self.trainer = trainer
        self._service = ModelService(self._builder.spec, trainer.scorer, self._builder.peer)
        self._commands = LearnerCommands(trainer, lambda: self._endpoint.buffer, self._moved)
        trainer.scorer.progress = self._show
        trainer.should_yield = self._should_yield
        trainer.should_suspend = lambda: time.perf_counter() >= self._suspend_at_s
        freeze_heap()
        sequences = trainer.task.sequences if trainer.reader else None
        facts = None
        if sequences is not None:
            facts = protocol.SequenceFacts(len(sequences), sequences.tokens, sequences.digest())
        model = msgspec.structs.replace(self._service.facts, device_kind=self._builder.device_kind)
        if self._builder.ranks > 1:
            model = msgspec.structs.replace(model, device=f"{self._builder.ranks} x {trainer.device.type}")
        forward_only = isinstance(trainer, SubspaceTrainer) and trainer.forward_only
        return protocol.Built(
            trainer.layout,
            model,
            facts,
            self._builder.base_precision,
            forward_only,
            self._builder.gpus,
            trainer.privacy,
        )

    def _moved(self) -> protocol.Progress:
        with self._endpoint.changed:
            self._endpoint.limit = 0
            self._publish_counters()
            return self._endpoint.take_progress()
