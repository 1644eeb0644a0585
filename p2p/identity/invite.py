"""Invites: one line of text with everything that a new member needs to join a run (see docs/PROTOCOL.md).

Parsing tolerates wrapping and quoting by mail and chat programs. An invite contains no whitespace, quotes or
brackets, so these are skipped, and the checksum identifies the correct reading and catches typos. Invites are
not signed, because the recipient has no key to verify a signature with yet.
"""

import base64
import datetime
import html
import quopri
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from urllib.parse import quote, unquote

from gossamer.common.errors import InviteError
from gossamer.p2p.identity.swarm_key import UNIX_S_MAX, SwarmKey, Ticket

SCHEME = "gossamer:join/"
VERSION = "1"
RUN_ID_BYTES = 32
PEERS_MAX = 8
INVITE_CHARS_MAX = 1024

TEXT_CHARS_MAX = 1 << 16
"""Maximum length of the text, such as an email, that is searched for an invite."""

_WHY = "a run can only be joined with a complete, unmodified invite"
_FIX = [
    f"copy it again, from {SCHEME} to the 8 characters after check=",
    "or ask for a new one; there: gossamer invite",
]
_INVALID_CHARS = re.compile(r"[^A-Za-z0-9:/.~_%?&=-]+")
_BEGINNING = re.compile(re.escape(SCHEME), re.IGNORECASE)
_CHECKED = re.compile(
    rf"(?i:{re.escape(SCHEME)})(?P<rest>.{{0,{INVITE_CHARS_MAX}}}?)&check=(?P<check>[0-9a-f]{{8}})"
)
_QUOTED_BY = re.compile(r"^.{0,60}[>|][^\S\n]*(?=\S)", re.MULTILINE)
"""Matches a quoting prefix such as ``Ada> `` or ``[12:03] <ada> ``."""
_DASHES = str.maketrans({"\u2010": "-", "\u2011": "-", "\u2013": "--", "\u2014": "--"})
"""Undoes the substitution of typographic dashes by word processors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Invite:
    run: bytes
    addresses: tuple[str, ...]
    """Between 1 and PEERS_MAX bootstrap multiaddrs, each ending in ``/p2p/<peer id>``, best first."""
    swarm_key: SwarmKey | None = None
    """The permanent key of a private swarm, which only invites of versions before 0.7.0 contain."""
    ticket: Ticket | None = None
    """The right to enter a private swarm. It expires with the invite."""
    expires_unix_s: int | None = None

    def __post_init__(self) -> None:
        if len(self.run) != RUN_ID_BYTES:
            raise ValueError(f"a run id has {RUN_ID_BYTES} bytes, not {len(self.run)}")
        if not 1 <= len(self.addresses) <= PEERS_MAX:
            raise ValueError(f"an invite names 1 to {PEERS_MAX} peers, not {len(self.addresses)}")
        for address in self.addresses:
            if not re.fullmatch(r"/\S+/p2p/[1-9A-HJ-NP-Za-km-z]{40,64}", address):
                raise ValueError(
                    f"{address!r} is not a full address like /ip4/192.0.2.7/tcp/4100/p2p/12D3..."
                )
        if self.expires_unix_s is not None and not 0 <= self.expires_unix_s <= UNIX_S_MAX:
            raise ValueError("its expiry time is out of range")
        if self.ticket is not None and (self.swarm_key or self.ticket.expires_unix_s != self.expires_unix_s):
            raise ValueError("its ticket does not match its other fields")
        if len(self._line(1)) > INVITE_CHARS_MAX:
            raise ValueError(f"{self.addresses[0]!r} is too long for an invite")

    @property
    def credential(self) -> SwarmKey | Ticket | None:
        """What a newcomer proves in the handshake; None for an open swarm."""
        return self.ticket or self.swarm_key

    def format(self) -> str:
        """Return the invite as a line of at most INVITE_CHARS_MAX characters, dropping the last peers if necessary."""
        lines = (self._line(peers) for peers in range(len(self.addresses), 0, -1))
        return next(line for line in lines if len(line) <= INVITE_CHARS_MAX)

    def _line(self, peers: int) -> str:
        fields = [f"peer={quote(address, safe='/:.-_~')}" for address in self.addresses[:peers]]
        if self.swarm_key is not None:
            fields.append(f"secret={self.swarm_key.text}")
        if self.ticket is not None:
            fields.append(f"ticket={self.ticket.text}")
        if self.expires_unix_s is not None:
            fields.append(f"expires={self.expires_unix_s}")
        run = base64.b32encode(self.run).decode().rstrip("=").lower()
        body = f"{SCHEME}{VERSION}/{run}?{'&'.join(fields)}"
        return f"{body}&check={_checksum(body)}"

    @classmethod
    def parse(cls, text: str, now_unix_s: float) -> Invite:
        """Parse an invite that may be wrapped, quoted or surrounded by other text. Raises InviteError.

        ``now_unix_s`` does not apply to a ticket, whose time the members check.
        """
        line = find_invite(text)
        if line is None:
            raise _diagnose(text)
        if (version_error := _version_error(line)) is not None:
            raise version_error
        checked = _CHECKED.fullmatch(line)
        assert checked is not None
        try:
            invite = cls._from_body(SCHEME + checked["rest"])
        except ValueError as error:
            raise _error(f"the invite is not valid: {error}") from error
        if not invite.ticket and invite.expires_unix_s is not None and now_unix_s >= invite.expires_unix_s:
            raise InviteError(
                f"the invite expired on {utc_text(invite.expires_unix_s)}; the time is now {utc_text(int(now_unix_s))}",
                why="it was created with an expiry time",
                fix=[
                    "ask for a new one; there: gossamer invite",
                    "or, if the time is wrong, set this machine's clock",
                ],
            )
        return invite

    @classmethod
    def _from_body(cls, body: str) -> Invite:
        run, _, query = body.removeprefix(f"{SCHEME}{VERSION}/").partition("?")
        fields: dict[str, list[str]] = {}
        for field in query.split("&"):
            name, _, value = field.partition("=")
            fields.setdefault(name, []).append(unquote(value))
        if not fields.keys() <= {"peer", "secret", "ticket", "expires"}:
            raise ValueError("it has a field that this version does not know")
        (secret,) = fields.get("secret", [None])
        (ticket,) = fields.get("ticket", [None])
        (expires,) = map(int, fields["expires"]) if "expires" in fields else [None]
        invite = cls(
            run=base64.b32decode(run.upper() + "=" * (-len(run) % 8)),
            addresses=tuple(fields.get("peer", ())),
            swarm_key=None if secret is None else SwarmKey.from_text(secret),
            ticket=None if ticket is None else Ticket.from_text(ticket, expires),
            expires_unix_s=expires,
        )
        if not invite.format().startswith(body + "&"):
            raise ValueError("it is not in the form that this version writes")
        return invite


def find_invite(text: str) -> str | None:
    """Return the first invite in ``text`` that has a valid checksum, as one line, or None."""
    for candidate in _candidates(text[:TEXT_CHARS_MAX]):
        for beginning in _BEGINNING.finditer(candidate):
            checked = _CHECKED.match(candidate, beginning.start())
            if checked is not None and checked["check"] == _checksum(SCHEME + checked["rest"]):
                return f"{SCHEME}{checked['rest']}&check={checked['check']}"
    return None


def _candidates(text: str) -> Iterator[str]:
    """Yield each way to undo wrapping, quoting and encoding of ``text``, with invalid characters removed."""
    texts = [text.translate(_DASHES)]
    for undo in (html.unescape, _from_quoted_printable, _without_quote_prefixes, _without_hyphens):
        texts += [undo(variant) for variant in texts]
    return (_INVALID_CHARS.sub("", variant) for variant in dict.fromkeys(texts))


def _from_quoted_printable(text: str) -> str:
    """Decode raw email source, which has ``=3D`` for an equals sign and ``=`` before a soft line break."""
    return quopri.decodestring(text.encode()).decode(errors="replace") if "=3D" in text else text


def _without_quote_prefixes(text: str) -> str:
    return _QUOTED_BY.sub("", text)


def _without_hyphens(text: str) -> str:
    return re.sub(r"-[^\S\n]*\n", "", text)


def _diagnose(text: str) -> InviteError:
    """Return the error that explains why ``text`` contains no valid invite."""
    line = _INVALID_CHARS.sub("", text[:TEXT_CHARS_MAX])
    beginning = _BEGINNING.search(line)
    if beginning is None:
        return InviteError(
            f"this is not an invite: there is no {SCHEME} in it",
            why=_WHY,
            fix="ask a member for an invite; there: gossamer invite",
        )
    line = SCHEME + line[beginning.end() :]
    if (version_error := _version_error(line)) is not None:
        return version_error
    if _CHECKED.match(line) is None:
        return _error("the invite is cut off: its checksum at the end is missing")
    return _error("the invite was mistyped or changed in transit: its checksum does not match")


def _version_error(line: str) -> InviteError | None:
    version = line.removeprefix(SCHEME).partition("/")[0]
    if version == VERSION or not version.isdigit():
        return None
    return InviteError(
        f"the invite is for protocol version {version[:9]}, this program speaks version {VERSION}",
        why="nodes of different versions do not understand each other",
        fix=[
            "ask which version made it; there: gossamer version",
            "and install that: gossamer update --to VERSION",
        ],
    )


def utc_text(unix_s: int) -> str:
    """Format a Unix time like ``2026-12-06 17:00 UTC``."""
    return f"{datetime.datetime.fromtimestamp(unix_s, datetime.UTC):%Y-%m-%d %H:%M} UTC"


def _checksum(body: str) -> str:
    return f"{zlib.crc32(body.encode()):08x}"


def _error(what: str) -> InviteError:
    return InviteError(what, why=_WHY, fix=_FIX)
