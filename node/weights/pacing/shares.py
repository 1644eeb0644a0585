"""Holds a run back until every member's data has been read. No I/O.

Members with the same data digest hold one *data set*, and owe the run a *share* of it. The run's progress and learning
rate follow the share that is furthest behind. Faster members pause between steps, so that every merge mixes all data
sets in about the same proportion. Otherwise their data would be overfitted or, if they stopped early, forgotten.

Whatever members claim, the progress advances at no less than ``1 / (CAUTION * slowdown_max)`` of the median speed.
Among friends, the end of the run also waits for a share whose holders are offline or paused, for a bounded time.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import msgspec

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.node.estimates.time_remaining import STEPS_PER_S_MIN
from gossamer.node.progress.readings import Reading, sequences_read
from gossamer.node.weights.pacing.schedule import MemberProgress
from gossamer.p2p.transport import PeerId
from gossamer.training.data.sharing import EPOCHS_RATIO_MAX
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.step_plan import StepPlan

SLOWDOWN_AMONG_FRIENDS = 10
"""The default of ``train.slowdown_max``."""
SLOWDOWN_AMONG_STRANGERS = 4
"""Its default in a run that anyone can join."""
STRETCH_MAX = 10
"""A share is given up if it needs more than this many times the steps that the schedule has left."""
STEPS_FACTOR_MAX = 3
"""A member that has taken this many times ``train.steps`` waits for no one, because it would overfit."""
STALLED_STEPS = 4
"""A share is given up while it has not advanced for ``merge.wait_s_max`` plus the time of this many steps."""
TIMED_STEPS = 3
"""A member's first steps are too slow to predict the rest."""
CAUTION = 2.0
"""Advertised speeds omit pauses for merges, so the schedule is spread over this many times the predicted time."""
CATCH_UP = 2.0
"""When a wait ends, the rest of the schedule passes at this many times the median speed."""
LEAD_MAX = 1.25
"""A member pauses only if it is more than this many times as fast as it needs to be."""
LEEWAY_SHARE = 0.25
"""Members' views of a delayed run's progress may differ by this share of the rest of the schedule."""
ABSENCE_S_MAX = 24 * 3600.0
"""An absent share is awaited for this long, or for ``slowdown_max`` times the length of a shorter run."""
NEARLY_READ = 0.9
RETURN_MARGIN = 1.5
"""A member that returns is slower while it catches up, which is no reason to give up a share that was awaited."""


class Share(NamedTuple):
    digest: bytes
    reader: PeerId
    """The fastest holder. ``steps_left`` and ``steps_per_s`` are its own."""
    reported: int
    """The sequences that are known to have been read."""
    done: float
    """The estimated part of the share that has been read, from 0 to 1."""
    steps_left: float
    steps_per_s: float

    @property
    def seconds_left(self) -> float:
        return self.steps_left / self.steps_per_s


class Delay(NamedTuple):
    share: Share
    factor: float
    """How many times as long the rest of the run takes if it waits for the share."""
    is_awaited: bool


def slowdown_max_of(spec: RunSpec) -> int:
    default = SLOWDOWN_AMONG_STRANGERS if spec.merge.newcomers else SLOWDOWN_AMONG_FRIENDS
    return spec.train.slowdown_max or default


def shares_of(readings: Iterable[Reading], *, steps: int, batch: int) -> list[Share]:
    """Return the share of each data set that is being read. ``batch`` is the number of sequences per step.

    A share is what the smallest group of holders reads in ``steps``. That of a small data set is less, but at least
    one epoch.
    """
    groups: dict[bytes, list[Reading]] = defaultdict(list)
    for reading in readings:
        if reading.steps_per_s > STEPS_PER_S_MIN:
            groups[reading.claim.digest].append(reading)
    if not groups:
        return []
    full = steps * batch * min(map(len, groups.values()))
    sizes = [group[0].claim.sequences for group in groups.values()]
    epochs_max = max(1.0, EPOCHS_RATIO_MAX * full * len(sizes) / sum(sizes))
    return [
        _share(group, min(full, epochs_max * size), batch)
        for group, size in zip(groups.values(), sizes, strict=True)
    ]


