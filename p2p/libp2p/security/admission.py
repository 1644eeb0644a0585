"""Admits a newcomer to a private swarm: it proves a ticket in the handshake, and a member sends it the swarm key.

The member alone decides, by its own clock, whether the ticket is still valid.
"""

from collections.abc import Callable

import trio

from gossamer.common.errors import InviteExpired, MalformedMessage, NotAllowed, StreamBroken, SwarmKeyMismatch
from gossamer.p2p.identity.invite import utc_text
from gossamer.p2p.identity.swarm_key import EXPIRY_BYTES, KEY_BYTES, UNIX_S_MAX, SwarmKey, Ticket
from gossamer.p2p.streams.frames import receive_exactly, send_bytes

ADMITTED, EXPIRED, STOPPING = b"\x01", b"\x00", b"\x02"


class Admission:
    """What a node of a private swarm holds: the swarm key, or a ticket until a member has sent the key.

    ``on_admitted`` receives that key before it is used. Without ``wall_time_s``, this node admits no newcomers.
    """

    def __init__(
        self,
        credential: SwarmKey | Ticket,
        wall_time_s: Callable[[], float] | None = None,
        on_admitted: Callable[[SwarmKey], None] = lambda key: None,
        is_stopping: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_stopping = is_stopping
        self.credential = credential
        self._wall_time_s = wall_time_s
        self._on_admitted = on_admitted

    @property
    def key(self) -> SwarmKey:
        """Raises SwarmKeyMismatch while this node has only a ticket."""
        if isinstance(self.credential, Ticket):
            raise SwarmKeyMismatch("this node has not been admitted itself")
        return self.credential

    async def decide(self, secure: trio.abc.Stream, ticket: Ticket) -> None:
        """Send the key to a dialler that has proved ``ticket``. Raises SwarmKeyMismatch if it is not admitted."""
        if self._wall_time_s is None:
            raise SwarmKeyMismatch("this node admits no newcomers")
        if self._is_stopping():
            await send_bytes(secure, STOPPING)
            raise StreamBroken("this node is stopping, and admits no newcomers")
        now_unix_s = int(self._wall_time_s())
        if ticket.expires_unix_s is not None and now_unix_s >= ticket.expires_unix_s:
            await send_bytes(secure, EXPIRED + now_unix_s.to_bytes(EXPIRY_BYTES, "big"))
            raise InviteExpired(f"its invite expired on {utc_text(ticket.expires_unix_s)}")
        await send_bytes(secure, ADMITTED + self.key.secret)

    async def enter(self, secure: trio.abc.Stream, ticket: Ticket) -> None:
        """Receive the decision on ``ticket``. Raises InviteExpired, NotAllowed, StreamBroken or MalformedMessage."""
        try:
            decision = await receive_exactly(secure, len(ADMITTED))
        except StreamBroken as error:
            raise NotAllowed(
                "it disconnected after learning this node's id; if it has an allow-list, this node is not on it"
            ) from error
        if decision == EXPIRED and ticket.expires_unix_s is not None:
            now_unix_s = int.from_bytes(await receive_exactly(secure, EXPIRY_BYTES), "big")
            raise InviteExpired(
                f"the invite expired on {utc_text(ticket.expires_unix_s)},"
                f" and the member's clock shows {utc_text(min(now_unix_s, UNIX_S_MAX))}"
            )
        if decision == STOPPING:
            raise StreamBroken("it is stopping, and admits no newcomers")
        if decision != ADMITTED:
            raise MalformedMessage("it sent an invalid answer to the invite")
        key = SwarmKey(await receive_exactly(secure, KEY_BYTES))
        if key.ticket(ticket.expires_unix_s) != ticket:
            raise MalformedMessage("it sent a swarm key from which the invite was not made")
        if isinstance(self.credential, Ticket):  # Several members may answer at once.
            self._on_admitted(key)
            self.credential = key
