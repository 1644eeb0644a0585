"""The exceptions that all packages share. The CLI prints the three parts of a GossamerError instead of a traceback."""

from collections.abc import Iterator

Fix = str | list[str]
"""What to type or do next: one instruction, or several steps and alternatives."""

REPORT_BUG = "please open an issue on the site that hosts Gossamer's repository"


class GossamerError(Exception):
    """A user-facing error: ``what`` happened, ``why`` it matters, and the ``fixes`` to try."""

    is_routine = False
    """True if it also occurs in a healthy run, so that only a user who asked for something should hear of it."""
    settings: tuple[str, ...] = ()
    """The settings whose values may be to blame. A start that fails with this error does not remember them."""

    def __init__(self, what: str, *, why: str = "", fix: Fix = "", setting: str = "") -> None:
        super().__init__(what)
        if setting:
            self.settings = (setting,)
        self.what = what
        self.why = why
        self.fixes = [fix] if isinstance(fix, str) else list(fix)

    @property
    def fix(self) -> str:
        """The fixes on one line, as the terminal, ``--json`` and the control socket give them."""
        return "    ".join(filter(None, self.fixes))


class UsageError(GossamerError):
    """The options of a command contradict each other, or do not suit the run."""


class IdentityError(GossamerError):
    """The identity key cannot be used: missing, unreadable, malformed, or readable by others."""


class SwarmKeyError(GossamerError):
    """The key of a private swarm cannot be used: unreadable, malformed, or readable by others."""


class InviteError(GossamerError):
    """An invite line cannot be used: mangled, expired, or made by another version."""


class AdvertError(GossamerError):
    """A list of swarms cannot be read, or the requested name matches no swarm or several."""


class AddressError(GossamerError):
    """An address is malformed, cannot be dialled, or cannot be listened on by this machine."""

    settings = ("listen", "metrics_listen")


class PortInUse(GossamerError):
    """The listening port is taken; a second listener would silently steal half the connections."""

    settings = AddressError.settings


class DiskFull(GossamerError):
    """A download, an export or a file of the node does not fit on its disk."""


class MalformedMessage(GossamerError):
    """A peer sent bytes that are not the canonical encoding of an allowed message within its limits."""


class TransportError(GossamerError):
    """A network operation failed. The caller decides whether to retry."""


class PeerUnreachable(TransportError):
    """No address of the peer answered before the dial deadline."""


class SwarmKeyMismatch(PeerUnreachable):
    """One side is in a private swarm, and the other has a different swarm key or none."""


class InviteExpired(SwarmKeyMismatch):
    """By the clock of the member that was dialled, the newcomer's invite is no longer valid."""


class NotAllowed(PeerUnreachable):
    """The peer closed the connection after learning our id, probably because of its allow-list."""


class OtherRun(PeerUnreachable):
    """Every peer that answered belongs to a different run than the requested one."""


class ProtocolUnsupported(TransportError):
    """The peer answered but does not serve the requested protocol."""


class StreamBroken(TransportError):
    """The stream ended early, was reset, or made no progress before its deadline."""


class CallTimeout(TransportError):
    """A request got no complete reply before its deadline."""


class CallRefused(TransportError):
    """The peer received the request and declined it; ``code`` is a short machine-readable reason."""

    def __init__(self, code: str, what: str) -> None:
        super().__init__(what)
        self.code = code


def leaves(error: BaseException) -> Iterator[BaseException]:
    """Yield the leaves of an exception group, or ``error`` itself if it is not a group."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from leaves(inner)
    else:
        yield error
