"""The node's end of the connection to a trainer: it numbers commands and matches the replies. Thread-safe."""

import contextlib
import itertools
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple, Protocol

from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.node.trainer.channel import Channel, ChannelClosed, decode
from gossamer.node.trainer.protocol import Command, Event, MapBuffer, Reply, Request, Withdraw, Withdrawn
from gossamer.node.trainer.shared_buffer import buffer_file, map_buffer
from gossamer.training.inner.learner import WeightsUnavailable

ANSWER_S = 60.0
"""A trainer that does not answer an immediate command within this time is suspended or hung, and is disconnected."""


class TrainerGone(WeightsUnavailable):
    """The connection to the trainer has ended."""

    def __init__(self) -> None:
        super().__init__(
            "the process that trains has ended",
            why="it crashed, was killed or was suspended",
            fix="see what the node does about it: gossamer status",
        )


class TrainerPaused(WeightsUnavailable):
    """The node has no trainer, because it is paused or has ``--no-train``."""

    def __init__(self) -> None:
        super().__init__(
            "the node is paused, so its model is not loaded",
            why="a pause frees the device's memory",
            fix=[
                "load it again: gossamer resume",
                "or stop the node, after which chat reads the model from disk: gossamer stop",
            ],
        )


class Call(NamedTuple):
    """A command that has been sent."""

    number: int
    future: Future[tuple[Reply, memoryview]]

    def wait(self, timeout_s: float | None = None) -> tuple[Reply, memoryview]:
        """Return the reply and its payload. Raises the trainer's error, TrainerGone or TimeoutError."""
        reply, payload = self.future.result(timeout_s)
        if reply.failure is not None:
            raise reply.failure.as_error()
        return reply, payload

    @property
    def was_served(self) -> bool:
        future = self.future
        return future.done() and future.exception() is None and future.result()[0].failure is None

    def result[T](self, kind: type[T]) -> T:
        return decode(self.wait()[0].result, kind)


class Link(Protocol):
    """The part of ``TrainerLink`` that the simulator implements too."""

    is_closed: bool

    def share_buffer(self, count: int, folder: Path) -> Tensor: ...
    def send(self, command: Command, payload: Sequence[Data] = ()) -> Call: ...
    def withdraw(self, call: Call) -> bool: ...
    def close(self) -> None: ...


class TrainerLink:
    """``on_event`` is called on the link's own thread, and with None once the connection has ended."""

    def __init__(self, channel: Channel, on_event: Callable[[Event | None], None]) -> None:
        self._channel = channel
        self._on_event = on_event
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        self._outstanding: dict[int, Future[tuple[Reply, memoryview]]] = {}
        self.is_closed = False
        threading.Thread(target=self._receive, name="trainer link", daemon=True).start()

    def send(self, command: Command, payload: Sequence[Data] = ()) -> Call:
        call = Call(next(self._numbers), Future())
        with self._lock:
            if self.is_closed:
                call.future.set_exception(TrainerGone())
                return call
            self._outstanding[call.number] = call.future
        try:
            self._channel.send(Request(call.number, command), payload)
        except ChannelClosed:
            self.close()
        return call

    def share_buffer(self, count: int, folder: Path) -> Tensor:
        """Return ``count`` values that the trainer has mapped too. Raises GossamerError."""
        with buffer_file(count, folder) as path:
            buffer = map_buffer(path, count)
            try:
                self.send(MapBuffer(path, count)).wait(ANSWER_S)
            except TimeoutError:
                raise TrainerGone from None
            return buffer

    def notify(self, command: Command) -> None:
        """Send a command that has no reply."""
        with contextlib.suppress(ChannelClosed):
            self._channel.send(Request(0, command))

    def withdraw(self, call: Call) -> bool:
        """Withdraw ``call`` and return True, or wait until it is served and return False. Raises TrainerGone."""
        if not call.future.done():
            self.notify(Withdraw(call.number))
        try:
            call.wait(ANSWER_S)
        except Withdrawn:
            return True
        except TimeoutError:
            self.close()
            raise TrainerGone from None
        return False

    def close(self) -> None:
        with self._lock:
            self.is_closed = True
            outstanding, self._outstanding = self._outstanding, {}
        self._channel.close()
        for future in outstanding.values():
            future.set_exception(TrainerGone())

    def _receive(self) -> None:
        with contextlib.suppress(ChannelClosed):
            while True:
                self._dispatch(*self._channel.receive(Reply | Event))
        self.close()
        self._on_event(None)

    def _dispatch(self, message: Reply | Event, payload: memoryview) -> None:
        if not isinstance(message, Reply):
            self._on_event(message)
            return
        with self._lock:
            future = self._outstanding.pop(message.number, None)
        if future is not None:
            future.set_result((message, payload))
