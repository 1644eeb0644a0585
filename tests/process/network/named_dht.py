"""Publishes a run through a DHT that is known only by a DNS name, and prints what a new home finds there.

It replaces /etc/resolv.conf, so it needs mount and network namespaces of its own. The argument is an empty folder.
"""

import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import dns.message
import dns.rdatatype
import dns.rrset
import trio

from gossamer.gossip.discovery.public.runs import PUBLIC_RUNS
from tests.p2p.libp2p.kad_nodes import KadNode, open_nodes
from tests.process.single_node import SingleNode
from tests.process.swarm import FOR_STRANGERS, WAIT_S_MAX, gossamer

NAME = "bootstrap.test"
PUBLIC_HOST = "45.1.2.3"
"""A node publishes only addresses that look public. This one is on the namespace's loopback interface."""
Zone = dict[tuple[str, str], list[str]]


def zone_of(nodes: list[KadNode]) -> Zone:
    """As with the default names, one name lists the nodes, and each node has a name with its addresses."""
    listed: list[str] = []
    zone = {(f"_dnsaddr.{NAME}.", "TXT"): listed}
    for number, node in enumerate(nodes):
        host, peer = f"node-{number}.{NAME}", node.transport.local.peer
        listed.append(f"dnsaddr=/dnsaddr/{host}/p2p/{peer}")
        address = node.address.replace("/ip4/127.0.0.1/", f"/dns4/{host}/")
        zone[f"_dnsaddr.{host}.", "TXT"] = [
            f"dnsaddr={address}",
            f"dnsaddr=/dns4/{host}/tcp/443/wss/p2p/{peer}",
        ]
        zone[f"{host}.", "A"] = ["127.0.0.1"]
    return zone


async def serve_dns(zone: Zone, task_status=trio.TASK_STATUS_IGNORED) -> None:
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as socket:
        await socket.bind(("127.0.0.1", 53))
        task_status.started()
        while True:
            data, sender = await socket.recvfrom(4096)
            response = dns.message.make_response(dns.message.from_wire(data))
            name, kind = response.question[0].name, dns.rdatatype.to_text(response.question[0].rdtype)
            if records := zone.get((str(name), kind)):
                response.answer.append(dns.rrset.from_text_list(name, 60, "IN", kind, records))
            await socket.sendto(response.to_wire(), sender)


def prepare_namespaces(folder: Path) -> None:
    for kind in ("mnt", "net"):
        assert os.readlink(f"/proc/self/ns/{kind}") != os.readlink(f"/proc/{os.getppid()}/ns/{kind}")
    subprocess.run(["ip", "address", "add", PUBLIC_HOST, "dev", "lo"], check=True)
    (folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    subprocess.run(["mount", "--bind", folder / "resolv.conf", "/etc/resolv.conf"], check=True)


async def main(folder: Path) -> None:
    (folder / "run.toml").write_text(FOR_STRANGERS)
    public = ("--public", "--bootstrap", f"/dnsaddr/{NAME}")
    options = (
        "--run",
        str(folder / "run.toml"),
        "--listen",
        f"/ip4/{PUBLIC_HOST}/tcp/4100",
        "--bootstrap-only",
    )
    async with open_nodes(3) as nodes, trio.open_nursery() as nursery:
        await nursery.start(serve_dns, zone_of(nodes))
        with SingleNode(folder, "founder").running(*options, *public), trio.fail_after(WAIT_S_MAX):
            while not all(node.held[PUBLIC_RUNS] for node in nodes):
                await trio.sleep(0.2)
            listed = await trio.to_thread.run_sync(
                partial(gossamer, "swarms", *public, "--home", folder / "new")
            )
        print(listed.stdout)
        print(listed.stderr, file=sys.stderr)
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    prepare_namespaces(Path(sys.argv[1]))
    trio.run(main, Path(sys.argv[1]))
