"""What a person may ask of whoever is in touch with a swarm, a node that trains or a rendezvous."""

from __future__ import annotations

import abc
from collections.abc import Callable
from typing import Any

from gossamer.node.contact import Contact
from gossamer.node.daemon.context import wall_time_s
from gossamer.node.daemon.control.replies import make_advert, make_invite, show_spec, tell_adverts
from gossamer.node.daemon.control.socket import (
    GetAdverts,
    GetSpec,
    GetStatus,
    Handler,
    HandOver,
    MakeAdvert,
    MakeInvite,
    Stop,
)
from gossamer.node.status import NodeStatus


class ContactCommands(abc.ABC):
    """The handlers of one ``contact``. ``name`` is what people call it; ``stop_now`` ends it at once."""

    def __init__(self, contact: Contact, name: str, stop_now: Callable[[], None]) -> None:
        self._contact = contact
        self._name = name
        self._stop_now = stop_now
        self.handed_over = False
        """Whether somebody asked for it to be stopped so that another process goes on."""

    def handlers(self) -> dict[str, Handler]:
        """By method name, for ``serve_control``."""
        return {
            "status": self.status,
            "stop": self.stop,
            "hand_over": self.hand_over,
            "invite": self.invite,
            "advert": self.advert,
            "adverts": self.adverts,
            "spec": self.spec,
        }

    @abc.abstractmethod
    def snapshot(self) -> NodeStatus:
        """Everything there is to know about it now."""

    async def status(self, _: GetStatus) -> NodeStatus:
        """The same for who asks."""
        return self.snapshot()

    async def stop(self, request: Stop) -> dict[str, Any]:
        """Begin to stop; the answer comes before the end."""
        if request.now:
            self._stop_now()
        else:
            self._contact.stop()
        return {}

    async def hand_over(self, _: HandOver) -> dict[str, Any]:
        """Stop, for another process to go on."""
        self.handed_over = True
        self._contact.stop()
        return {"settled": True}

    async def invite(self, request: MakeInvite) -> dict[str, Any]:
        """One line that lets others join: the run, and addresses of this peer and of others it can vouch for."""
        return make_invite(self._contact, request, wall_time_s)

    async def advert(self, request: MakeAdvert) -> dict[str, Any]:
        """A signed line for a list of swarms."""
        return make_advert(self._contact, request, wall_time_s)

    async def adverts(self, _: GetAdverts) -> dict[str, Any]:
        """Which swarms it knows of."""
        return tell_adverts(self._contact)

    async def spec(self, _: GetSpec) -> dict[str, Any]:
        """The run spec as TOML, and the hash of its canonical bytes."""
        return show_spec(self._contact.spec)
