"""Create a private swarm's key, or store the one from an invite."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gossamer.cli.common import CommandContext

if TYPE_CHECKING:
    from gossamer.node.home.folder import Home
    from gossamer.p2p.identity.invite import Invite
    from gossamer.training.spec.run_spec import RunSpec


def make_private(common: CommandContext, spec: RunSpec | None, run: bytes | None) -> None:
    """Create a swarm key for the run that is about to start, unless it has one."""
    from gossamer.p2p.identity.swarm_key import SwarmKey
    from gossamer.training.spec.run_spec import run_id

    home = common.home
    run = run_id(spec) if spec is not None else run or home.last_run()
    file = home.swarm_key_file(run)
    with home.lock():
        is_new = SwarmKey.load(file) is None
        if is_new:
            SwarmKey.generate().store(file)
    if is_new:
        common.hint(f"private   {file} (new, mode 0600)")
        common.hint("next      invite others while this node runs: gossamer invite")


def store_swarm_key(home: Home, invite: Invite) -> str | None:
    """Store the swarm key from ``invite``, and return a note for the user, if any."""
    from gossamer.p2p.identity.swarm_key import SwarmKey

    file = home.swarm_key_file(invite.run)
    stored = SwarmKey.load(file)
    if invite.swarm_key is None:
        # Never fall back to an open swarm: the invite may have lost its key in transit.
        return (
            None
            if stored is None
            else f"{file} is used because the invite has no key; to join an open swarm, move it away"
        )
    if stored == invite.swarm_key:
        return f"{file} matches the key in the invite"
    invite.swarm_key.store(file)
    return f"{file} ({'new' if stored is None else 'replaced'}, mode 0600), from the invite: both are secret"
