"""Decides whether a run is private, and with which key or ticket its node starts."""

from pathlib import Path
from typing import Literal

from gossamer.common.errors import SwarmKeyError
from gossamer.node.daemon.access import open_swarm
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.identity.swarm_key import SwarmKey

KeyOutcome = Literal["ticket", "new", "replaced", "same", "kept"]
"""What becomes of the stored key. For a ``ticket``, a member sends one. It is ``kept`` if the invite is open."""


def settle_access(start: NodeStart, private: bool | None) -> bool:
    """Make a new run private, unless its founder has chosen otherwise. Return whether a key was created.

    A stored run keeps what it has, because its other members could not connect otherwise. Raises GossamerError.
    """
    home, run = start.home, start.run_id
    if private is False:
        with home.translate_errors():
            open_swarm(home.swarm_key_file(run))
        return False
    is_new = start.spec is not None and not (home.run_folder(run) / SPEC_FILE).exists()
    return bool(private or (is_new and not start.config.public)) and make_private(home, run)


def make_private(home: Home, run: bytes) -> bool:
    """Create a swarm key unless the run has one. Return whether it is new."""
    file = home.swarm_key_file(run)
    with home.lock():
        if SwarmKey.load(file) is not None:
            return False
        SwarmKey.generate().store(file)
    return True


def copy_key(source: Path, home: Home, run: bytes) -> None:
    """Give ``run`` the key in the file ``source``. Raises SwarmKeyError."""
    if (key := SwarmKey.load(source)) is None:
        raise SwarmKeyError(f"{source} is missing")
    with home.lock():
        key.store(home.swarm_key_file(run))


def accept_invite(home: Home, invite: Invite) -> KeyOutcome | None:
    """Compare ``invite`` with the stored key, and store a key that it contains. Return None for an open swarm."""
    file = home.swarm_key_file(invite.run)
    with home.lock():
        stored = SwarmKey.load(file)
        if invite.credential is None:
            # Never fall back to an open swarm: anyone can write an invite.
            return None if stored is None else "kept"
        if stored is not None and invite.credential in (stored, stored.ticket(invite.expires_unix_s)):
            return "same"
        if invite.swarm_key is None:
            return "ticket"
        invite.swarm_key.store(file)
    return "new" if stored is None else "replaced"
