"""The DHT nodes that have answered, stored so that a later lookup does not depend on the bootstrap peers.

A silent node is only moved to the end of the list. Dropping it would empty the list whenever this machine is offline.
"""

import logging
from collections import OrderedDict

import trio

from gossamer.common.errors import GossamerError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.discovery.address_book import can_be_dialled, is_libp2p_id
from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.p2p.transport import PeerId, PeerInfo

NODES_MAX = 128

_log = logging.getLogger(__name__)


class KnownNodes:
    """Without a ``disk``, the nodes are remembered only in memory."""

    def __init__(self, disk: Disk | None = None, path: str = "dht_nodes.json") -> None:
        self._disk = disk
        self._file = StoredFile(path, dict[str, list[str]], JSON, sync=False)
        self._nodes: OrderedDict[PeerId, PeerInfo] = OrderedDict()
        self._saved: dict[str, list[str]] | None = None
        self._lock = trio.Lock()

    def best(self, count: int) -> list[PeerInfo]:
        """Return the nodes that are most likely to answer."""
        return list(self._nodes.values())[:count]

    def answered(self, info: PeerInfo) -> None:
        self._nodes[info.peer] = PeerInfo(info.peer, info.addresses[: DEFAULT_LIMITS.addresses_per_peer_max])
        self._nodes.move_to_end(info.peer, last=False)
        if len(self._nodes) > NODES_MAX:
            self._nodes.popitem()

    def failed(self, peer: PeerId) -> None:
        if peer in self._nodes:
            self._nodes.move_to_end(peer)

    def forget(self, peer: PeerId) -> None:
        self._nodes.pop(peer, None)

    async def load(self) -> None:
        """Read the file, unless that was done before. Damage is ignored, because it contains only hints."""
        async with self._lock:
            if self._disk is None or self._saved is not None:
                return
            self._saved = await self._file.load(self._disk) or {}
            chars_max = DEFAULT_LIMITS.address_chars_max
            for peer, addresses in reversed(list(self._saved.items())[:NODES_MAX]):
                usable = tuple(each for each in addresses if can_be_dialled(each, chars_max=chars_max))
                if usable and is_libp2p_id(peer):
                    self.answered(PeerInfo(PeerId(peer), usable))

    async def save(self) -> None:
        """Write the file if more than the order has changed. A failure is logged, and not repeated until then."""
        async with self._lock:
            nodes = {str(peer): list(info.addresses) for peer, info in self._nodes.items()}
            if self._disk is None or nodes == self._saved:
                return
            try:
                await self._file.write(self._disk, nodes)
            except (OSError, GossamerError) as error:
                _log.warning("DHT nodes not saved, so the next start may need the bootstrap peers: %s", error)
            self._saved = nodes
