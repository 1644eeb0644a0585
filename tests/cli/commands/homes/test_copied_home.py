"""A copied home is detected, and can get a new key without losing its training progress."""

import json
import shutil
import stat
from pathlib import Path

import pytest
import trio

from gossamer.cli.checks import network
from gossamer.cli.checks.finding import CheckContext
from gossamer.cli.exit_codes import ExitCode
from gossamer.common.cbor import encode
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.discovery.messages import HELLO_PROTOCOL, SpecBytes, WantPeers, WantSpec
from gossamer.gossip.membership.messages import Registers
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.stewards.decisions import Decisions
from gossamer.gossip.stewards.stewardship import FILE
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.streams.rpc import serve_calls
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.defaults import default_run, for_strangers
from gossamer.training.spec.run_spec import canonical_bytes, parse_run_spec, run_id
from tests.cli.conftest import Gossamer
from tests.gossip.world import heartbeat


def test_renew_replaces_the_key_and_keeps_progress(gossamer: Gossamer, home: Home) -> None:
    former = json.loads(gossamer("init", "--json").out)["peer"]
    trained = home.run_folder(bytes(32)) / "checkpoints" / "one"
    trained.parent.mkdir(parents=True)
    trained.write_bytes(b"weights")
    home.remember_run(bytes(32))
    renewed = gossamer("keys", "renew", "--json")
    assert renewed.code == ExitCode.OK, renewed.err
    result = json.loads(renewed.out)
    assert result["peer"] == Identity.load(home.identity_file).peer != former
    assert result["former"]["peer"] == former == Identity.load(Path(result["former"]["file"])).peer
    assert stat.S_IMODE(home.identity_file.stat().st_mode) == 0o600
    assert (trained.read_bytes(), home.remembered_run()) == (b"weights", bytes(32))


def test_renew_makes_the_new_key_a_steward_of_the_stored_runs(gossamer: Gossamer, home: Home) -> None:
    first = json.loads(gossamer("init", "--json").out)["peer"]
    own = for_strangers(default_run("own"), [first])
    for spec in (own, for_strangers(default_run("joined"), [Identity.generate().peer])):
        home.run_folder(run_id(spec)).mkdir(parents=True)
        (home.run_folder(run_id(spec)) / SPEC_FILE).write_bytes(canonical_bytes(spec))
    renewals = [json.loads(gossamer("keys", "renew", "--json").out) for _ in range(2)]
    assert [each["steward_of"] for each in renewals] == [["own"], ["own"]]
    stored = trio.run(FILE.read, LocalDisk(home.run_folder(run_id(own))))
    known = Decisions(run_id(own), own.stewards).verified(stored.decisions, Identity.generate())
    assert known.stewards == (first, *(each["peer"] for each in renewals))


def test_renew_is_rejected_while_the_node_runs(gossamer: Gossamer, home: Home) -> None:
    gossamer("init")
    before = home.identity_file.read_bytes()
    with home.lock():
        refused = gossamer("keys", "renew")
    assert refused.code == ExitCode.TAKEN
    assert "gossamer stop" in refused.err
    assert home.identity_file.read_bytes() == before


def test_renew_without_a_key_suggests_init(gossamer: Gossamer) -> None:
    refused = gossamer("keys", "renew")
    assert refused.code == ExitCode.CONFIG
    assert "gossamer init" in refused.err


def test_copy_cannot_join_through_its_original(gossamer: Gossamer, home: Home, tmp_path: Path) -> None:
    peer = json.loads(gossamer("init", "--json").out)["peer"]
    copy = tmp_path / "copy"
    shutil.copytree(home.data_folder, copy)
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{peer}"
    options = ("--bootstrap", address, "--listen", "/ip4/127.0.0.1/tcp/0", "--home", str(copy))
    refused = gossamer("join", "00" * 32, *options)
    assert refused.code == ExitCode.NO_PEERS
    assert "gossamer keys renew" in refused.err


@pytest.mark.parametrize(
    ("is_alive", "leaving", "detected"), [(True, False, True), (False, False, False), (True, True, False)]
)
async def test_doctor_detects_a_running_copy(
    home: Home, monkeypatch: pytest.MonkeyPatch, is_alive: bool, leaving: bool, detected: bool
) -> None:
    """A third node relays the copy's heartbeats. If the copy was killed, it keeps relaying the last one."""
    monkeypatch.setattr(network, "KEY_POLL_PAUSES_S", (0.02, 0.02))
    home.create()
    identity, spec = Identity.create(home.identity_file), parse_run_spec('name = "copied"')
    copy = RegisterTable(signer=identity, run=run_id(spec), incarnation=7, limits=DEFAULT_LIMITS)
    heartbeats = [encode(copy.publish("heartbeat", heartbeat(leaving=leaving), 0.0))]

    async def answer(_: PeerId, request: WantSpec | WantPeers) -> SpecBytes | Registers:
        if isinstance(request, WantSpec):
            return SpecBytes(spec=canonical_bytes(spec))
        if is_alive:
            heartbeats.append(
                encode(copy.publish("heartbeat", heartbeat(leaving=leaving), trio.current_time()))
            )
        return Registers(registers=heartbeats[-1:])

    async with open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"]) as third:
        serve_calls(
            third,
            HELLO_PROTOCOL,
            WantSpec | WantPeers,
            answer,
            limits=DEFAULT_LIMITS,
            on_malformed=lambda peer, error: None,
        )
        subject = CheckContext(
            home=home,
            config=NodeConfig(),
            environ={},
            run=run_id(spec),
            bootstrap=[f"{third.local.addresses[0]}/p2p/{third.local.peer}"],
            now_unix_s=0.0,
        )
        (finding,) = await network.check_key_use(subject)
        assert (finding.level, "gossamer keys renew" in finding.fix) == (
            "fail" if detected else "ok",
            detected,
        )
        with home.lock():
            (finding,) = await network.check_key_use(subject)
        assert finding.level == "ok"
