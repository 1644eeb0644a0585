"""What a node says when it and a peer run versions that do not work together."""

import re

from gossamer.gossip.discovery.messages import PROTOCOL_VERSION, Hello
from gossamer.p2p.transport import PeerId

AGENT_CHARS_MAX = 40
_RELEASE = re.compile(r"gossamer/(\d{1,4})\.(\d{1,4})\.(\d{1,4})", re.ASCII)
_PROTOCOLS = re.compile(r"one side speaks version (\d{1,9}), the other (\d{1,9})", re.ASCII)


def mismatch(theirs: Hello, agent: str) -> str:
    """Return the text of the refusal. Earlier versions parse it, so it must keep its form."""
    later = theirs.agent[:AGENT_CHARS_MAX] if theirs.version > PROTOCOL_VERSION else agent
    return f"one side speaks version {PROTOCOL_VERSION}, the other {theirs.version}; the later is {later}"


def mismatch_advice(peer: PeerId, refusal: str, agent: str) -> str:
    match = _PROTOCOLS.match(refusal)
    if match and max(map(int, match.groups())) > PROTOCOL_VERSION:
        return f"{peer} runs a later version, so this node must be updated: {update_command(refusal, agent)}"
    return f"{peer} runs an earlier version, and must be updated; there: gossamer update"


def update_command(peers_text: str, agent: str) -> str:
    """Return the command for the release that a peer has named. It cannot suggest anything but a later number."""
    theirs = _release(peers_text)
    return (
        f"gossamer update --to {'.'.join(map(str, theirs))}"
        if theirs > _release(agent)
        else "gossamer update"
    )


def _release(text: str) -> tuple[int, ...]:
    return tuple(map(int, match.groups())) if (match := _RELEASE.search(text)) else ()
