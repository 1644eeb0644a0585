"""Runs ``gossamer`` with a blob server that corrupts everything it serves after SIGUSR1, for the joining benchmark."""

import signal
from typing import Any, cast

import gossamer.node.node
from gossamer.cli.main import main
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.netsim.world.attackers import CorruptingStore


class _CorruptServer(BlobServer):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        signal.signal(signal.SIGUSR1, self._corrupt)

    def _corrupt(self, *_: object) -> None:
        self.store = cast(BlobStore, CorruptingStore(self.store))


if __name__ == "__main__":
    gossamer.node.node.BlobServer = _CorruptServer  # type: ignore[misc]
    raise SystemExit(main())