def _share(holders: Sequence[Reading], sequences: float, batch: int) -> Share:
    fastest = max(holders, key=lambda each: each.steps_per_s)
    reported = sequences_read([each.claim for each in holders])
    read = min(sequences, reported + batch * sum(each.steps_per_s * each.age_s for each in holders))
    steps_left = (sequences - read) / batch * fastest.steps_per_s / sum(each.steps_per_s for each in holders)
    return Share(
        fastest.claim.digest, fastest.peer, reported, read / sequences, steps_left, fastest.steps_per_s
    )


class KnownShare(msgspec.Struct, frozen=True):
    digest: bytes
    reader: PeerId
    done: float
    until_s: float
    """When it is given up, on the wall clock, unless it is seen again."""


class KnownShares:
    """The unread shares for which the run has been waiting. They are ``absent`` while no member reads them."""

    def __init__(self, wall_time_s: Callable[[], float]) -> None:
        self._wall_time_s = wall_time_s
        self.all: list[KnownShare] = []
        self.absent: list[KnownShare] = []
        self.interrupted: set[bytes] = set()

    def find_absent(self, shares: Sequence[Share]) -> None:
        """A member that reads other data has replaced its own."""
        present = {name for share in shares for name in (share.digest, share.reader)}
        self.absent = [
            each
            for each in self.all
            if present.isdisjoint((each.digest, each.reader)) and self._wall_time_s() < each.until_s
        ]
        self.interrupted.update(each.digest for each in self.absent)

    def remember(self, awaited: Sequence[Share], patience_s: float) -> None:
        until_s = self._wall_time_s() + patience_s
        unread = [
            KnownShare(each.digest, each.reader, each.done, until_s)
            for each in awaited
            if each.done < NEARLY_READ
        ]
        self.all = [*unread, *self.absent][: DEFAULT_LIMITS.merging_members_max]
        self.interrupted.intersection_update(
            {each.digest for each in awaited} | {each.digest for each in self.all}
        )


