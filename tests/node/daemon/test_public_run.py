"""Listing a run in the public DHT: publishing, republishing and name clashes."""

import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.dht.known_nodes import KnownNodes
from gossamer.gossip.discovery.public.bootstrap import resolve_bootstrap_peers
from gossamer.gossip.discovery.public.dht_client import PublicDhtClient
from gossamer.gossip.discovery.public.runs import PUBLIC_RUNS, key_of_run
from gossamer.node.daemon import public_run
from gossamer.node.daemon.public_run import PublicRun
from gossamer.node.home.disk import LocalDisk
from gossamer.node.peers.contact import Contact
from gossamer.node.peers.rendezvous import Rendezvous
from gossamer.node.runtime import ContactOptions
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.protocols.binary_addresses import pack_address
from gossamer.p2p.libp2p.transport import open_libp2p, open_public_transport
from gossamer.training.spec.run_spec import parse_run_spec
from tests.conftest import LogEntries
from tests.p2p.libp2p.kad_nodes import KadNode, open_nodes
from tests.p2p.libp2p.public_relays import eventually

MOVED = "/ip4/127.0.0.9/tcp/9"
"""An address at which nothing listens."""


@contextlib.asynccontextmanager
async def public_node(folder: Path, bootstrap: str, seed: int) -> AsyncIterator[Rendezvous]:
    """Run a rendezvous for its own run. All of these runs have the same name."""
    identity = Identity.generate()
    async with (
        open_libp2p(identity, listen=["/ip4/127.0.0.1/tcp/0"]) as transport,
        open_service_nursery() as tasks,
    ):
        rendezvous = Rendezvous(
            Contact(
                transport=transport,
                disk=LocalDisk(folder / str(seed)),
                signer=identity,
                rng=random.Random(seed),
                options=ContactOptions(agent="test", limits=Limits(), advertise="open to all"),
                spec=parse_run_spec(f'name = "same"\nseed = {seed}'),
                wall_time_s=lambda: 1e9,
            )
        )
        tasks.start_soon(rendezvous.run)
        keeper = PublicRun(
            rendezvous.contact,
            transport=transport,
            public_bootstrap=[bootstrap],
            known=KnownNodes(),
            rng=random.Random(seed),
        )
        tasks.start_soon(keeper.run)
        yield rendezvous


async def until_published(node: KadNode, key: bytes, address: str = "/ip4/127.0.0.1") -> None:
    with trio.fail_after(60):
        while not any(pack_address(address) in each.addrs[0] for each in node.held[key].values()):
            await trio.sleep(0.02)


async def until_logged(log_entries: LogEntries, words: str) -> dict[str, object]:
    with trio.fail_after(60):
        while True:
            for each in log_entries:
                if words in each["event"]:
                    return dict(each)
            await trio.sleep(0.02)


async def test_run_is_republished_after_a_move_and_name_clashes_are_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, log_entries: LogEntries
) -> None:
    monkeypatch.setattr(public_run, "POLL_S", 0.05)
    monkeypatch.setattr(public_run, "REPUBLISH_S_MIN", 0.1)
    async with open_nodes(2) as nodes, public_node(tmp_path, nodes[0].address, 1) as first:
        await until_published(nodes[1], key_of_run(first.contact.run_id))
        await until_published(nodes[1], PUBLIC_RUNS)
        assert set(nodes[1].held[PUBLIC_RUNS]) == {first.contact.local}
        first.contact.transport.announce([MOVED])
        await until_published(nodes[1], key_of_run(first.contact.run_id), MOVED)
        async with public_node(tmp_path, nodes[0].address, 2) as second:
            warning = await until_logged(log_entries, "same name")
            assert {warning["this"], warning["other"]} == {
                first.contact.run_id.hex(),
                second.contact.run_id.hex(),
            }


async def test_unreachable_dht_is_logged_and_the_node_keeps_running(
    tmp_path: Path, log_entries: LogEntries
) -> None:
    unreachable = f"/ip4/127.0.0.1/tcp/9/p2p/{Identity.generate().peer}"
    async with public_node(tmp_path, unreachable, 3) as node:
        await until_logged(log_entries, "no node of the public DHT")
        assert node.contact.problems() == []


async def test_lan_addresses_are_not_published(tmp_path: Path, log_entries: LogEntries) -> None:
    async with open_nodes(1) as (node,):
        # A DNS name makes the node look like an internet host, though it resolves to loopback.
        bootstrap = node.address.replace("/ip4/127.0.0.1/", "/dns4/localhost/")
        async with public_node(tmp_path, bootstrap, 4):
            await until_logged(log_entries, "once this node has a public address")
        assert not any(node.held.values())


async def test_records_are_republished_and_identify_never_names_their_addresses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert public_run.REPUBLISH_S_MAX + public_run.SESSION_S < 25 * 60
    monkeypatch.setattr(public_run, "POLL_S", 0.02)
    monkeypatch.setattr(public_run, "REPUBLISH_S_MAX", 0.05)
    async with open_nodes(1) as (node,), public_node(tmp_path, node.address, 5) as member:
        for _ in range(3):
            await until_published(node, key_of_run(member.contact.run_id))
            node.held.clear()
    assert set(node.identified) == {()}


async def test_a_lone_member_notices_a_new_record_between_its_publications(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, log_entries: LogEntries
) -> None:
    monkeypatch.setattr(public_run, "WATCH_S", 0.05)
    monkeypatch.setattr(public_run, "REPUBLISH_S_MIN", public_run.REPUBLISH_S_MAX)
    other = Identity.generate()
    async with open_nodes(1) as (node,), public_node(tmp_path, node.address, 6) as member:
        await until_logged(log_entries, "run listed")
        async with open_public_transport(other) as transport:
            holders = await resolve_bootstrap_peers([node.address])
            await PublicDhtClient(print).provide(
                transport, key_of_run(member.contact.run_id), holders, [MOVED]
            )
            await eventually(lambda: member.contact.book.get(other.peer))
