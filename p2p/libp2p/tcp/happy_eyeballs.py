"""Trying several addresses of one peer, each a little after the one before, until one of them works.

Owns the order of the attempts, and what is said where all fail; nothing of what an attempt is (RFC 8305, section 5).
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence

import trio

from gossamer.common.errors import GossamerError, PeerUnreachable
from gossamer.p2p.transport import PeerId

STAGGER_S = 0.25
"""Head start of each address over the next one; one that fails sooner gives way at once."""


async def race(
    addresses: Sequence[str], attempt: Callable[[str], Awaitable[None]], *, timeout_s: float
) -> list[tuple[str, Exception]] | None:
    """None as soon as one attempt has returned; otherwise, after ``timeout_s`` at most, those that failed, and how.

    The other attempts are cancelled then. An attempt fails with OSError, ValueError or GossamerError.
    """
    failures: list[tuple[str, Exception]] = []
    won = False

    async def try_one(address: str, failed: trio.Event) -> None:
        nonlocal won
        try:
            await attempt(address)
        except (OSError, ValueError, GossamerError) as error:
            failures.append((address, error))
            failed.set()
        else:
            won = True
            runners.cancel_scope.cancel()

    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as runners:
            for address in addresses:
                failed = trio.Event()
                runners.start_soon(try_one, address, failed)
                with trio.move_on_after(STAGGER_S):
                    await failed.wait()
    return None if won else failures


def unreachable(peer: PeerId, failures: Sequence[tuple[str, BaseException]]) -> PeerUnreachable:
    """The error that says what came of each address; of a closer kind where one of them tells more."""
    kinds = [type(error) for _, error in failures if isinstance(error, PeerUnreachable)]
    kind = kinds[-1] if kinds else PeerUnreachable
    tried = "; ".join(f"{address}: {_reason(error)}" for address, error in failures)
    return kind(f"cannot reach {peer} ({tried or 'no address answered in time'})")


def _reason(error: BaseException) -> str:
    """Why an address did not work, for people."""
    cause = error.__cause__
    while isinstance(cause, BaseExceptionGroup):  # One for each address that a name leads to.
        cause = cause.exceptions[0]
    if isinstance(error, OSError) and isinstance(cause, OSError):
        error = cause
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return str(error)
