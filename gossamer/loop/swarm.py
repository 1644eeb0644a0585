"""``gossamer.Swarm``. Its docstrings are the API reference."""

import atexit
import os
import time
from collections.abc import Mapping, Sequence, Sized
from pathlib import Path
from typing import Any, Self

from blake3 import blake3
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import Sampler

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes, pluralize
from gossamer.loop.errors import SwarmError, as_swarm_error, log
from gossamer.loop.launcher import NodeLauncher
from gossamer.loop.meaning import describe_settings
from gossamer.loop.member import Member
from gossamer.loop.pacing import Pacing
from gossamer.loop.ranks import Ranks
from gossamer.loop.sampler import SwarmSampler
from gossamer.loop.schedulers import Schedulers
from gossamer.loop.signals import Termination
from gossamer.loop.steps import StepWatcher, check_optimizers, parameters_of, unwrap_optimizer
from gossamer.loop.weights import ModelWeights
from gossamer.node.trainer.protocol import DataHolder
from gossamer.training.spec.run_spec import OPEN_ENDED

INVITE_S, INVITE_POLL_S = 30.0, 0.5
"""How long ``invite`` waits for a router or a relay to provide an address."""
MERGE_EVERY_MAX = 1_000_000
STEPS_MAX = OPEN_ENDED.steps - 1

_open: dict[Path, Swarm] = {}
"""This process's open swarms, by home."""


