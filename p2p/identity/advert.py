"""Adverts: a member's signed, public announcement of a run, as one line of JSON that anyone may host in a list.

The signature proves that ``peer`` wrote the advert and that it is unmodified, not that its content is true.
"""

import base64
import contextlib
import re
from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from gossamer.common.cbor import WireMessage, encode
from gossamer.common.errors import AdvertError
from gossamer.common.user_text import decode_lines, normalize_typography
from gossamer.p2p.identity.keys import Identity, Signer
from gossamer.p2p.identity.swarm_key import UNIX_S_MAX
from gossamer.p2p.transport import PeerId

PURPOSE = "advert"
LIST_BYTES_MAX = 1 << 20
ADVERTS_MAX = 1000
ADDRESSES_MAX = 8
ABOUT_CHARS_MAX = 200
_VERIFIER = Identity.generate()

CHOICES_MAX = 3
"""Maximum number of join commands to suggest when several runs have the same name."""

ID_DIGITS = 16
"""The digits of a run id that commands print."""

RunName = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9._-]{0,47}\Z")]
RunId = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
FullAddress = Annotated[str, Meta(pattern=r"^/\S{1,255}/p2p/[1-9A-HJ-NP-Za-km-z]{40,64}\Z")]
"""A multiaddr of up to the length that peers exchange, followed by ``/p2p/`` and the peer id."""


class AdvertClaim(WireMessage, frozen=True, tag="Claim"):
    name: RunName
    about: Annotated[str, Meta(max_length=ABOUT_CHARS_MAX)]
    run: RunId
    parameters: Annotated[int, Meta(ge=0, le=2**53)]
    addresses: Annotated[list[FullAddress], Meta(min_length=1, max_length=ADDRESSES_MAX)]
    expires_unix_s: Annotated[int, Meta(ge=0, le=UNIX_S_MAX)]


class Advert(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    claim: AdvertClaim
    peer: Annotated[str, Meta(min_length=40, max_length=64)]
    signature: Annotated[str, Meta(min_length=88, max_length=88)]

    def line(self) -> str:
        return msgspec.json.encode(self).decode()


class UnusableLine(msgspec.Struct, frozen=True):
    line: int
    why: str


class AdvertRefused(ValueError):
    """An advert is invalid. ``reason`` is "malformed", "signature" or "expired"; expiry is not the sender's fault."""

    def __init__(self, reason: str, text: str) -> None:
        super().__init__(text)
        self.reason = reason


def sign_advert(signer: Signer, claim: AdvertClaim) -> Advert:
    signature = base64.b64encode(signer.sign(PURPOSE, encode(claim))).decode()
    return Advert(claim, signer.peer, signature)


def read_list(data: bytes, now_unix_s: float, *, origin: str) -> tuple[list[Advert], list[UnusableLine]]:
    """Parse a list into its valid adverts and its unusable lines. Raises AdvertError if the list is too long."""
    lines = _entries(data)
    if len(data) > LIST_BYTES_MAX or len(lines) > ADVERTS_MAX:
        raise AdvertError(
            f"the list of swarms at {origin} is too long",
            why=f"at most {ADVERTS_MAX} lines and {LIST_BYTES_MAX >> 20} MiB are read",
            fix="name another list: gossamer swarms --from FILE",
        )
    adverts: list[Advert] = []
    unusable: list[UnusableLine] = []
    for number, line in enumerate(lines, start=1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        try:
            adverts.append(_read_line(line, now_unix_s))
        except AdvertRefused as error:
            unusable.append(UnusableLine(number, str(error)))
    return adverts, unusable


def _entries(data: bytes) -> list[str]:
    """Split a list into lines, or into its elements if it was saved as one JSON array."""
    lines = decode_lines(data)
    if lines[0].startswith("["):
        with contextlib.suppress(msgspec.MsgspecError, UnicodeError):
            elements = msgspec.json.decode("\n".join(lines), type=list[msgspec.Raw])
            return [bytes(element).decode() for element in elements]
    return lines


def _read_line(line: str, now_unix_s: float) -> Advert:
    """Parse an advert, undoing changes made by mail clients and word processors. Raises AdvertRefused."""
    try:
        return read_advert(line.encode(), now_unix_s)
    except AdvertRefused as refused:
        if "\N{REPLACEMENT CHARACTER}" in line:
            raise AdvertRefused("malformed", "it is not UTF-8 text: save the list as UTF-8") from refused
        plain = normalize_typography(line)
        inner = plain[plain.find("{") : plain.rfind("}") + 1]
        if refused.reason != "malformed" or inner == line:
            raise
        try:
            return read_advert(inner.encode(), now_unix_s)
        except AdvertRefused as other:
            if other.reason == "signature":
                raise AdvertRefused(
                    "signature", "its quotes or dashes were changed after it was signed"
                ) from other
            raise (refused if other.reason == "malformed" else other) from other


def read_advert(line: bytes, now_unix_s: float, verifier: Signer = _VERIFIER) -> Advert:
    """Parse and verify the advert in ``line``. Raises AdvertRefused if it is invalid or has expired."""
    try:
        advert = msgspec.json.decode(line, type=Advert)
        signature = base64.b64decode(advert.signature, validate=True)
    except (msgspec.MsgspecError, ValueError) as error:
        raise AdvertRefused("malformed", str(error)) from error
    if now_unix_s >= advert.claim.expires_unix_s:
        raise AdvertRefused("expired", "it has expired")
    if not verifier.verify(PeerId(advert.peer), PURPOSE, encode(advert.claim), signature):
        raise AdvertRefused("signature", "its signature is not that of the peer it names")
    return advert


def abbreviates(text: str, run: str) -> bool:
    """Return whether ``text`` is at least 8 digits from the beginning of the run id ``run``."""
    return bool(re.fullmatch("[0-9a-fA-F]{8,64}", text)) and run.startswith(text.lower())


def adverts_named(
    adverts: Sequence[Advert], name: str, list_command: str = "gossamer swarms"
) -> list[Advert]:
    """Return the adverts of the run with this name or abbreviated id. Raises AdvertError unless it is unique."""
    named = [advert for advert in adverts if abbreviates(name, advert.claim.run)]
    # Anyone can name a swarm after the printed id of another, so that id takes precedence.
    if not named or len(name) < ID_DIGITS:
        named += [advert for advert in adverts if advert.claim.name == name and advert not in named]
    runs = sorted({advert.claim.run for advert in named})
    if not runs:
        raise AdvertError(
            f"no swarm called {name} is on the lists",
            why="names are looked up in your lists and among the adverts that the running node has received",
            fix=[f"list the known swarms: {list_command}", "or join by an invite or a run id"],
        )
    if len(runs) > 1:
        first, *others = (
            f"gossamer join {run} --bootstrap {_address_of(named, run)}" for run in runs[:CHOICES_MAX]
        )
        raise AdvertError(
            f"{len(runs)} swarms are called {name}",
            why="run names are not unique; only run ids are",
            fix=[
                f"join one by its id: {first}",
                *(f"or {other}" for other in others),
                f"or see what each is for: {list_command} --json",
            ],
        )
    return named


def _address_of(adverts: Sequence[Advert], run: str) -> str:
    return next(advert.claim.addresses[0] for advert in adverts if advert.claim.run == run)
