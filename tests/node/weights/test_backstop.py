"""A node resists every harmful merge, but warns only if the harm is large or repeated."""

from unittest.mock import AsyncMock, Mock

import pytest
from trio.testing import wait_all_tasks_blocked

from gossamer.node.weights.merging.backstop import RECENT_ROTATIONS, Backstop

REFERENCE = 0.76
NOISY = 0.87
RUINED = 4.0


@pytest.mark.parametrize("keep_own", [True, False])
@pytest.mark.parametrize(
    ("losses", "warns"),
    [
        ([RUINED], True),
        ([NOISY, NOISY], False),
        ([NOISY, REFERENCE, NOISY, NOISY], True),
        ([NOISY, NOISY, *[REFERENCE] * (RECENT_ROTATIONS + 1), NOISY], False),
    ],
)
async def test_only_large_or_repeated_harm_causes_a_warning(nursery, log_entries, keep_own, losses, warns):
    values = Mock(shape=Mock(rotation=1), assemble=AsyncMock(side_effect=losses))
    backstop = Backstop(Mock(measures=["curve"]), values, "local")
    backstop._is_due = AsyncMock(return_value=True)
    backstop._loss = AsyncMock(side_effect=lambda state: state or REFERENCE)  # A state stands for its loss.
    nursery.start_soon(backstop.run)
    await wait_all_tasks_blocked()
    for height, loss in enumerate(losses):
        record = Mock(height=height, results=[height])
        is_harmful = loss > REFERENCE
        assert await backstop.worsens_loss(record, REFERENCE, keep_own=keep_own) == is_harmful
        assert backstop.keeps_own(record) == (is_harmful and keep_own)
        backstop.adopted(record)
    assert bool(backstop.problem) == warns
    assert sum(entry["log_level"] == "warning" for entry in log_entries) == warns


async def test_an_honest_round_may_have_a_proposal_from_each_of_many_members(nursery):
    values = Mock(shape=Mock(rotation=1), assemble=AsyncMock(return_value=REFERENCE))
    backstop = Backstop(Mock(measures=["curve"]), values, "local")
    backstop._is_due, backstop._loss = AsyncMock(return_value=True), AsyncMock(return_value=REFERENCE)
    nursery.start_soon(backstop.run)
    await wait_all_tasks_blocked()
    for member in range(16):
        assert not await backstop.worsens_loss(Mock(height=1, results=[member]), REFERENCE, keep_own=False)