class SharePace:
    """One member's view of the shares. It has no effect until it has seen two data sets."""

    def __init__(self, spec: RunSpec, known: KnownShares | None = None) -> None:
        """Without ``known``, a share is forgotten as soon as no member reads it."""
        self._known = known
        self._total, self._batch = spec.train.steps, StepPlan.of(spec.train).sequences
        self._has_earlier_reading = bool(spec.train.continues)
        self._wait_s_max = spec.merge.wait_s_max
        self.slowdown_max = slowdown_max_of(spec)
        self.delays: list[Delay] = []
        """The shares that are advancing, and what waiting for each costs."""
        self._awaited: list[Share] = []
        self._advanced_s: dict[tuple[bytes, int], float] = {}
        """When each data set's current count was first reported."""
        self._step = 0.0
        self._lead = 0.0
        """How much of an absent share counts as read at least, in steps, because merges have already passed it."""
        self._slowest_speed = math.inf
        self._updated_s: float | None = None

    def advance(
        self,
        median: MemberProgress,
        *,
        readings: Iterable[Reading],
        merged_step: float,
        own_step: int,
        now_s: float,
    ) -> None:
        """Follow the shares to ``now_s``, given the members' ``median`` and the step of the last merge's point."""
        if self._has_earlier_reading:  # The positions include it, but the members' own counts do not.
            readings = (
                each._replace(claim=msgspec.structs.replace(each.claim, positions=[])) for each in readings
            )
        shares = shares_of(readings, steps=self._total, batch=self._batch) if self.slowdown_max > 1 else []
        if self._known:
            self._known.find_absent(shares)
        if len(shares) + len(self.absent) < 2 and self._updated_s is None:
            return
        elapsed_s = 0.0 if self._updated_s is None else now_s - self._updated_s
        self._step, self._updated_s = max(self._step, merged_step), now_s
        may_wait = len(shares) > 1 and own_step < STEPS_FACTOR_MAX * self._total
        advancing = self._advancing(shares, now_s)
        self._awaited = [share for share in advancing if may_wait and self._is_in_reach(share, median)]
        self.delays = self._delays(advancing, median) if may_wait else []
        self._follow_lead(median, merged_step)
        self._step = max(self._step, min(self._step_after(elapsed_s, median), self._step_max(median)))
        if self._known:
            run_s = self._total / max(median.steps_per_s, STEPS_PER_S_MIN)
            self._known.remember(self._awaited, min(ABSENCE_S_MAX, self.slowdown_max * run_s))
        if self._awaited:
            self._slowest_speed = min(share.steps_per_s for share in self._awaited)

    @property
    def absent(self) -> list[KnownShare]:
        return self._known.absent if self._known else []

    @property
    def waits_only_for_absent(self) -> bool:
        return bool(self.absent) and not self._awaited

    def _follow_lead(self, median: MemberProgress, merged_step: float) -> None:
        """A combined branch may be past ``_step_max``, which must not stop the merges until it has caught up."""
        step = min(median.step, self._total)
        if not self.absent:
            self._lead = 0.0
        elif step >= merged_step:
            self._lead = max(self._lead, 2 * merged_step - step)

    def _step_max(self, median: MemberProgress) -> float:
        """The present members go on with their own data, but leave half of the schedule's rest to an absent share."""
        step = min(median.step, self._total)
        return min([step, *((step + max(each.done * self._total, self._lead)) / 2 for each in self.absent)])

    def limit(self, median: MemberProgress) -> MemberProgress:
        """Return the run's progress."""
        if self._updated_s is None:
            return median
        speed = median.steps_per_s
        if self._awaited:
            speed = min(speed, (self._total - self._step) / self.seconds_left)
        elif self._step >= self._total:
            # The member that was awaited must not count as slow now, or it would sit out the final merge.
            speed = min(speed, self._slowest_speed)
        return MemberProgress(min(self._step, median.step), self._total, speed)

    def _delays(self, shares: Sequence[Share], median: MemberProgress) -> list[Delay]:
        left = self._total - self._step
        if STRETCH_MAX * left < self._total:
            return []  # Near the end, any remainder is a large multiple of the rest.
        return [
            Delay(share, share.seconds_left * median.steps_per_s / left, share in self._awaited)
            for share in shares
            if share.reported >= TIMED_STEPS * self._batch
        ]

    def _advancing(self, shares: Sequence[Share], now_s: float) -> list[Share]:
        counts = [(share.digest, share.reported) for share in shares]
        self._advanced_s = {count: self._advanced_s.get(count, now_s) for count in counts}
        return [
            share
            for share, since_s in zip(shares, self._advanced_s.values(), strict=True)
            if now_s - since_s <= self._wait_s_max + STALLED_STEPS / share.steps_per_s
        ]

    def _is_in_reach(self, share: Share, median: MemberProgress) -> bool:
        left = self._total - self._step
        if self._known and share.digest in self._known.interrupted:
            left = max(left, RETURN_MARGIN * (1 - share.done) * self._total)
        is_in_time = share.seconds_left * median.steps_per_s <= self.slowdown_max * left
        return is_in_time and 0 < share.steps_left <= STRETCH_MAX * left

    def _step_after(self, elapsed_s: float, median: MemberProgress) -> float:
        if not self._awaited:
            return self._step + CATCH_UP * median.steps_per_s * elapsed_s
        # Merge points never go back, so those that remain are spread over the time that a latecomer needs.
        spread = (self._total - self._step) * elapsed_s / (elapsed_s + CAUTION * self.seconds_left)
        return max(self._step + spread, self._total * min(share.done for share in self._awaited))

    @property
    def seconds_left(self) -> float:
        return max((share.seconds_left for share in self._awaited), default=0.0)

    @property
    def slowest(self) -> PeerId | None:
        """The member whose share will be finished last."""
        return max(self._awaited, key=lambda share: share.seconds_left).reader if self._awaited else None

    @property
    def leeway_steps(self) -> float:
        return 0.0 if self._updated_s is None else LEEWAY_SHARE * (self._total - self._step)

    def rate_step(self, step: float) -> float:
        """Return the step that sets the learning rate when the run is at ``step``. A latecomer turns it back."""
        return max(0.0, min([step, *(self._total - share.steps_left for share in self._awaited)]))

    def step_period_s(self, steps_per_s: float) -> float:
        """Return the time between the steps of a member with this speed, or 0 if it need not pause."""
        period_s = self.seconds_left / max(self._total - self.rate_step(self._step), 1e-9)
        return period_s if period_s * steps_per_s > LEAD_MAX else 0.0

    def is_behind(self, digest: bytes) -> bool:
        """Return whether this data set holds up the run, so that its holders should skip no steps."""
        return any(each.digest == digest and each.done * self._total <= self._step for each in self._awaited)
