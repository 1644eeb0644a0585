"""Runs ``gossamer`` with a blob server that corrupts everything it serves, for the joining benchmark."""

from __future__ import annotations

from typing import Any, cast

import gossamer.node.node
from gossamer.cli.main import main
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.netsim.world.attackers import CorruptingStore


class _CorruptServer(BlobServer):
    def __init__(self, *, store: BlobStore, **others: Any) -> None:
        super().__init__(store=cast(BlobStore, CorruptingStore(store)), **others)


if __name__ == "__main__":
    gossamer.node.node.BlobServer = _CorruptServer  # type: ignore[misc]
    raise SystemExit(main())
