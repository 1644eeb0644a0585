"""The process of a rank other than 0 in a built-in trainer with several devices. See ``node.trainer.other_ranks``."""

import contextlib
import queue
import threading
from typing import Any, NoReturn

from msgspec.structs import replace

from gossamer.node.heap import keep_freed_memory
from gossamer.node.trainer.building import build_trainer
from gossamer.node.trainer.channel import Channel, ChannelClosed
from gossamer.node.trainer.other_ranks import Inspected, Joined, Loaded, Order, use_device
from gossamer.node.trainer.process import exit_now, explained, forward_logs, freeze_heap
from gossamer.node.trainer.protocol import Crash, Failure, Log
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.process_group import join_group
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.data_parallel import FollowingTrainer, cannot_communicate
from gossamer.training.inner.tasks import data_digest
from gossamer.training.models.pretrained import Pretrained


def serve(port: int, token: bytes) -> NoReturn:
    keep_freed_memory()
    try:
        channel = Channel.connect(port, token)
    except OSError:
        exit_now(0)  # Rank 0 has exited while this process was starting.
    Follower(channel).run()


class Follower:
    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._orders: queue.SimpleQueue[tuple[Any, memoryview]] = queue.SimpleQueue()
        self._is_training = False

    def run(self) -> NoReturn:
        forward_logs(self._log)
        threading.Thread(target=self._receive, name="orders", daemon=True).start()
        try:
            trainer = self._start()
            self._is_training = True
            while True:
                trainer.follow(self._orders.get()[0])
        except Exception as error:
            self._send(Crash(Failure.of(explained(error))))
            exit_now(1)

    def _start(self) -> FollowingTrainer:
        name = self._orders.get()[0].device
        use_device(device := resolve_device(name))
        self._send(Inspected(detect_capabilities(device)))

        join, _ = self._orders.get()
        try:
            join_group(join.backend, join.rendezvous, device, join.rank, join.ranks)
        except RuntimeError as error:
            raise cannot_communicate(error) from error
        self._send(Joined())

        load, payload = self._orders.get()
        setup = replace(load.setup, config=replace(load.setup.config, device=name))
        pretrained = Pretrained.from_bytes(bytes(payload)) if len(payload) else None
        trainer = build_trainer(FollowingTrainer, setup, pretrained, load.plan, load.folder)
        freeze_heap()
        self._send(Loaded(data_digest(trainer.task), trainer.precision.dtype == "fp16"))
        return trainer

    def _receive(self) -> None:
        try:
            while True:
                self._orders.put(self._channel.receive(Order))
        finally:
            exit_now(0)

    def _log(self, event: Log) -> None:
        """Skip what rank 0 has already logged about the same model and data."""
        if self._is_training or event.level == "error":
            self._send(event)

    def _send(self, message: object) -> None:
        with contextlib.suppress(ChannelClosed):  # The receiving thread ends the process.
            self._channel.send(message)
