"""The key of a private swarm, as commands make one or take it from an invite."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gossamer.cli.common import Common

if TYPE_CHECKING:
    from gossamer.node.home.folder import Home
    from gossamer.p2p.identity.invite import Invite
    from gossamer.training.spec.run_spec import RunSpec


def make_private(common: Common, spec: RunSpec | None, run: bytes | None) -> None:
    """Give the run that is to be gone on with a swarm key, unless it has one."""
    from gossamer.p2p.identity.swarm_key import SwarmKey
    from gossamer.training.spec.run_spec import run_id

    home = common.home
    run = run_id(spec) if spec is not None else run or home.last_run()
    file = home.swarm_key_file(run)
    with home.lock():
        made = SwarmKey.load(file) is None
        if made:
            SwarmKey.generate().store(file)
    if made:
        common.hint(f"private   {file} (new, mode 0600)")
        common.hint("next      let others in, while this node runs: gossamer invite")


def take_swarm_key(home: Home, invite: Invite) -> str | None:
    """Store the key that ``invite`` brings; returns what there is to say about the swarm's key."""
    from gossamer.p2p.identity.swarm_key import SwarmKey

    file = home.swarm_key_file(invite.run)
    held = SwarmKey.load(file)
    if invite.swarm_key is None:
        # Never down to an open swarm because a line on the way here lost its key.
        return (
            None if held is None else f"{file} is used, the invite has none; for an open swarm, move it away"
        )
    if held == invite.swarm_key:
        return f"{file} is the one in the invite"
    invite.swarm_key.store(file)
    return f"{file} ({'new' if held is None else 'in place of another'}, mode 0600), from the invite: both are secret"
