"""Passes the stewardship of a home's runs on to its new key."""

from gossamer.common.errors import GossamerError
from gossamer.gossip.stewards.messages import APPOINTMENTS_MAX, Appoint
from gossamer.gossip.stewards.stewardship import FILE, load_decisions, message_of
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.rules.following import no_decisions
from gossamer.node.runs.past_runs import past_runs
from gossamer.p2p.identity.keys import Signer


async def appoint_successor(home: Home, former: Signer, successor: str, wall_time_s: float) -> list[str]:
    """Appoint ``successor`` in each stored run of which ``former`` is a steward, and return their names.

    The node passes the appointment on when it next starts. Raises GossamerError or OSError.
    """
    names = []
    for run in past_runs(home):
        disk = LocalDisk(home.run_folder(run.id))
        known = await load_decisions(disk, no_decisions(run.spec))
        if former.peer not in known.stewards:
            continue
        known = known.deciding(Appoint(peer=successor), former, wall_time_s)
        if successor not in known.stewards:
            raise GossamerError(
                f"the key was not replaced, because the run {run.spec.name} would lose its steward",
                why=f"it already has {APPOINTMENTS_MAX} appointed stewards, which is the limit",
                fix=f"keep this key, or first delete the run here: gossamer runs remove {run.id.hex()[:16]}",
            )
        await FILE.write(disk, message_of(known))
        names.append(run.spec.name)
    return names
