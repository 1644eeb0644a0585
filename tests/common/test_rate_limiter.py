"""The shared rate limiter never exceeds its rate and tolerates slightly late callers."""

import pytest
import trio

from gossamer.common.rate_limiter import RateLimiter


async def test_rate_is_enforced(autojump_clock: object) -> None:
    limiter = RateLimiter(1000.0)
    for _ in range(5):
        await limiter.acquire(500)
    assert trio.current_time() == pytest.approx(2.0)


@pytest.mark.parametrize(("late_s_max", "next_s"), [(0.25, 1.1), (0.0, 1.2)])
async def test_slightly_late_caller_keeps_its_slot(
    autojump_clock: object, late_s_max: float, next_s: float
) -> None:
    limiter = RateLimiter(1000.0, late_s_max=late_s_max)
    await limiter.acquire(100)
    await trio.sleep(0.2)
    await limiter.acquire(1000)
    await limiter.acquire(1)
    assert trio.current_time() == pytest.approx(next_s)


async def test_idle_time_earns_no_burst_credit(autojump_clock: object) -> None:
    limiter = RateLimiter(1000.0, late_s_max=0.25)
    await limiter.acquire(100)
    await trio.sleep(10)
    began_s = trio.current_time()
    for _ in range(3):
        await limiter.acquire(1000)
    assert trio.current_time() - began_s == pytest.approx(2.0)