class Swarm:
    """Makes a PyTorch training loop a member of a swarm.

    ```python
    import gossamer

    with gossamer.Swarm("my-run", model, optimizer) as swarm:  # or an invite, to join others
        for batch in loader:
            loss = model(**batch).loss
            loss.backward()
            optimizer.step()  # what the other members have learned arrives here
            optimizer.zero_grad()
    ```

    Entering the block starts a node, unless one is running in the home, and returns once `model` has the swarm's
    weights. In a new run, those are the weights that `model` already has. The loop then trains while the node
    merges in the background and changes the weights in place, between two steps. Leaving the block merges the last
    steps and waits for the other members, so that all end with the same weights. If they go on training for long, the
    model keeps the last merge that has this member's steps.
    After an exception or SIGTERM, the node keeps the weights and the program leaves at once.

    Trainable parameters are merged, and floating-point buffers are averaged. Other tensors are copied or compared with
    the run's on entry. The optimizer's state is never sent or saved.
    Members should train on different data: see `sampler` and `seed`.

    Under `torchrun`, with DistributedDataParallel or FSDP2, all ranks create a `Swarm` and form one member. They must
    all call `merge` and `close` together.

    Args:
        where: An invite or a run id, to join a run. Or a name, such as `"my-run"`, to start a run, or to resume
            this home's run of that name.
        model: Any module, also a compiled or distributed one. To merge several, pass an `nn.ModuleDict`.
        optimizer: The optimizer, or a list of them. A step is complete when the last one that is in use has stepped.
        scheduler: A learning-rate scheduler, or a list of them. On entry, it is advanced to the swarm's step, whether
            it steps with the optimizer or once per epoch.
        steps: How many steps this program takes in all. Pass it if the members' lengths differ. They then keep to the
            same share of their lengths, and end together.
        slowdown_max: By how many times this member may slow down for slower ones. With 1, it never pauses, which suits
            members that all have the same data.
        home: The folder for the node's identity, weights and log. By default, the one that the `gossamer` command
            uses. Each member needs its own.
        private: A new run admits only those whom a member invites. If false, anyone who reaches a member can join it.
            If true, a stored run that is open is closed too, and its other members need a new invite.
        merge_every: In a new run, the fewest steps between two merges. Merges are further apart if the members'
            connections require it.
        local: Shell patterns for the names of tensors that stay this member's own, such as `"teacher.*"`. They are
            neither merged nor compared.
        compare: Values that must equal the founder's, such as `{"classes": dataset.classes}`. A value of None skips
            the setting of that name.
        **settings: Settings for a node that this call starts, named as in config.toml. For example, `wait_for=2`
            delays a new run until two members are ready, and `relays=True` makes a node behind a router reachable.

    Attributes:
        exit_wait_s: How long leaving waits for the other members to finish, in seconds.

    Raises:
        SwarmError: On entry, if the model is not the run's or the swarm cannot be reached. From `optimizer.step()`,
            if a parameter was replaced, if the optimizer undoes merges, or if the weights have diverged or been
            overwritten and cannot be restored.
    """

    def __init__(
        self,
        where: str,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        steps: int | None = None,
        slowdown_max: float = 10,
        home: str | os.PathLike[str] | None = None,
        private: bool | None = None,
        merge_every: int = 2,
        local: str | Sequence[str] = (),
        compare: Mapping[str, object] | None = None,
        **settings: object,
    ) -> None:
        if not isinstance(where, str) or not isinstance(model, nn.Module) or not _listed(optimizer):
            raise TypeError(
                "Swarm takes an invite or a name, a torch.nn.Module and an optimizer, in this order"
            )
        if not (isinstance(merge_every, int) and 1 <= merge_every <= MERGE_EVERY_MAX):
            raise ValueError(f"merge_every must be an integer from 1 to {MERGE_EVERY_MAX:,}")
        if not (steps is None or (isinstance(steps, int) and 1 <= steps <= STEPS_MAX)):
            raise ValueError(f"steps must be an integer from 1 to {STEPS_MAX:,}")
        if not slowdown_max >= 1:
            raise ValueError("slowdown_max must be at least 1")
        with as_swarm_error():
            self._launcher = NodeLauncher(where, home, settings, private=private)
            self._optimizers = list(map(unwrap_optimizer, _listed(optimizer)))
        self._model = model
        self._schedulers = _listed(scheduler)
        self._length = steps or 0
        self._slowdown_max = slowdown_max
        self._merge_every = merge_every
        self._local = _listed(local)
        self._compare = dict(compare or {})
        self.exit_wait_s = 600.0
        self._joined: Member | None = None
        self._watcher: StepWatcher | None = None
        self._termination: Termination | None = None
        self._pid = os.getpid()
        self._data = b""
        """The callbacks set this digest, and use ``_holders`` and ``_pass_step``, to divide their epochs."""

    def __repr__(self) -> str:
        if (member := self._joined) is None:
            return "<Swarm: not started>"
        state = "closed" if self._watcher is None else "disconnected" if member.is_disconnected else "open"
        news = member.news() if state == "open" else member.state.news
        parts = [state, f"step {self.step:,}" + (f" of {self._length:,}" if self._length else "")]
        parts += [pluralize(len(news.peers), "other member")] if state == "open" else []
        parts += [pluralize(news.merges, "merge"), f"{format_bytes(news.bytes_sent)} sent"]
        return f"<Swarm {member.run_name}: {', '.join(parts)}>"

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        self.close(wait=kind is None or (isinstance(error, SystemExit) and not error.code))

    def start(self) -> Self:
        """Join the swarm, as entering the `with` block does, and return it. Call `close` after the last step.

        Any other `Swarm` that this process has open in the same home is closed first, as when a notebook cell runs
        again.
        """
        home = self._launcher.home.state_folder
        if home in _open:
            _open[home].close(wait=False)
        with as_swarm_error(self._launcher.adapt_commands):
            ranks = Ranks()
            try:
                weights = ModelWeights(self._model, self._local, ranks, parameters_of(self._optimizers))
                check_optimizers(self._optimizers, self._model)
                shared = [each.name for each in weights.merged + weights.frozen]
                compared = describe_settings(self._model, shared, self._compare)
            except BaseException:
                ranks.disband()
                raise
            schedulers = Schedulers(self._schedulers, processes=ranks.count, length=self._length)
            member = Member(self._launcher, weights, ranks, schedulers)
            try:
                member.join(
                    self._optimizers,
                    Pacing(self._slowdown_max),
                    self._merge_every,
                    compared,
                    self._data,
                    self._announce_wait,
                )
            except BaseException:
                member.abandon()
                raise
        self._joined, _open[home] = member, self
        self._watcher = StepWatcher(
            self._optimizers,
            self._after_step,
            member.before_step,
            tensors=[each.tensor for each in weights.merged + weights.frozen],
            found=self._add_optimizer,
        )
        if ranks.is_leader:
            self._termination = Termination()
            self._announce_start()
        return self

    def _announce_start(self) -> None:
        if self._launcher.is_open_unasked:
            log.warning(
                "this run is open: anyone who reaches its node can join, and gets the model."
                " To close it, pass private=True, and send the other members a new invite"
            )
        if self._launcher.is_named and self.step:
            log.info("resuming this home's run of that name, with its weights. %s", self._launcher.start_over)
        elif self.step and not self._data:
            log.info(
                "the run is under way, so a loop that counts from 0 instead of swarm.step outlasts the others"
            )
        text = f"training from step {self.step:,}, with {pluralize(len(self.peers), 'other member')}"
        log.info(
            "%s", self._launcher.adapt_commands(f"{text}; watch: gossamer top    invite: gossamer invite")
        )

    def _announce_wait(self) -> None:
        """Show the invite, because a program that waits for members cannot."""
        launcher = self._launcher
        if launcher.testnet is not None:
            launcher.leave_invite()
        elif launcher.is_named and launcher.wait_for > 1 and not launcher.ask("status")["step"]:
            answer = self._ask_invite()
            how = (
                "its invite is secret; get it with: gossamer invite" if answer["secret"] else answer["invite"]
            )
            log.info("%s", launcher.adapt_commands(f"others can join this run now: {how}"))

    def close(self, *, wait: bool = True) -> None:
        """Leave the swarm, as leaving the `with` block does. It does nothing if the swarm is not open.

        Args:
            wait: Whether to merge the last steps and wait for the other members. If false, the node takes the
                weights and merges them by itself.
        """
        watcher, self._watcher = self._watcher, None
        if watcher is None or os.getpid() != self._pid:
            return
        watcher.close()
        del _open[self._launcher.home.state_folder]
        try:
            if wait:
                self._leave()
        finally:
            self._member.abandon()
            if self._termination is not None:
                self._termination.finish()

    def _leave(self) -> None:
        member = self._member
        if member.step and not member.steps and member.ranks.is_leader:
            log.warning(
                "nothing was trained: the run had already reached step %s, which leaves this program no steps, and the"
                " model has the run's weights. To train on, give it more steps than the other members have taken, as"
                " with a trainer's max_steps%s",
                f"{member.step:,}",
                f". {self._launcher.start_over}" if self._launcher.is_named else "",
            )
        with as_swarm_error(self._launcher.adapt_commands):
            member.leave(max(0.0, float(self.exit_wait_s)))

    def _add_optimizer(self, optimizer: Optimizer) -> None:
        with as_swarm_error(self._launcher.adapt_commands):
            self._member.add_optimizer(optimizer)

    def _after_step(self, steps: int) -> None:
        try:
            self._member.after_step(steps)
        except GossamerError:
            with as_swarm_error(self._launcher.adapt_commands):
                raise

    def _holders(self) -> list[DataHolder]:
        return [*self._member.state.news.holders.values()]

    def _pass_step(self) -> None:
        self._member.pass_step()

    @property
    def _member(self) -> Member:
        if self._joined is None:
            raise SwarmError(
                "the swarm has not been joined yet", fix="use it in a with block, or call start()"
            )
        return self._joined

    @property
    def step(self) -> int:
        """The swarm's step on entry, plus this loop's steps since. Resume with `range(swarm.step, steps)`."""
        return 0 if self._joined is None else self._joined.step

    @property
    def peers(self) -> list[str]:
        """The peer ids of the other live members."""
        return list(self._member.news().peers)

    @property
    def seed(self) -> int:
        """A seed that differs between members, ranks and restarts. Use it to sample data, as in
        `torch.manual_seed(swarm.seed)`.
        """
        return self._seed(self._member.ranks.rank)

    def _seed(self, rank: int) -> int:
        state = self._member.state
        return int.from_bytes(blake3(f"{state.peer}/{rank}/{state.first_step}".encode()).digest(4)) >> 1

    def stats(self) -> dict[str, int]:
        """Return `merges` (in the run so far), `peers`, `bytes_sent` and `bytes_received`, for your own logger."""
        news = self._member.news()
        return {
            "merges": news.merges,
            "peers": len(news.peers),
            "bytes_sent": news.bytes_sent,
            "bytes_received": news.bytes_received,
        }

    def invite(self) -> str:
        """Return the line that others pass as `where`. For seven days, it admits anyone who reads it."""
        with as_swarm_error(self._launcher.adapt_commands):
            return str(self._ask_invite()["invite"])

    def _ask_invite(self) -> dict[str, Any]:
        deadline_s = time.perf_counter() + INVITE_S
        while True:
            answer = self._launcher.ask("invite")
            if not answer["pending"] or answer["audience"] == "anyone" or time.perf_counter() > deadline_s:
                return answer
            time.sleep(INVITE_POLL_S)

    def merge(self) -> None:
        """Merge now, and return once the model has the result, for example before an evaluation.

        Raises:
            SwarmError: If too few members answer. The steps are kept for a later merge.
        """
        if self._watcher is None:
            raise SwarmError("the swarm is not open", fix="call merge() inside the with block")
        with as_swarm_error(self._launcher.adapt_commands):
            self._member.merge()

    def log(self, **values: float | Tensor) -> None:
        """Record numbers at the current step, as in `swarm.log(loss=loss)`.

        TensorBoard gets every value, even after the block. `gossamer status`, the dashboard and Prometheus show the
        latest. Other members see a running mean of `loss`, and nothing else. A tensor does not make its GPU wait.
        """
        if self._member.ranks.is_leader:
            for name, value in values.items():
                self._member.logged.add(name, self.step, value)

    def sampler(self, dataset: Sized) -> Sampler[int]:
        """Return a shuffling sampler for `DataLoader(dataset, sampler=...)` that yields this member's part.

        Members that have the same `dataset` get disjoint parts of it, and so do the ranks of a member. The parts are
        equally large, and change as members come and go.
        """
        member = self._member
        return SwarmSampler(
            len(dataset),
            self._position,
            run_seed=int.from_bytes(member.state.run[:4]),
            order_seed=self._seed(0),
            rank=(member.ranks.rank, member.ranks.count),
        )

    def _position(self) -> tuple[int, int]:
        state = self._member.state
        training = state.news.training
        return (training.index(state.peer), len(training)) if state.peer in training else (0, 1)


def _listed(value: Any) -> list[Any]:
    return [] if value is None else list(value) if isinstance(value, list | tuple) else [value]


@atexit.register
def _close_all() -> None:
    for swarm in list(_open.values()):
        swarm.close(wait=False)
