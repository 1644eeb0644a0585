"""Control-socket handlers shared by training nodes and rendezvous peers."""

import abc
from collections.abc import Callable
from typing import Any

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.context import wall_time_s
from gossamer.node.daemon.control.replies import list_adverts, make_advert, make_invite, show_spec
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
from gossamer.node.peers.contact import LocalPeer
from gossamer.node.status import NodeStatus


class ContactHandlers(abc.ABC):
    """``name`` labels ``peer`` in the status, and ``stop_now`` stops it immediately."""

    def __init__(self, peer: LocalPeer, name: str, stop_now: Callable[[], None]) -> None:
        self._peer = peer
        self._contact = peer.contact
        self._name = name
        self._stop_now = stop_now
        self.handed_over = False
        """True if it was stopped so that another process can take over."""

    def handlers(self) -> dict[str, Handler]:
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
        """Return the current status."""

    async def status(self, _: GetStatus) -> NodeStatus:
        return self.snapshot()

    async def stop(self, request: Stop) -> dict[str, Any]:
        """Begin to stop. The reply is sent before the shutdown completes."""
        if request.now:
            self._stop_now()
        else:
            self._peer.stop()
        return {}

    async def hand_over(self, _: HandOver) -> dict[str, Any]:
        self.handed_over = True
        self._peer.stop()
        return {"settled": True}

    async def invite(self, request: MakeInvite) -> dict[str, Any]:
        if self._peer.is_stopping:
            raise GossamerError(
                "this node is stopping, and admits no one",
                fix=["start it again: gossamer run", "or ask another member for an invite"],
            )
        return make_invite(self._contact, request, wall_time_s)

    async def advert(self, request: MakeAdvert) -> dict[str, Any]:
        return make_advert(self._contact, request, wall_time_s)

    async def adverts(self, _: GetAdverts) -> dict[str, Any]:
        return list_adverts(self._contact)

    async def spec(self, _: GetSpec) -> dict[str, Any]:
        return show_spec(self._contact.spec)
