"""A running node's part in withdrawals: it fetches and serves their fingerprints, and searches its home with them."""

import structlog
import trio
from msgspec import UNSET

from gossamer.common.background import in_thread
from gossamer.common.errors import GossamerError
from gossamer.node.changes.purging import delete_copies
from gossamer.node.home.folder import Home
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.shared_data.withdrawals import (
    fingerprints_ref,
    keep_fingerprints,
    kept_fingerprints,
    remember,
)
from gossamer.training.spec.withdrawals import WithdrawalSpec

RETRY_S_MIN, RETRY_S_MAX, FETCH_S = 1.0, 60.0, 1800.0

log = structlog.get_logger()


async def keep_withdrawals(home: Home, node: Node[Mode]) -> None:
    """Training does not need the fingerprints, so this waits in the background for a member that has them."""
    plans, searched, pause_s = node.mode.plans(), None, RETRY_S_MIN
    while plans:
        while not (plans.is_entered and node.spec.withdrawals not in (UNSET, searched)):
            pause_s = RETRY_S_MIN
            await node.changed.wait()
        spec, entries = node.spec, node.spec.withdrawals or ()
        try:
            with home.translate_errors():
                remember(home.runs_folder, entries)
                if all([await _obtain(home, node, each) for each in entries if each.size_bytes]):
                    await in_thread(delete_copies, home, spec)
                    searched = entries
                    continue
        except (GossamerError, OSError) as error:
            log.info("the home is not yet searched for withdrawn text", why=str(error))
        await trio.sleep(pause_s := min(2 * pause_s, RETRY_S_MAX))


async def _obtain(home: Home, node: Node[Mode], entry: WithdrawalSpec) -> bool:
    ref = fingerprints_ref(entry)
    node.store.pin(ref, "base")
    if (data := kept_fingerprints(home.runs_folder, entry)) is None:
        try:
            holders = sorted(node.contact.swarm.alive())
            data = await node.fetcher.fetch(ref, holders, timeout_s=FETCH_S, limiter=node.download_limiter)
        except GossamerError:
            return False
        keep_fingerprints(home.runs_folder, entry, data)
    if not node.store.holds(ref):
        await node.store.put(data, owner="base", sync=True)
    return True
