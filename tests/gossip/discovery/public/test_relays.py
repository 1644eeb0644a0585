"""Finding public relays, keeping slots there, and reporting peers that are stuck behind one."""

import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.own_addresses import OwnAddresses
from gossamer.gossip.discovery.public import relays as public_relays
from gossamer.gossip.discovery.public.relay_watch import STUCK_AFTER_S, RelayWatch
from gossamer.gossip.discovery.public.relays import PATH, SOURCE, PublicRelays
from gossamer.node.home.disk import LocalDisk
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import Libp2pTransport
from gossamer.p2p.transport import PeerId, PeerInfo
from tests.conftest import LogEntries
from tests.gossip.discovery.public.relay_network import open_network
from tests.p2p.libp2p.kad_nodes import open_nodes
from tests.p2p.libp2p.public_relays import eventually, open_public_relay
from tests.p2p.libp2p.relay.relayed_hosts import ask_echo, open_host


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(public_relays, "POLL_S", 0.02)
    monkeypatch.setattr(public_relays, "RETRY_S_MIN", 0.1)


@dataclass
class Home:
    transport: Libp2pTransport
    addresses: OwnAddresses
    relays: PublicRelays

    @property
    def circuits(self) -> set[str]:
        return {each for each in self.transport.local.addresses if each.endswith("/p2p-circuit")}


@contextlib.asynccontextmanager
async def open_home(
    folder: Path,
    *dht_peers: str,
    invited: Sequence[PeerInfo] = (),
    limits: Limits = Limits(),  # noqa: B008
) -> AsyncIterator[Home]:
    async with open_host(listens=False, limits=limits) as transport, open_service_nursery() as services:
        addresses = OwnAddresses(transport)
        relays = PublicRelays(
            transport,
            addresses,
            run=b"run",
            disk=LocalDisk(folder),
            rng=random.Random(1),
            dht_peers=dht_peers,
            invited=invited,
        )
        transport.relay_access.may_contact = relays.may_contact
        services.start_soon(relays.run)
        yield Home(transport, addresses, relays)


@pytest.mark.parametrize("rsa_key", [False, True], ids=["ed25519", "rsa"])
async def test_two_slots_are_held_and_a_lost_relay_is_replaced(
    tmp_path: Path, log_entries: LogEntries, rsa_key
) -> None:
    async with (
        open_network(3, rsa_key=rsa_key) as (bootstrap, relays),
        open_home(tmp_path, bootstrap) as home,
    ):
        assert home.addresses.pending == {SOURCE}
        for relay in relays:
            relay.observed_host = "45.1.2.3"
        await eventually(lambda: not home.addresses.pending)
        assert len(home.circuits) == 2
        assert home.addresses.observed_hosts == ["45.1.2.3"]
        lost = next(relay for relay in relays if relay.circuit in home.circuits)
        await lost.shut_down()
        await eventually(lambda: home.circuits == {relay.circuit for relay in relays if relay is not lost})
    (warning,) = [entry for entry in log_entries if entry["log_level"] == "warning"]
    assert warning["relay"] == lost.record.addresses[0]
    assert "gossamer invite" in warning["event"]


async def test_slots_are_renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with (
        open_network(1) as (bootstrap, (relay,)),
        open_home(tmp_path, bootstrap, limits=Limits(relay_reservation_s=0.1)) as home,
    ):
        circuits, renewals = home.transport.relay_access.public._circuits, []
        reserve = circuits._reserve
        monkeypatch.setattr(circuits, "_reserve", lambda peer: renewals.append(peer) or reserve(peer))
        await eventually(lambda: len(renewals) > 3)
        assert home.circuits == {relay.circuit}


async def test_relay_that_declines_is_skipped(tmp_path: Path) -> None:
    async with open_network(4) as (bootstrap, relays):
        for relay in relays[:2]:
            relay.transport.offer_relay(False)
        async with open_home(tmp_path, bootstrap) as home:
            await eventually(lambda: home.circuits == {relay.circuit for relay in relays[2:]})


async def test_restart_reuses_the_same_relays_only_in_the_same_network(tmp_path: Path) -> None:
    async with open_network(4) as (bootstrap, relays), open_network(2) as (elsewhere, others):
        async with open_home(tmp_path, bootstrap) as home:
            await eventually(lambda: len(home.circuits) == 2)
            before = home.circuits
            await eventually(
                lambda: (tmp_path / PATH).exists() and (tmp_path / PATH).read_text().count('circuit"') == 2
            )
        for relay in relays:
            del relay.transport._protocols._handlers["/ipfs/kad/1.0.0"]  # A search would find none of them.
        async with open_home(tmp_path, bootstrap) as home:
            await eventually(lambda: home.circuits == before)
        async with open_home(tmp_path, elsewhere) as home:
            await eventually(lambda: home.circuits == {relay.circuit for relay in others})


@pytest.mark.parametrize(
    "saved", [b"", b"[1]", b'{"run": "cnVu", "bootstrap": ["%s"], "circuits": ["/ip4/x/p2p/y/p2p-circuit"]}']
)
async def test_damaged_relay_file_is_ignored(tmp_path: Path, saved: bytes) -> None:
    async with open_network(1) as (bootstrap, (relay,)):
        (tmp_path / PATH).write_bytes(saved.replace(b"%s", bootstrap.encode()))
        async with open_home(tmp_path, bootstrap) as home:
            await eventually(lambda: home.circuits == {relay.circuit})


