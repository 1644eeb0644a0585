"""Tells both sides what a slow member with its own data costs: time if the run waits for it, or else unread data."""

import math
from collections.abc import Callable, Sequence

import structlog

from gossamer.common.formatting import rough_duration
from gossamer.node.weights.pacing.shares import Delay
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.sections import SLOWDOWN_MAX

FACTOR_MIN = 3.0
"""Smaller delays are normal among different machines, and ``gossamer status`` shows them."""
WARNINGS_MAX = 64

log = structlog.get_logger()


class DelayWarnings:
    def __init__(self, name_of: Callable[[PeerId], str]) -> None:
        self._name_of = name_of
        self._sent: set[tuple[bytes, bool]] = set()

    def update(self, delays: Sequence[Delay]) -> None:
        for delay in delays:
            key = delay.share.digest, delay.is_awaited
            if delay.factor >= FACTOR_MIN and key not in self._sent and len(self._sent) < WARNINGS_MAX:
                self._sent.add(key)
                _warn(delay, self._name_of(delay.share.reader))


def _warn(delay: Delay, who: str) -> None:
    cost = f"about {rough_duration(delay.share.seconds_left)}, {delay.factor:.0f} times as long as without it"
    if delay.is_awaited:
        log.warning(
            f"the run waits until {who} has read its data, which takes {cost}",
            fix="to avoid that, give this data to a faster member, or start the run with --share-data",
        )
        return
    read = delay.share.done + (1 - delay.share.done) / delay.factor
    log.warning(
        f"the run does not wait for {who}, which will take only about {max(read, 0.01):.0%} of its steps",
        why=f"waiting would take {cost}",
        fix="to learn all of its data, give it to a faster member, or start the run with --share-data"
        f" or --slowdown-max {min(SLOWDOWN_MAX, math.ceil(2 * delay.factor))}",
    )
