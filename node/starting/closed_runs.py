"""Leads a start from a closed run to its successor. It imports torch only to found one."""

import random
from dataclasses import dataclass

import trio

from gossamer.common.errors import Fix
from gossamer.common.imports import large_imports
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.address_book import AddressBook
from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import PastRun, has_model
from gossamer.node.runs.run_options import read_options
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.successors import successor_of
from gossamer.node.starting.resolving import StartRequest
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.run_spec import ClosedRun, run_id


@dataclass(frozen=True, slots=True)
class Succession:
    successor: bytes
    is_new: bool


def succession_of(home: Home, closed: PastRun, request: StartRequest) -> Succession:
    """Find the successor of ``closed``, or found it if no other member would found its own. Raises GossamerError."""
    if successor := successor_of(home, closed):
        return Succession(successor.id, is_new=False)
    if closed.spec.is_custom:
        with large_imports():
            from gossamer.node.model.loop_successor import succeed_loop

        return Succession(run_id(trio.run(succeed_loop, home, closed)), is_new=True)
    run = trio.run(StoredRun.open, home, closed)
    _check_may_succeed(home, run)
    with large_imports():
        from gossamer.node.planning.successor import succeed

    return Succession(run_id(trio.run(succeed, home, run, request.settings)), is_new=True)


def _check_may_succeed(home: Home, run: StoredRun) -> None:
    named = f"--run {run.id.hex()[:16]}"
    continuing = f"gossamer train continue more.toml {named}"
    if run.step >= run.spec.train.steps or run.spec.one_byte:
        raise _closed(
            run,
            "it has finished" if run.is_finished else "it can be continued as a new run",
            [f"export its model: gossamer export {named} --out model", f"or train it further: {continuing}"],
        )
    if trio.run(_other_members, run, Identity.load(home.identity_file).peer):
        joining = "ask the member that continues it for an invite: gossamer join 'INVITE'"
        options = read_options(home, run.id).lasting_in(run.spec).without("public")
        joining = f"{joining} {options.as_flags()}".strip()
        raise _closed(
            run,
            "one of its members must continue it and invite the others, or each would train apart",
            [f"to be that member: {continuing} --remaining", f"or {joining}"]
            if has_model(home, run)
            else joining,
        )


async def _other_members(run: StoredRun, own: PeerId) -> set[str]:
    book = AddressBook(run.disk, local=own, limits=Limits(), rng=random.Random())
    await book.load()
    merged = (each.peer for committed in run.chain.records() for each in committed.record.contributors)
    return {*book.peers(), *merged, *run.history.members} - {own, ""}


def _closed(run: PastRun, why: str, fix: Fix) -> ClosedRun:
    return ClosedRun(
        f"the run {run.spec.name} has the rules of an earlier version, and is closed", why=why, fix=fix
    )