async def test_two_friends_with_the_same_invite_reach_each_other_without_the_dht(tmp_path: Path) -> None:
    async with open_network(2) as (bootstrap, relays), open_home(tmp_path / "founder", bootstrap) as founder:
        await eventually(lambda: len(founder.circuits) == 2)
        invited = [relay.record for relay in relays]
        async with (
            open_home(tmp_path / "first", invited=invited) as first,
            open_home(tmp_path / "second", invited=invited) as second,
        ):
            for friend in (first, second):
                await friend.transport.connect(founder.transport.local)
            await eventually(lambda: first.circuits == second.circuits == founder.circuits)
            await first.transport.connect(second.transport.local)
            assert await ask_echo(first.transport, second.transport.local.peer, b"hello") == b"hello"
            await eventually((tmp_path / "first" / PATH).exists)
        async with open_home(tmp_path / "first") as restarted:
            await eventually(lambda: restarted.circuits)
            await restarted.transport.connect(founder.transport.local)


async def test_no_public_node_is_contacted_without_opt_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_network(2) as (bootstrap, relays):
        async with open_home(tmp_path, bootstrap):
            await eventually((tmp_path / PATH).exists)
        dialled = []
        monkeypatch.setattr(trio, "open_tcp_stream", lambda *target: dialled.append(target))
        monkeypatch.setattr(public_relays, "resolve_bootstrap_peers", dialled.append)
        polls = []
        async with open_home(tmp_path) as home:
            home.relays.needed = lambda: polls.append(1) or True
            await eventually(lambda: len(polls) > 5)
            with pytest.raises(PeerUnreachable, match="start with --relays"):
                await home.transport.connect(PeerInfo(Identity.generate().peer, (relays[0].circuit,)))
            assert (dialled, home.addresses.pending, home.relays.problem()) == ([], set(), "")


async def test_slots_are_released_while_they_are_not_needed(tmp_path: Path) -> None:
    async with open_network(2) as (bootstrap, _), open_home(tmp_path, bootstrap) as home:
        await eventually(lambda: len(home.circuits) == 2)
        home.relays.needed = lambda: False
        await eventually(lambda: not home.circuits)
        home.relays.needed = lambda: True
        await eventually(lambda: len(home.circuits) == 2)


async def test_missing_relays_are_reported_and_invite_stops_waiting(
    tmp_path: Path, log_entries: LogEntries
) -> None:
    async with open_network(0) as (bootstrap, _), open_home(tmp_path, bootstrap) as home:
        await eventually(lambda: not home.addresses.pending)
        assert "forward a TCP port" in home.relays.problem()
    assert [entry["log_level"] for entry in log_entries if "no public relay" in entry["event"]] == ["warning"]


async def test_gossamer_node_among_the_bootstrap_peers_is_reported(tmp_path: Path) -> None:
    async with open_host() as member:
        async with open_home(tmp_path, f"{member.local.addresses[0]}/p2p/{member.local.peer}") as home:
            await eventually(lambda: not home.addresses.pending)
            met: list[PeerInfo] = []
            home.relays.on_member(met.append)
        assert met[0] == member.local


def test_peer_that_stays_behind_a_limited_relay_is_reported_once_within_a_minute(
    log_entries: LogEntries,
) -> None:
    watch, stuck, lucky = RelayWatch(), PeerId("stuck"), PeerId("lucky")
    watch.update([stuck, lucky], [stuck, lucky], 0.0)
    watch.update([lucky], [], 15.0)  # A reconnect does not restart the wait.
    watch.update([stuck, lucky], [stuck], STUCK_AFTER_S - 1)
    assert not watch.problem()
    for now_s in (STUCK_AFTER_S, 59.0):
        watch.update([stuck, lucky], [stuck], now_s)
        assert all(word in watch.problem() for word in ("stuck", "forward", "--bootstrap-only", "Tailscale"))
        assert "lucky" not in watch.problem()
    assert [entry["event"] for entry in log_entries] == [watch.problem()]
    watch.update([stuck], [], 70.0)
    assert not watch.problem()
    watch.update([stuck], [stuck], 80.0)
    assert not watch.problem()


async def test_a_silent_bootstrap_peer_matters_only_to_a_new_home(tmp_path: Path) -> None:
    async with open_public_relay() as relay:
        async with open_nodes(1) as (entry,):
            entry._others.append(relay.record)
            async with open_home(tmp_path, entry.address):
                await eventually((tmp_path / PATH).exists)
        (tmp_path / PATH).unlink()
        async with open_home(tmp_path, entry.address) as home:
            await eventually(lambda: home.circuits == {relay.circuit})
        async with open_home(tmp_path / "new", entry.address) as home:
            await eventually(lambda: "--bootstrap /ip4" in home.relays.problem())


async def test_a_saved_relay_is_retried_after_a_start_without_a_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = []

    async def offline(*target: object, **options: object) -> None:
        attempts.append(target)
        raise OSError("the network is unreachable")

    async with open_public_relay() as relay:
        (tmp_path / PATH).write_text(f'{{"run": "cnVu", "bootstrap": [], "circuits": ["{relay.circuit}"]}}')
        dial = trio.open_tcp_stream
        monkeypatch.setattr(trio, "open_tcp_stream", offline)
        async with open_home(tmp_path) as home:
            await eventually(lambda: attempts)
            monkeypatch.setattr(trio, "open_tcp_stream", dial)
            await eventually(lambda: home.circuits == {relay.circuit})
