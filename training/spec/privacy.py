"""The ``[privacy]`` section of a run spec, and the values for new runs that have it."""

import math
from typing import Annotated

from msgspec import Meta

from gossamer.training.spec.models import Section

EPSILON_MIN, EPSILON_MAX = 0.1, 50.0
DELTA_MAX = 1e-5
PRIVATE_STEPS_MAX = 20_000
"""The accountant's time and memory grow with the steps. Private training gains more from larger steps anyway."""

PRIVATE_RANK = 8
PRIVATE_EPOCHS = 3.0
PRIVATE_BATCH_MAX = 1024
RECORDS_MIN = 1000
"""With fewer records, a member's signal barely rises above its noise."""


class PrivacySpec(Section, frozen=True):
    """Differential privacy (docs/PRIVACY.md). Each member trains with DP-SGD on its own records, and a step samples
    `train.batch` of them on average. It needs `[model.lora]` and records in `--data`.
    """

    epsilon: Annotated[float, Meta(ge=EPSILON_MIN, le=EPSILON_MAX)]
    """The most that a member's records may spend, in this run and earlier ones together. A member can set a lower
    limit.
    """
    clip_norm: Annotated[float, Meta(ge=1e-3, le=1000)] = 1.0
    """The L2 norm to which the gradient of each record's summed loss is clipped. The noise grows in proportion."""


def private_batch(records: int) -> int:
    """Return the records per step. Larger steps dilute the noise, but leave the optimizer fewer of them."""
    return max(1, min(records, PRIVATE_BATCH_MAX, round(3 * math.sqrt(records))))
