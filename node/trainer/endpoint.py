"""The trainer's end of the connection to its node. The built-in trainer and users' programs share it.

A thread receives the commands, so that a step costs no system call: between two steps, the training thread only
looks at a queue. The trainer never waits for the node, except at a step limit that the node has set.
"""

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import msgspec
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.node.trainer.channel import Channel, ChannelClosed, encode
from gossamer.node.trainer.protocol import (
    BetweenSteps,
    Command,
    Event,
    Failure,
    MapBuffer,
    Progress,
    Reply,
    Request,
    Train,
    Withdraw,
    Withdrawn,
)
from gossamer.node.trainer.shared_buffer import map_buffer

REPORT_S = 0.25
"""Steps are reported at most this often, except at the limit. A report costs the trainer about 0.2 ms."""


class Job(NamedTuple):
    number: int
    command: Command
    payload: memoryview


class Endpoint:
    """``on_command`` receives the immediate commands, on the receiving thread, and None when the node is gone.

    ``progress()`` returns the steps since its last call. It is called with ``changed`` held, and the training thread
    must hold that lock too while it updates ``step`` and ``tokens``.
    """

    buffer: Tensor

    def __init__(
        self,
        channel: Channel,
        *,
        on_command: Callable[[Job | None], None],
        progress: Callable[[], Progress],
    ) -> None:
        self.channel = channel
        self._on_command = on_command
        self._progress = progress
        self.changed = threading.Condition()
        self.jobs: deque[Job] = deque()
        """The commands to serve between steps."""
        self.step = self.tokens = self.limit = 0
        self.is_closed = False
        self.reported_s = time.perf_counter()
        self._reported_step = 0
        self._train: Job | None = None
        """The ``Train`` command that waits for the next report."""

    def start(self) -> None:
        threading.Thread(target=self._receive, name="gossamer commands", daemon=True).start()

    @property
    def is_report_wanted(self) -> bool:
        return self._train is not None

    def is_report_due(self) -> bool:
        is_time = self.step >= self.limit or time.perf_counter() >= self.reported_s + REPORT_S
        return is_time and self._train is not None and self.step != self._reported_step

    def report(self) -> None:
        """Answer the waiting ``Train`` command, if there is one."""
        with self.changed:
            job, self._train = self._train, None
            if job is not None:
                self.reply(job, self.take_progress())

    def take_progress(self) -> Progress:
        with self.changed:
            self.reported_s, self._reported_step = time.perf_counter(), self.step
            return self._progress()

    def next_job(self) -> Job | None:
        with self.changed:
            return self.jobs.popleft() if self.jobs else None

    def enqueue(self, job: Job) -> None:
        with self.changed:
            self.jobs.append(job)
            self.changed.notify_all()

    def reply(self, job: Job, result: object = None, payload: Sequence[Data] = ()) -> None:
        self.send(Reply(job.number, self.tokens, msgspec.Raw(encode(result))), payload)

    def reply_later(self, job: Job) -> Callable[[], None]:
        """Return a function that sends an empty reply with the token count of this moment."""
        return partial(self.send, Reply(job.number, self.tokens))

    def fail(self, job: Job, error: GossamerError) -> None:
        self.send(Reply(job.number, self.tokens, failure=Failure.of(error)))

    def send(self, message: Reply | Event, payload: Sequence[Data] = ()) -> None:
        with contextlib.suppress(ChannelClosed):  # The receiving thread notices it too.
            self.channel.send(message, payload)

    def _receive(self) -> None:
        try:
            with contextlib.suppress(ChannelClosed):
                while True:
                    request: Request
                    request, payload = self.channel.receive(Request)
                    self._dispatch(Job(request.number, request.command, payload))
        finally:
            self.channel.close()
            with self.changed:
                self.is_closed = True
                self.changed.notify_all()
            self._on_command(None)

    def _dispatch(self, job: Job) -> None:
        match job.command:
            case BetweenSteps():
                self.enqueue(job)
            case MapBuffer():
                self._map(job, job.command)
            case Withdraw(number=number):
                self._withdraw(number)
            case Train(limit=limit):
                self._on_command(job)
                with self.changed:
                    self.report()  # The node has abandoned an earlier command.
                    self.limit, self._train = limit, job
                    if self.is_report_due():
                        self.report()
                    self.changed.notify_all()
            case _:
                self._on_command(job)

    def _map(self, job: Job, command: MapBuffer) -> None:
        try:
            self.buffer = map_buffer(command.path, command.count)
        except OSError as error:
            self.fail(
                job,
                GossamerError(
                    f"cannot map the buffer that is shared with the node: {error.strerror}",
                    why="the program and its node must run as the same user, and in the same container",
                    fix="stop the node, so that the program starts its own: gossamer stop",
                ),
            )
        else:
            self.reply(job)

    def _withdraw(self, number: int) -> None:
        with self.changed:
            job = next((job for job in self.jobs if job.number == number), None)
            if job is not None:
                self.jobs.remove(job)
                self.fail(job, Withdrawn("the command was withdrawn"))
