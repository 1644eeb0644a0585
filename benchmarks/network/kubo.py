"""kubo, the Go implementation of IPFS, as a stand-in for libp2p's public network on a small internet.

The nodes serve the DHT and relay with kubo's default limits: two minutes and 128 KiB per circuit. They know only each
other. conda-forge has the program, ``ipfs``, in its package ``kubo``.
"""

import contextlib
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.internet import Host, Unavailable

PORT = 4001
START_POLLS, POLL_S = 600, 0.1


class Kubo:
    """One node with its repository in ``folder``. ``key`` is the type of its identity: ed25519 or rsa."""

    def __init__(self, program: str, host: Host, folder: Path, key: str) -> None:
        self._command = host.command(program)
        self._folder = folder
        self._environment = os.environ | {
            "IPFS_PATH": str(folder),
            "IPFS_TELEMETRY": "off",
            "GOMAXPROCS": "1",
        }
        self._listen = f"/ip4/{host.address}/tcp/{PORT}"
        self._process: subprocess.Popen[bytes] | None = None
        # These profiles turn off everything that would contact other services: bootstrap nodes, mDNS, AutoTLS.
        init = ["init", "--empty-repo", "--algorithm", key, "--profile", "test,autoconf-off"]
        subprocess.run([*self._command, *init], env=self._environment, check=True, capture_output=True)
        self.peer: str = json.loads((folder / "config").read_text())["Identity"]["PeerID"]
        self.address = f"{self._listen}/p2p/{self.peer}"

    def start(self, others: Sequence[Kubo]) -> None:
        """Start the daemon, bootstrapping from ``others``, and wait until it is ready."""
        file = self._folder / "config"
        config = json.loads(file.read_text())
        config["Addresses"]["Swarm"] = [self._listen]
        config["Bootstrap"] = [other.address for other in others]
        config["Routing"] |= {"Type": "dhtserver", "LoopbackAddressesOnLanDHT": False}
        # kubo relays only once AutoNAT has found it reachable, which takes more peers than there are here.
        config["Internal"]["Libp2pForceReachability"] = "public"
        file.write_text(json.dumps(config))
        log_file = self._folder / "daemon.log"
        with log_file.open("wb") as log:
            self._process = subprocess.Popen(
                [*self._command, "daemon"],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        for _ in range(START_POLLS):
            if "Daemon is ready" in log_file.read_text():
                return
            time.sleep(POLL_S)
        raise Unavailable(f"kubo did not start: {log_file.read_text()[-500:]}")

    def kill(self) -> None:
        """End the daemon at once."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()


@contextlib.contextmanager
def kubo_network(program: str, hosts: Sequence[Host], folder: Path) -> Iterator[list[Kubo]]:
    """One running node on each of ``hosts``. Every second one has an RSA key, as older nodes do."""
    if shutil.which(program) is None:
        raise Unavailable(f"{program} is not installed: install kubo, or name its program with --ipfs")
    nodes = [
        Kubo(program, host, folder / f"kubo{number}", "ed25519" if number % 2 else "rsa")
        for number, host in enumerate(hosts)
    ]
    with contextlib.ExitStack() as cleanup:
        for number, node in enumerate(nodes):
            cleanup.callback(node.kill)
            node.start(nodes[:number])
        yield nodes
