"""Common graphics cards, and a step's time on each card of a crowd that the organiser expects."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gossamer.common.errors import UsageError
from gossamer.training.devices import speed
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.planner import Preferences, plan_memory
from gossamer.training.inner.step_cost import step_cost
from gossamer.training.inner.workload import Workload
from gossamer.training.replay.budget import AMPLE_TIME_SHARE, time_factor
from gossamer.training.spec.run_spec import RunSpec

PRODUCT_SHARE, BANDWIDTH_SHARE = 0.9, 0.85
"""The assumed shares of a card's peak rates."""
RESERVED_BYTES, FREE_RAM_BYTES = 600 << 20, 28 << 30
"""What the driver occupies of a card, and what a gaming PC has beside it."""


@dataclass(frozen=True, slots=True)
class Card:
    name: str
    size_gb: int
    operations_per_s: float
    """The peak rate of dense bf16 products with fp32 sums."""
    bytes_per_s: float

    @property
    def rates(self) -> speed.Rates:
        """What the planner would measure. The host and the bus are those of a gaming PC."""
        products, memory = PRODUCT_SHARE * self.operations_per_s, BANDWIDTH_SHARE * self.bytes_per_s
        return replace(speed.RTX_4090, operations_per_s=products, memory_bytes_per_s=memory)

    @property
    def machine(self) -> DeviceCapabilities:
        free = (self.size_gb << 30) - RESERVED_BYTES
        return DeviceCapabilities(
            "cuda", free, fast_bf16=True, fast_integers=True, host_memory=FREE_RAM_BYTES, rates=self.rates
        )


CARDS = {
    model: Card(f"RTX {model}", size_gb, tera * 1e12, giga * 1e9)
    for series in (
        {"3060": (12, 25.5, 360), "3070": (8, 40.6, 448), "3080": (10, 59.5, 760), "3090": (24, 71, 936)},
        {"4060": (8, 30.2, 272), "4070": (12, 58.3, 504), "4080": (16, 97.5, 717), "4090": (24, 165, 1008)},
        {
            "5060": (8, 38.4, 448),
            "5070": (12, 61.7, 672),
            "5080": (16, 112.6, 960),
            "5090": (32, 209.5, 1792),
        },
    )
    for model, (size_gb, tera, giga) in series.items()
}


def parse_cards(text: str, count_max: int) -> list[Card]:
    """Return one card for each member of a crowd such as ``2x4090,10x3060``. Raises UsageError."""
    cards = []
    for part in text.lower().replace(" ", "").split(","):
        found = re.fullmatch(r"(?:([1-9][0-9]{0,2})x)?(?:rtx-?)?([0-9]+)", part)
        if not (found and found[2] in CARDS):
            raise UsageError(
                f"--cards cannot read {part!r}",
                fix=f"give counts and the nearest of {', '.join(CARDS)}, as in --cards 2x4090,10x3060",
            )
        cards += [CARDS[found[2]]] * int(found[1] or 1)
    if len(cards) > count_max:
        raise UsageError(f"a run has room for {count_max} members: give --cards at most that many")
    return cards


@dataclass(frozen=True, slots=True)
class CardGroup:
    name: str
    count: int
    step_s: float | None
    """It includes the replay. None if the run fits neither the card nor the RAM beside it."""


def crowd_of(cards: Sequence[Card], spec: RunSpec, work: Workload) -> list[CardGroup]:
    return [CardGroup(card.name, count, _step_s(card, spec, work)) for card, count in Counter(cards).items()]


def _step_s(card: Card, spec: RunSpec, work: Workload) -> float | None:
    try:
        plan = plan_memory(card.machine, work, Preferences(compiles=True))
    except FitError:
        return None
    cost = step_cost(work, plan, card.rates, is_compiled=not plan.stream_from)
    return (
        None
        if plan.stream_from == "disk"
        else cost.total_s * time_factor(spec.replay_share, AMPLE_TIME_SHARE)
    )
