"""Runs ``gossamer`` with a blob server that corrupts everything it serves, for the joining benchmark."""

from __future__ import annotations

from typing import Any, cast

import gossamer.node.node
from gossamer.cli.main import main
from gossamer.gossip.blobs.server import ShardServer
from gossamer.gossip.blobs.store import ShardStore
from gossamer.netsim.world.attackers import RottenStore


class _CorruptServer(ShardServer):
    def __init__(self, *, store: ShardStore, **others: Any) -> None:
        super().__init__(store=cast(ShardStore, RottenStore(store)), **others)


if __name__ == "__main__":
    gossamer.node.node.ShardServer = _CorruptServer  # type: ignore[misc]
    raise SystemExit(main())
