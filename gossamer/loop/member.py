"""One rank's part in a swarm. Rank 0 talks to the node, and the other ranks follow its orders."""

import contextlib
import secrets
import time
from collections.abc import Callable, Sequence
from functools import partial

import msgspec
from blake3 import blake3
from msgspec.structs import replace
from torch.optim import Optimizer

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes, pluralize
from gossamer.loop.backups import save_backup
from gossamer.loop.connection import NodeConnection
from gossamer.loop.discovery import OUTSIDE, ModelError
from gossamer.loop.errors import describe, log
from gossamer.loop.frozen import FrozenFingerprints
from gossamer.loop.guarded import GuardedWeights, Spoiled
from gossamer.loop.launcher import NodeLauncher
from gossamer.loop.logged import LoggedValues
from gossamer.loop.meaning import check_settings
from gossamer.loop.pacing import Pacing
from gossamer.loop.ranks import Order, RankLost, Ranks
from gossamer.loop.schedulers import Schedulers
from gossamer.loop.steps import parameters_of
from gossamer.loop.unmerged import UnmergedTensors
from gossamer.loop.weights import ModelWeights
from gossamer.node.runs.program_state import ProgramPosition, read_state
from gossamer.node.trainer.protocol import Failure, News
from gossamer.training.spec.defaults import custom_run
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.run_spec import SPEC_BYTES_MAX, RunSpec, check_custom, first_run_id, run_id
from gossamer.training.spec.tensor_table import pack_table, unpack_table

