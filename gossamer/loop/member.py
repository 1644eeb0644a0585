"""One rank's part in a swarm. Rank 0 talks to the node, and the other ranks follow its orders."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.loop.connection import NodeConnection
from gossamer.loop.discovery import ModelError
from gossamer.loop.errors import log
from gossamer.loop.frozen import check_frozen, frozen_digests
from gossamer.loop.launcher import NodeLauncher
from gossamer.loop.logged import LoggedValues
from gossamer.loop.ranks import Order, RankLost, Ranks
from gossamer.loop.weights import ModelWeights
from gossamer.node.home.config import format_bytes
from gossamer.node.trainer.protocol import Failure, News
from gossamer.training.spec.defaults import custom_run
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.run_spec import SPEC_BYTES_MAX, RunSpec, check_custom
from gossamer.training.spec.tensor_table import pack_table, unpack_table

CHECK_MODEL_S = 1.0
"""How often to check that the program has not replaced a parameter."""
TABLE_CHARS_MAX = SPEC_BYTES_MAX - 4096
BUFFER_BYTES_NOTED = 1 << 20


class SharedState(msgspec.Struct, frozen=True):
    """What all ranks know."""

    run: bytes = b""
    peer: str = ""
    first_step: int = 0
    news: News = News()
    failure: Failure | None = None


class Member:
    """All ranks must call each method except ``abandon``, which raise the same GossamerError on all of them."""

    def __init__(self, launcher: NodeLauncher, weights: ModelWeights, ranks: Ranks) -> None:
        self._launcher = launcher
        self._weights = weights
        self.ranks = ranks
        self.logged = LoggedValues()
        self._connection = NodeConnection(launcher, weights.execute, weights.device, self.logged)
        self.state = self._sent = SharedState()
        self._checked_s = 0.0

    def join(self, *, merge_every: int, on_attached: Callable[[], None]) -> None:
        weights, launcher = self._weights, self._launcher
        hashes = self.ranks.is_leader or weights.has_sharded_frozen
        frozen = frozen_digests(weights.frozen) if hashes else ()
        table = b""

        def find_run() -> None:
            nonlocal table
            launcher.choose_run(partial(self._new_spec, frozen, merge_every))
            spec = launcher.spec()
            model = check_custom(spec)
            weights.follow(unpack_table(model.tensors), spec.name)
            check_frozen(weights.frozen, frozen, model.frozen, spec.name)
            table = model.tensors.encode()

        self._together(find_run)
        _, table = self.ranks.broadcast_order(data=table)
        weights.follow(unpack_table(table.decode()), "of rank 0")

        def attach() -> None:
            step = self._connection.open(on_attached=on_attached)
            self.state = SharedState(launcher.run, self._connection.peer, step)

        self._together(attach)

    def _new_spec(self, frozen: tuple[str, ...], merge_every: int, name: str) -> RunSpec:
        entries = [each.entry for each in self._weights.merged]
        total, table = sum(entry.size for entry in entries), pack_table(entries)
        try:
            if len(table) > TABLE_CHARS_MAX:
                raise ValueError(f"the names of its {len(entries):,} tensors do not fit into a run spec")
            model = CustomSpec(tensors=table, parameters=total, frozen=frozen)
        except ValueError as error:
            raise ModelError(
                f"this model cannot be merged: {error}",
                fix="train fewer parameters, for example with adapters",
            ) from error
        buffers = [entry for entry in entries if entry.kind == "buffer"]
        # Parameters are sent in about a sixteenth of their size.
        if 4 * (size := sum(entry.size for entry in buffers)) > max(BUFFER_BYTES_NOTED, (total - size) / 4):
            log.warning(
                "the model's buffers add %s to every merge. If they are constant, exclude them, as in local=[%r]",
                format_bytes(4 * size),
                max(buffers, key=lambda entry: entry.size).name,
            )
        return custom_run(name, model, every_steps=merge_every)

    def after_step(self) -> None:
        self._together(self._lead_after_step)

    def _lead_after_step(self) -> None:
        self._connection.after_step()
        if (now_s := time.perf_counter()) > self._checked_s + CHECK_MODEL_S:
            self._checked_s = now_s
            self._weights.check_unchanged()

    def merge(self) -> None:
        self._together(self._weights.check_unchanged)
        self._together(self._connection.merge)
        self._weights.share_buffers()

    def leave(self, wait_s: float) -> None:
        self._together(self._weights.check_unchanged)
        self._together(partial(self._connection.leave, wait_s))
        self._weights.share_buffers()

    def abandon(self) -> None:
        """Leave without the other ranks, which may have died or be elsewhere in the program."""
        self.ranks.disband()
        if self.ranks.is_leader and not self._weights.is_sharded:
            self._connection.abandon()
        self._connection.close()

    def _together(self, lead: Callable[[], None]) -> None:
        """Run ``lead`` on rank 0 while the other ranks follow its orders, and then share its state."""
        self._weights.reshard()
        if not self.ranks.is_leader:
            self._follow()
            return
        try:
            lead()
        except GossamerError as error:
            with contextlib.suppress(RankLost):
                self._release(replace(self.state, failure=Failure.of(error)))
            raise
        except BaseException:
            self.ranks.disband()  # The other ranks may be in the middle of an order.
            raise
        if self._connection.news is not self.state.news:
            self.state = replace(self.state, news=self._connection.news)
        self._release(self.state)

    def _release(self, state: SharedState) -> None:
        if self.ranks.are_several:
            self.ranks.broadcast_order(data=b"" if state is self._sent else msgspec.msgpack.encode(state))
            self._sent = state

    def _follow(self) -> None:
        order, data = self.ranks.broadcast_order()
        while order != Order.CONTINUE:
            self._weights.obey(order)
            order, data = self.ranks.broadcast_order()
        if data:
            self.state = msgspec.msgpack.decode(data, type=SharedState)
        if self.state.failure is not None:
            raise self.state.failure.as_error()
