"""Dial a peer's addresses in parallel with staggered starts (Happy Eyeballs, RFC 8305 section 5)."""

import errno
import ipaddress
import os
import sys
from collections.abc import Awaitable, Callable, Sequence

import trio

from gossamer.common.errors import GossamerError, PeerUnreachable, leaves
from gossamer.p2p.transport import PeerId

STAGGER_S = 0.25
"""Delay before the next address is tried. A failed attempt starts the next one immediately."""

HAS_LOCAL_NETWORK_PRIVACY = sys.platform == "darwin"
LOCAL_NETWORK_ADVICE = (
    "macOS may be blocking the local network: allow Python under System Settings > Privacy & Security >"
    " Local Network, or start the node in Terminal"
)


async def race(
    addresses: Sequence[str], attempt: Callable[[str], Awaitable[None]], *, timeout_s: float
) -> list[tuple[str, Exception]] | None:
    """Run ``attempt`` on each address. On the first success, cancel the others and return None.

    If none succeeds within ``timeout_s``, return the failed addresses with their errors. An attempt fails by
    raising OSError, ValueError or GossamerError.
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
            nursery.cancel_scope.cancel()

    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            for address in addresses:
                failed = trio.Event()
                nursery.start_soon(try_one, address, failed)
                with trio.move_on_after(STAGGER_S):
                    await failed.wait()
    return None if won else failures


def unreachable(peer: PeerId, failures: Sequence[tuple[str, BaseException]]) -> PeerUnreachable:
    """Combine the failures into one error, keeping the most specific kind of PeerUnreachable among them."""
    kinds = [type(error) for _, error in failures if isinstance(error, PeerUnreachable)]
    kind = max(reversed(kinds), key=lambda each: len(each.__mro__), default=PeerUnreachable)
    tried = "; ".join(f"{address}: {_reason(error)}" for address, error in failures)
    if HAS_LOCAL_NETWORK_PRIVACY and any(_may_be_blocked(*failure) for failure in failures):
        tried = f"{LOCAL_NETWORK_ADVICE}; {tried}"
    return kind(f"cannot reach {peer} ({tried or 'no address answered in time'})")


def _may_be_blocked(address: str, error: BaseException) -> bool:
    """From macOS 15, a program without that permission is told that there is no route."""
    try:
        is_local = ipaddress.ip_address(address.split("/")[2]).is_private
    except IndexError, ValueError:
        return False
    return is_local and _reason(error) == os.strerror(errno.EHOSTUNREACH)


def _reason(error: BaseException) -> str:
    cause = next(leaves(error.__cause__ or error))  # A group has one for each address of a host name.
    if isinstance(error, OSError) and isinstance(cause, OSError):
        error = cause
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return str(error)
