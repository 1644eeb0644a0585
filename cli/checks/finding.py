"""Types for checks and their results, and the runner.

Checks run concurrently, each with a timeout. A check that hangs or raises becomes a failed finding and cannot
stop the others.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec
import trio

from gossamer.common.errors import REPORT_BUG, GossamerError
from gossamer.common.system import shell
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.p2p.identity.swarm_key import SwarmKey, Ticket

CHECK_S_MAX = 90.0
"""Mostly for importing torch from a slow disk and initializing a GPU."""

Level = Literal["ok", "warn", "fail", "skip"]
"""``skip`` means that the check could not run; the finding says why."""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    check: str
    level: Level
    found: str
    why: str = ""
    fix: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckContext:
    home: Home
    config: NodeConfig
    may_change_port: bool = False
    """The effective settings, or the defaults if the settings cannot be read."""
    environ: Mapping[str, str]
    run: bytes | None
    """The run to ask peers about."""
    bootstrap: Sequence[str]
    """Addresses to dial in addition to those in the address book, each ending in ``/p2p/<peer id>``."""
    now_unix_s: float
    swarm_key: SwarmKey | Ticket | None = None
    """The key to dial with, if the swarm is private."""


Check = Callable[[CheckContext], Awaitable[Sequence[Finding]]]


async def run_checks(
    context: CheckContext, checks: Mapping[str, Check], *, timeout_s: float = CHECK_S_MAX
) -> list[Finding]:
    """Run ``checks`` concurrently, and return their findings in the order of ``checks``."""
    results: dict[str, Sequence[Finding]] = {}

    async def run(name: str, check: Check) -> None:
        results[name] = await _run_check(name, check, context, timeout_s)

    async with trio.open_nursery() as nursery:
        for name, check in checks.items():
            nursery.start_soon(run, name, check)
    return [finding for name in checks for finding in results[name]]


async def _run_check(name: str, check: Check, context: CheckContext, timeout_s: float) -> Sequence[Finding]:
    try:
        with trio.fail_after(timeout_s):
            return await check(context)
    except trio.TooSlowError:
        why = "a hanging disk, driver or network would block a node too"
        error = GossamerError(f"no answer within {timeout_s:g} s", why=why, fix=shell.see_system_log())
    except GossamerError as raised:
        error = raised
    except Exception as raised:
        error = GossamerError(
            f"the check itself failed: {type(raised).__name__}: {raised}",
            why="this is a bug in gossamer, not something you did",
            fix=f"{REPORT_BUG}, and attach the file from: gossamer doctor --bundle report.zip",
        )
    return [failure(name, error)]


def failure(check: str, error: GossamerError) -> Finding:
    return Finding(check=check, level="fail", found=error.what, why=error.why, fix=error.fix)


def in_thread(blocking_check: Callable[[CheckContext], Sequence[Finding]]) -> Check:
    """Wrap a blocking check. If it hangs, its thread is abandoned and does not keep the program from exiting."""

    async def check(context: CheckContext) -> Sequence[Finding]:
        return await trio.to_thread.run_sync(blocking_check, context, abandon_on_cancel=True)  # type: ignore[call-arg]

    return check