CHECK_MODEL_S = 1.0
"""How often to check that the program has not replaced a parameter."""
EARLY_SAVES = (1, 4)
"""Flags flip in the first step, and a few steps show how often a scheduler steps."""
POLLING_S = 5.0
"""Ranks must agree on the news after a step. One that keeps asking for this long without a step gets current news."""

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
    """All ranks must call each method except ``abandon`` and ``news``. They raise the same GossamerError on all."""

    _guarded: GuardedWeights
    _connection: NodeConnection
    _unmerged: UnmergedTensors
    logged: LoggedValues

    def __init__(
        self, launcher: NodeLauncher, weights: ModelWeights, ranks: Ranks, schedulers: Schedulers
    ) -> None:
        self._launcher = launcher
        self._weights = weights
        self._schedulers = schedulers
        self.ranks = ranks
        self.state = self._sent = SharedState()
        self.steps = 0
        """The steps since the entry."""
        self._passed = 0
        self.run_name = ""
        self._optimizer_since = 0
        self._is_joined = False
        self._checked_s = 0.0
        self._asked_s: float | None = None

    @property
    def step(self) -> int:
        return self.state.first_step + self.steps + self._passed

    @property
    def is_disconnected(self) -> bool:
        return self._connection.is_alone

    # --- joining ------------------------------------------------------------------------------------------------------

    def join(
        self,
        optimizers: Sequence[Optimizer],
        pacing: Pacing,
        merge_every: int,
        compared: Sequence[str],
        data: bytes,
        on_attached: Callable[[], None],
    ) -> None:
        weights, launcher = self._weights, self._launcher
        found = self._share(launcher.find_run, RunSpec | None)
        weights.exclude(self._share(partial(self._unwanted, found), list[str]))
        frozen = weights.frozen if self.ranks.is_leader or weights.has_sharded_frozen else []
        fingerprints = FrozenFingerprints(frozen)

        def prepare() -> RunSpec:
            self._unmerged = unmerged = UnmergedTensors(weights)
            spec = found or launcher.create_run(
                partial(new_spec, weights, fingerprints.digests, compared, merge_every)
            )
            weights.follow(unpack_table(check_custom(spec).tensors), spec.name)
            check_settings(compared, check_custom(spec).compared or (), spec.name)
            changing = {*weights.untrained, *unmerged.following, *unmerged.stored_names(launcher.run_folder)}
            fingerprints.check(check_custom(spec).frozen, spec.name, excused=changing)
            if not found:
                unmerged.save(launcher.run_folder, ProgramPosition())
            return spec

        spec = self._share(prepare, RunSpec)
        self.run_name = spec.name
        weights.follow(unpack_table(check_custom(spec).tensors), "of rank 0")
        self._guarded = GuardedWeights(weights, optimizers, self._is_harmless)
        self.logged = LoggedValues(launcher.home.run_folder(first_run_id(spec)))
        self._connection = NodeConnection(launcher, self._guarded, self.logged, pacing)
        self._connection.length = self._schedulers.length
        self._connection.data = data and blake3(data, key=run_id(spec)).digest()

        def attach() -> tuple[ProgramPosition, list[str]]:
            sums = weights.sums()
            step = self._connection.open(on_attached=on_attached)
            if weights.sums() != sums:
                log.info(
                    "the model now has the swarm's weights, so any earlier copy of it is stale."
                    " Create an EMA or a target network after this point, or make it a part of the model"
                )
            self.state = SharedState(launcher.run, self._connection.peer, step)
            position, loaded = self._load_state()
            fingerprints.check(check_custom(spec).frozen, spec.name, excused=loaded)
            return position, loaded

        position, loaded = self._share(attach, tuple[ProgramPosition, list[str]])
        weights.share(loaded)
        self._schedulers.advance(self.step, position)
        self._is_joined = True

    def _unwanted(self, found: RunSpec | None) -> list[str]:
        names = self._weights.unwanted(unpack_table(check_custom(found).tensors) if found else None)
        if outside := sum(name.startswith(OUTSIDE) for name in names):
            log.warning(
                "%d of the optimizer's tensors are not in the model, and are not merged in this run."
                " Make them a part of the model in a new run, or keep them this member's own with local=[%r]",
                outside,
                f"{OUTSIDE}*",
            )
        return names

    def _load_state(self) -> tuple[ProgramPosition, list[str]]:
        if (state := read_state(self._launcher.run_folder)) is not None:
            return state.position, self._unmerged.load(state)
        if self._connection.has_had_company and self._unmerged.buffer_names:
            raise ModelError(
                f"no member has sent the run's values of {self._unmerged.buffer_names[0]}",
                why="it is not merged, and the weights may depend on it",
                fix=["start the program again", "or, if members may have their own, list it in local=[...]"],
            )
        return ProgramPosition(), []

    def _is_harmless(self, after_steps: int) -> bool:
        """An overwrite stands if the run has learned nothing yet, or if it is part of a lone program's training."""
        is_new = not self.state.first_step and after_steps <= 1
        return is_new or (after_steps > 0 and not self._connection.has_had_company)

    # --- training -----------------------------------------------------------------------------------------------------

    def add_optimizer(self, optimizer: Optimizer) -> None:
        self._weights.reshard()
        if unknown := self._weights.count_unknown(parameters_of([optimizer])):
            log.warning(
                "an optimizer has %s that neither the model nor its optimizers had on entry. They are not merged",
                pluralize(unknown, "tensor"),
            )
        self._guarded.add_optimizer(optimizer)
        self._optimizer_since = self.steps

    def before_step(self) -> None:
        if self.ranks.is_leader and not self._connection.is_alone:
            self._guarded.guard.before_step()

    def after_step(self, steps: int) -> None:
        """Call this after every optimizer, with the number of the loop's steps that it has completed."""
        if self.ranks.is_leader and not self._connection.is_alone:
            self._guarded.guard.after_step(self.steps)
        if steps:
            if self.steps <= self._optimizer_since + 1:
                self._guarded.copies.find()
            self._schedulers.observe(self.step + steps - 1)
            self.steps += steps
            self._together(partial(self._lead_after_step, steps))
            self._schedulers.check_next_step()

    def pass_step(self) -> None:
        """Count a step that another member takes. Call this before the schedulers step."""
        self._schedulers.observe(self.step)
        self._passed += 1
        self._connection.passed += 1

    def _lead_after_step(self, steps: int) -> None:
        now_s, connection = time.perf_counter(), self._connection
        self.logged.collect()
        self._restoring(partial(connection.after_step, steps))
        if is_due := now_s > self._checked_s + CHECK_MODEL_S:
            self._checked_s = now_s
            self._weights.check_unchanged()
        if (is_due or self._guarded.guard.is_due) and not connection.is_alone:
            self._restoring(self._guarded.check)
        if (self.steps in EARLY_SAVES or now_s > self._unmerged.due_s) and not connection.is_alone:
            self._save_state(self.step - 1)  # The schedulers have yet to follow this step.

    def _restoring(self, action: Callable[[], None], *, is_leaving: bool = False) -> bool:
        """Run ``action`` and return True, or else replace spoiled weights with the swarm's."""
        try:
            action()
        except Spoiled as error:
            self._connection.close()
            if not self._guarded.may_restore(error.finding, is_leaving=is_leaving) or not self._back_up(
                error
            ):
                raise
            error.what += ", so the model continues from the swarm's last merge"
            log.warning("%s", describe(error))
            self._connection.reopen()
            return False
        return True

    def _back_up(self, error: GossamerError) -> bool:
        """Save the weights, add the outcome to the message of ``error``, and return whether it worked."""
        tensors = self._weights.snapshot()
        try:
            path = save_backup(tensors, self._launcher.run_folder)
        except GossamerError as failure:
            error.why += f". The model is left as it is; {failure.what}"
            return False
        error.why += f". This program's weights are saved in {path}"
        return True

    def _save_state(self, step: int) -> None:
        self._schedulers.observe(step)
        self._unmerged.save(self._launcher.run_folder, self._schedulers.position(step))

    def merge(self) -> None:
        self._request(self._connection.merge)

    def leave(self, wait_s: float) -> None:
        self._request(partial(self._connection.leave, wait_s, self._back_up), is_leaving=True)

    def _request(self, request: Callable[[], None], *, is_leaving: bool = False) -> None:
        def lead() -> None:
            self._weights.check_unchanged()
            if is_leaving:
                self._save_progress()
            if not self._restoring(request, is_leaving=is_leaving):
                request()

        self._together(lead)
        self._weights.share_buffers()

    def _save_progress(self) -> None:
        if self._is_joined and self.steps and not self._connection.is_alone:
            self._save_state(self.step)

    def abandon(self) -> None:
        """Leave without the other ranks, which may have died or be elsewhere in the program."""
        self.ranks.disband()
        if self.ranks.is_leader and hasattr(self, "_connection"):
            with contextlib.closing(self._connection), contextlib.closing(self.logged):
                self._save_progress()
                if not self._weights.is_sharded:
                    self._connection.keep_lonely_steps(self._back_up)
                    self._connection.abandon()

    def news(self) -> News:
        if not self.ranks.are_several:
            return self._connection.news
        now_s = time.perf_counter()
        self._asked_s = self._asked_s or now_s
        if now_s > self._asked_s + POLLING_S:
            with contextlib.suppress(GossamerError):  # Only ranks on the node's machine can ask it.
                return self._launcher.ask_news()
        return self.state.news

    # --- ranks --------------------------------------------------------------------------------------------------------

    def _share[T](self, lead: Callable[[], T], kind: object) -> T:
        """Like ``_together``, and return the result of ``lead`` on all ranks."""
        results: list[T] = []
        self._together(lambda: results.append(lead()))
        if not self.ranks.are_several:
            return results[0]
        _, data = self.ranks.broadcast_order(data=msgspec.msgpack.encode(results[0]) if results else b"")
        shared: T = msgspec.msgpack.decode(data, type=kind)
        return shared

    def _together(self, lead: Callable[[], None]) -> None:
        """Run ``lead`` on rank 0 while the other ranks follow its orders, and then share its state."""
        self._weights.reshard()
        self._asked_s = None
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
        if hasattr(self, "_connection") and self._connection.news is not self.state.news:
            self.state = replace(self.state, news=self._connection.news)
        self._release(self.state)

    def _release(self, state: SharedState) -> None:
        if self.ranks.are_several:
            self.ranks.broadcast_order(data=b"" if state is self._sent else msgspec.msgpack.encode(state))
            self._sent = state

    def _follow(self) -> None:
        order, data = self.ranks.broadcast_order()
        while order != Order.CONTINUE:
            self._guarded.obey(order, data)
            order, data = self.ranks.broadcast_order()
        if data:
            self.state = msgspec.msgpack.decode(data, type=SharedState)
        if self.state.failure is not None:
            raise self.state.failure.as_error()


def new_spec(
    weights: ModelWeights, frozen: tuple[str, ...], compared: Sequence[str], merge_every: int, name: str
) -> RunSpec:
    """The seed is random, so that members of an earlier run of this name cannot take the new one for it."""
    entries = [each.entry for each in weights.merged]
    total, table = sum(entry.size for entry in entries), pack_table(entries)
    try:
        if len(table) + len(msgspec.json.encode(compared)) > TABLE_CHARS_MAX:
            raise ValueError(f"the names of its {len(entries):,} tensors do not fit into a run spec")
        model = CustomSpec(
            tensors=table, parameters=total, frozen=frozen, compared=tuple(compared) or msgspec.UNSET
        )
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
    return custom_run(name, model, every_steps=merge_every, seed=secrets.randbits(48))
