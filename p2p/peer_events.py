"""The set of connected peers and subscriptions to its changes. Both transports use it, so their events match."""

import trio

from gossamer.p2p.transport import PeerDown, PeerEvent, PeerId, PeerUp


class PeerEvents:
    """The connected peers and their event subscribers. A full subscriber channel drops its oldest event."""

    def __init__(self, events_max: int) -> None:
        self._events_max = events_max
        self.connected: frozenset[PeerId] = frozenset()
        self._subscribers: list[
            tuple[trio.MemorySendChannel[PeerEvent], trio.MemoryReceiveChannel[PeerEvent]]
        ] = []

    def subscribe(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        """Return a channel of future events. Closing it ends the subscription."""
        send, receive = trio.open_memory_channel[PeerEvent](self._events_max)
        self._subscribers.append((send, receive.clone()))
        return receive

    def up(self, peer: PeerId, *, outbound: bool) -> None:
        """Record a new connection. Publishes PeerUp unless ``peer`` was already connected."""
        if peer not in self.connected:
            self.connected |= {peer}
            self._publish(PeerUp(peer, outbound))

    def down(self, peer: PeerId, reason: str, *, broken: bool) -> None:
        """Record that the last connection to ``peer`` has ended."""
        if peer in self.connected:
            self.connected -= {peer}
            self._publish(PeerDown(peer, reason, broken))

    def close(self) -> None:
        for send, overflow in self._subscribers:
            send.close()
            overflow.close()
        self._subscribers.clear()

    def _publish(self, event: PeerEvent) -> None:
        live = []
        for send, overflow in self._subscribers:
            # One open receiver is our own clone, kept to drop the oldest event from a full channel.
            if send.statistics().open_receive_channels == 1:
                send.close()
                overflow.close()
                continue
            try:
                send.send_nowait(event)
            except trio.WouldBlock:
                overflow.receive_nowait()
                send.send_nowait(event)
            live.append((send, overflow))
        self._subscribers = live
