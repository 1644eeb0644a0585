"""Runs ``gossamer`` with a blob server that corrupts everything it serves, for the joining benchmark."""

from __future__ import annotations

from typing import cast

import gossamer.node.node
from gossamer.cli.main import main
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.netsim.world.attackers import CorruptingStore


class _CorruptServer(BlobServer):
    def serve(self) -> None:
        """Serve through a second server, because the node itself reads from this one's store."""
        store = cast(BlobStore, CorruptingStore(self.store))
        BlobServer(transport=self._transport, store=store, reputation=self.reputation).serve()


if __name__ == "__main__":
    gossamer.node.node.BlobServer = _CorruptServer  # type: ignore[misc]
    raise SystemExit(main())
