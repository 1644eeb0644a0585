"""Daemon setup: signal handling, the stored spec and the swarm key."""

import re
import signal
from pathlib import Path

import pytest
import trio
import trio.testing

from gossamer.common.errors import AddressError
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.daemon.context import _stored_spec, open_daemon_context
from gossamer.node.daemon.lifecycle import handle_stop_signals
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import ConfigError, NodeConfig
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.peers.block_list import BlockList
from gossamer.p2p.circuits import circuit_address
from gossamer.p2p.identity.keys import Identity
from gossamer.training.spec.run_spec import canonical_bytes, parse_run_spec, run_id


@pytest.mark.parametrize(
    ("second", "after_s", "cancelled"),
    [
        (signal.SIGHUP, 2.0, False),
        (signal.SIGTERM, 0.0, False),
        (signal.SIGTERM, 2.0, True),
        (signal.SIGINT, 2.0, True),
    ],
)
async def test_only_a_deliberate_second_signal_forces_a_stop(
    mock_clock: trio.testing.MockClock, second: signal.Signals, after_s: float, cancelled: bool
) -> None:
    """A closing session sends SIGTERM and SIGHUP together, and ``gossamer run`` treats the SIGHUP as a SIGTERM.

    GNU timeout sends two SIGTERMs.
    """
    before = signal.signal(signal.SIGHUP, lambda *_: signal.raise_signal(signal.SIGTERM))
    stops = []
    try:
        async with trio.open_nursery() as nursery:
            ending = trio.CancelScope()
            nursery.start_soon(handle_stop_signals, lambda: stops.append("in order"), ending)
            await trio.testing.wait_all_tasks_blocked()
            for number in (signal.SIGTERM, second):
                signal.raise_signal(number)
                await trio.testing.wait_all_tasks_blocked(0.01)
                mock_clock.jump(after_s)
            nursery.cancel_scope.cancel()
    finally:
        signal.signal(signal.SIGHUP, before)
    assert stops == ["in order"] * (1 + cancelled)
    assert ending.cancel_called is cancelled


@pytest.mark.parametrize("damage", [None, slice(0), slice(40), slice(-1)])
async def test_damaged_stored_spec_is_treated_as_missing(tmp_path: Path, damage: slice | None) -> None:
    spec = parse_run_spec('name = "stored"')
    home, run, data = Home.at(tmp_path), run_id(spec), canonical_bytes(spec)
    home.run_folder(run).mkdir(parents=True)
    (home.run_folder(run) / SPEC_FILE).write_bytes(data if damage is None else data[damage])
    assert await _stored_spec(home, run) == (spec if damage is None else None)


@pytest.mark.parametrize("host", ["relay.example.org.", "relä.example.org"])
async def test_undialable_relay_address_is_rejected_at_startup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    """Otherwise the node would crash later, when it announces its reservation at that relay."""
    monkeypatch.setattr("gossamer.node.daemon.context.open_libp2p", lambda *_, **__: pytest.fail("too late"))
    home = Home.at(tmp_path)
    home.create()
    identity = Identity.create(home.identity_file)
    address = circuit_address(f"/dns4/{host}/tcp/4001", identity.peer)
    config = NodeConfig(listen=("/ip4/127.0.0.1/tcp/0", address))
    spec = parse_run_spec('name = "relayed"')
    with pytest.raises(AddressError, match=re.escape(address)):
        async with open_daemon_context(NodeStart(home, config, spec)):
            pass


@pytest.mark.parametrize(
    "name", ["blocked.json", "pause.json", "../../day_traffic.json", "../../earlier_traffic.json"]
)
async def test_a_damaged_limit_stops_the_start_before_any_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr("gossamer.node.daemon.context.open_libp2p", lambda *_, **__: pytest.fail("too late"))
    prepare_home(home := Home.at(tmp_path))
    start = NodeStart(home, NodeConfig(), parse_run_spec('name = "limited"'))
    disk, reputation = LocalDisk(folder := home.run_folder(start.run_id)), PeerReputation()
    await BlockList(disk, reputation).block(Identity.generate().peer)
    file = (folder / name).resolve()
    file.write_bytes(file.read_bytes().replace(b"operator", b"operatoR") if file.exists() else b"{")
    with pytest.raises(ConfigError, match=re.escape(str(file))) as refused:
        async with open_daemon_context(start):
            pass
    assert str(file) in refused.value.fix
