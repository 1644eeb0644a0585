"""``gossamer doctor`` finds each planted fault and suggests a fix, and passes on a healthy home."""

import errno
import json
import os
import socket
import stat
import time
import zipfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from gossamer.cli.checks import accelerator, registry, running, software
from gossamer.cli.checks.bundle import LOG_BYTES_MAX, REMOVED, without_secrets, write_bundle
from gossamer.cli.checks.finding import CheckContext, Finding, in_thread, run_checks
from gossamer.cli.checks.network import (
    CLOCK_TOLERANCE_S,
    check_addresses,
    check_port,
    judge_addresses,
    judge_clock,
)
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.testnet.node_process import free_ports
from gossamer.node.daemon.control.socket import serve_control
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus
from gossamer.node.trainer import card_faults
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerId
from gossamer.training.devices.card_report import CardReport
from gossamer.training.inner.checks.self_test import self_test
from tests.cli.checks.subjects import NOW_S, run_check, subject_of
from tests.cli.fake_node import FakeNode, status_of

Gossamer = Any


@pytest.fixture
def healthy(home: Home) -> Home:
    home.create()
    Identity.create(home.identity_file)
    return home


# --- the whole command ------------------------------------------------------------------------------------------------


@pytest.mark.system
@pytest.mark.usefixtures("preloaded")
def test_new_home_passes(gossamer: Gossamer, home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = free_ports(1)
    monkeypatch.setenv("GOSSAMER_LISTEN", f"/ip4/127.0.0.1/tcp/{port}")
    monkeypatch.setenv("GOSSAMER_DEVICE", "cpu")
    result = gossamer("doctor", "--json")
    findings = json.loads(result.out)["findings"]
    assert result.code == ExitCode.OK, result.out
    checked = [finding["check"] for finding in findings]
    assert {*registry.CHECKS, "clock"} == set(checked)
    assert not [finding for finding in findings if finding["level"] == "fail"]
    assert findings[checked.index("fine-tuning")]["level"] == "ok"
    assert not home.data_folder.exists()  # The doctor leaves no files behind.


def test_failure_has_reason_fix_and_exit_code(
    gossamer: Gossamer, healthy: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    healthy.identity_file.chmod(0o644)
    monkeypatch.setattr(registry, "CHECKS", {name: registry.CHECKS[name] for name in ("key", "settings")})
    result = gossamer("doctor")
    assert result.code == ExitCode.CHECK_FAILED
    assert f"fix  chmod 600 {healthy.identity_file}" in result.out
    assert " why  " in result.out
    assert "2 checks: 1 failed, 0 with warnings, 0 skipped" in result.out


# --- how checks are run -----------------------------------------------------------------------------------------------


async def test_hanging_or_raising_check_does_not_affect_others(healthy: Home) -> None:
    def hang(_: CheckContext) -> list[Finding]:
        time.sleep(20)
        return []

    async def break_down(_: CheckContext) -> list[Finding]:
        raise ZeroDivisionError("oh")

    checks = {"hangs": in_thread(hang), "breaks": break_down, "key": registry.CHECKS["key"]}
    with trio.fail_after(10):
        hangs, breaks, key = await run_checks(subject_of(healthy), checks, timeout_s=1.0)
    assert (hangs.level, "no answer within 1 s" in hangs.found) == ("fail", True)
    assert (breaks.level, "ZeroDivisionError: oh" in breaks.found) == ("fail", True)
    assert key.level == "ok"


# --- the home ---------------------------------------------------------------------------------------------------------


def _open_key(home: Home) -> None:
    home.identity_file.chmod(0o640)


def _no_key(home: Home) -> None:
    home.remember_run(bytes(32))
    home.identity_file.unlink()


def _damaged_key(home: Home) -> None:
    home.identity_file.write_text("not a key")


def _invalid_toml(home: Home) -> None:
    home.config_file.write_text("threads = 1\nlisten = [oops\n")


def _misspelt_setting(home: Home) -> None:
    home.config_file.write_text("treads = 1\n")


def _missing_data_path(home: Home) -> None:
    home.config_file.write_text('data_path = "/nowhere/texts"\n')


def _invalid_relay_address(home: Home) -> None:
    circuit = f"/dns4/relay.example.org./tcp/4001/p2p/{Identity.generate().peer}/p2p-circuit"
    home.config_file.write_text(f'listen = ["{circuit}"]\n')


def _invalid_announced_address(home: Home) -> None:
    home.config_file.write_text('announce = ["203.0.113.7:4100"]\n')


def _home_is_a_file(home: Home) -> None:
    home.data_folder.rename(home.data_folder.with_name("away"))
    home.data_folder.touch()


@pytest.mark.parametrize(
    ("spoil", "check", "found", "fix"),
    [
        (_open_key, "key", "mode 0640", "chmod 600"),
        (_no_key, "key", "no identity key", "gossamer init"),
        (_damaged_key, "key", "is not a PEM private key", "restore it from a backup"),
        (_invalid_toml, "settings", "at line 2", "correct that place"),
        (_misspelt_setting, "settings", "unknown setting 'treads'", "did you mean threads?"),
        (_missing_data_path, "settings", "/nowhere/texts", "correct"),
        (_invalid_relay_address, "settings", "is not an address", "/ip4/192.0.2.7/tcp/4100"),
        (_invalid_announced_address, "settings", "is not an address", "/ip4/192.0.2.7/tcp/4100"),
        (_home_is_a_file, "disk", "not a folder", "--home"),
    ],
    ids=lambda value: value.__name__.strip("_") if callable(value) else "",
)
async def test_home_fault_is_found(
    healthy: Home, spoil: Callable[[Home], None], check: str, found: str, fix: str
) -> None:
    (before,) = await run_check(subject_of(healthy), check)
    assert before.level == "ok"
    spoil(healthy)
    (after,) = await run_check(subject_of(healthy), check)
    assert (after.level, found in after.found, fix in after.fix) == ("fail", True, True), after
    assert after.why


# --- what is installed ------------------------------------------------------------------------------------------------


async def test_missing_or_incompatible_package_fails(healthy: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    real = software.version_of

    def version_of(name: str) -> str:
        if name == "cbor2":
            return "5.6.5"
        if name == "blake3":
            raise software.PackageNotFoundError(name)
        return real(name)

    monkeypatch.setattr(software, "version_of", version_of)
    (finding,) = await run_check(subject_of(healthy), "packages")
    assert finding.level == "fail"
    assert "cbor2 is 5.6.5, gossamer needs <7,>=6" in finding.found
    assert "blake3 is missing" in finding.found
    assert finding.fix.startswith("pip install ")
    assert "'cbor2<7,>=6" in finding.fix
    assert "'blake3" in finding.fix


@pytest.mark.parametrize(
    ("missing", "level"), [("coincurve", "ok"), ("fastecdsa", "ok"), ("noiseprotocol", "fail")]
)
async def test_only_the_unused_packages_of_libp2p_may_be_missing(healthy, monkeypatch, missing, level):
    real = software.installed_version
    monkeypatch.setattr(software, "installed_version", lambda name: None if name == missing else real(name))
    (finding,) = await run_check(subject_of(healthy), "packages")
    assert finding.level == level


async def test_conflict_between_installed_packages_fails(
    healthy: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """pip can cause this when it installs something else into the same environment."""
    real = software.requires
    monkeypatch.setattr(
        software, "requires", lambda name: ["multiaddr<0.0.1"] if name == "libp2p" else real(name)
    )
    (finding,) = await run_check(subject_of(healthy), "packages")
    assert (finding.level, "libp2p needs <0.0.1" in finding.found) == ("fail", True)


# --- the network ------------------------------------------------------------------------------------------------------


async def test_port_in_use_fails(healthy: Home) -> None:
    subject = subject_of(healthy)
    port = int(subject.config.listen[0].rpartition("/")[2])
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", port))
        taken.listen()
        (finding,) = await run_check(subject, "port")
    assert (finding.level, f"port {port}" in finding.found) == ("fail", True)
    assert f"ss -ltnp 'sport = :{port}'" in finding.fix


async def test_relay_address_counts_as_reachable(healthy: Home) -> None:
    (port,) = free_ports(1)
    circuit = f"/ip4/45.3.0.1/tcp/4001/p2p/{Identity.generate().peer}/p2p-circuit"
    config = NodeConfig(listen=(f"/ip4/127.0.0.1/tcp/{port}", circuit), device="cpu")
    subject = subject_of(healthy, config=config)
    (socket,) = await check_port(subject)
    assert socket.level == "ok"
    (addresses,) = await check_addresses(subject)
    assert (addresses.level, circuit in addresses.found) == ("ok", True)


async def test_port_may_be_used_only_by_own_node(healthy: Home) -> None:
    subject = subject_of(healthy)
    for identity, level in [(Identity.load(healthy.identity_file), "ok"), (Identity.generate(), "fail")]:
        async with open_libp2p(identity, listen=subject.config.listen):
            (finding,) = await run_check(subject, "port")
        assert finding.level == level, finding


@pytest.mark.parametrize("given", [{"swarm_key": SwarmKey(bytes(32))}, {"allowed": [PeerId("other")]}])
async def test_private_or_allow_listed_node_is_recognized(healthy: Home, given: dict[str, Any]) -> None:
    run = bytes(32)
    healthy.remember_run(run)
    if "swarm_key" in given:
        given["swarm_key"].store(healthy.swarm_key_file(run))
    identity, elsewhere = Identity.load(healthy.identity_file), Identity.generate()
    subject = replace(subject_of(healthy), swarm_key=given.get("swarm_key"))
    async with (
        open_libp2p(identity, listen=subject.config.listen, **given),
        open_libp2p(elsewhere, listen=["/ip4/127.0.0.1/tcp/0"], **given) as other,
    ):
        (port,) = await run_check(subject, "port")
        named = replace(subject, bootstrap=[f"{other.local.addresses[0]}/p2p/{elsewhere.peer}"], run=None)
        peers, _ = await run_check(named, "peers")
    assert port.level == "ok", port
    assert (peers.level, "1 of 1 answered" in peers.found) == ("ok", True), peers


@pytest.mark.parametrize(
    ("addresses", "level", "found"),
    [
        (["/ip4/127.0.0.1/tcp/1", "/ip6/::1/tcp/1"], "warn", "only this machine"),
        (["/ip4/192.168.1.5/tcp/1", "/ip4/127.0.0.1/tcp/1"], "warn", "only the local network"),
        (["/ip4/100.64.3.4/tcp/1"], "warn", "only an overlay network"),
        (["/ip6/2a00:1450::1/tcp/1", "/ip4/10.0.0.1/tcp/1"], "warn", "only over IPv6"),
        (["/ip4/8.8.8.8/tcp/1", "/ip6/2a00:1450::1/tcp/1"], "ok", "anyone"),
        (["/dns/example.org/tcp/1"], "ok", "anyone"),
        ([], "warn", "only this machine"),
    ],
)
def test_address_scope_is_reported(addresses: list[str], level: str, found: str) -> None:
    finding = judge_addresses(addresses)
    assert (finding.level, found in finding.found) == (level, True), finding
    assert bool(finding.fix) == (level != "ok")


async def test_unreachable_peers_fail(healthy: Home) -> None:
    (port,) = free_ports(1)
    dead = f"/ip4/127.0.0.1/tcp/{port}/p2p/{Identity.generate().peer}"
    peers, clock = await run_check(subject_of(healthy, bootstrap=[dead]), "peers")
    assert (peers.level, "0 of 1 answered" in peers.found) == ("fail", True)
    assert "gossamer status" in peers.fix
    assert clock.level == "skip"


async def test_peer_with_wrong_identity_fails(healthy: Home) -> None:
    (port,) = free_ports(1)
    address = f"/ip4/127.0.0.1/tcp/{port}"
    async with open_libp2p(Identity.generate(), listen=[address]):
        subject = subject_of(healthy, bootstrap=[f"{address}/p2p/{Identity.generate().peer}"])
        peers, _ = await run_check(subject, "peers")
    assert peers.level == "fail"


async def test_peer_check_is_skipped_without_peers(healthy: Home) -> None:
    peers, clock = await run_check(subject_of(healthy), "peers")
    assert (peers.level, clock.level) == ("skip", "skip")
    assert "gossamer doctor 'INVITE'" in peers.fix


@pytest.mark.parametrize(
    ("incarnations", "own", "level"),
    [
        ([NOW_S - 1e6, NOW_S + 7200, NOW_S + 9000], None, "fail"),
        ([NOW_S - 1e6, NOW_S - 1e5, NOW_S + 9000], None, "ok"),  # The majority decides.
        ([NOW_S + CLOCK_TOLERANCE_S - 1], None, "ok"),
        ([], int(NOW_S) + 7200, "fail"),
        ([NOW_S - 1e6], int(NOW_S) - 5, "ok"),
        ([], None, "skip"),
    ],
)
def test_clock_is_checked_against_incarnations(
    incarnations: list[float], own: int | None, level: str
) -> None:
    finding = judge_clock(NOW_S, [int(incarnation) for incarnation in incarnations], own)
    assert finding.level == level, finding
    if level == "fail":
        assert "2.0 hours behind" in finding.found
        assert "set-ntp" in finding.fix


# --- accelerator ------------------------------------------------------------------------------------------------------


@pytest.mark.system
async def test_missing_device_fails(healthy: Home) -> None:
    subject = subject_of(healthy, config=NodeConfig(device="cuda:99"))
    (finding,) = await run_check(subject, "accelerator")
    assert (finding.level, "cuda:99" in finding.found, "--device cpu" in finding.fix) == ("fail", True, True)


@pytest.mark.parametrize(
    ("program", "found"),
    [
        ('echo \'{"result":{"device":"cuda","name":"Card","error":0.25,"seconds":1}}\'', "off by 2.5e-01"),
        ('echo \'{"result":{"device":"cuda","name":"Card","error":null,"seconds":1}}\'', "off by inf"),
        ("echo driver too old >&2; kill -SEGV $$", "signal 11"),
        ("echo nonsense", "unreadable answer"),
        ("echo no memory >&2; exit 3", "exit code 3): no memory"),
    ],
)
async def test_inaccurate_or_crashing_device_fails(
    healthy: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str, found: str
) -> None:
    interpreter = tmp_path / "python"
    interpreter.write_text(f"#!/bin/sh\n{program}\n")
    interpreter.chmod(0o755)
    monkeypatch.setattr("sys.executable", str(interpreter))
    (finding,) = await run_check(subject_of(healthy), "accelerator")
    assert (finding.level, found in finding.found) == ("fail", True), finding
    assert 'device = "cpu"' in finding.fix


@pytest.mark.parametrize(("fix", "level"), [("pip install torch", "warn"), ("", "ok")])
async def test_an_unused_gpu_is_a_warning_if_it_can_be_fixed(
    healthy: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fix: str, level: str
) -> None:
    outcome = {
        "result": {"device": "cpu", "name": "cpu", "error": 1e-7, "seconds": 1},
        "unused": {"what": "the Card is not used", "why": "no kernels", "fix": fix},
    }
    interpreter = tmp_path / "python"
    interpreter.write_text(f"#!/bin/sh\necho '{json.dumps(outcome)}'\n")
    interpreter.chmod(0o755)
    monkeypatch.setattr("sys.executable", str(interpreter))
    (finding,) = await run_check(subject_of(healthy), "accelerator")
    assert (finding.level, finding.fix) == (level, fix)
    assert "the Card is not used" in finding.found
    assert "no kernels" in finding.found + finding.why


async def test_a_gpu_that_cannot_compile_is_a_warning(healthy, tmp_path, monkeypatch):
    outcome = {
        "result": {"device": "cuda", "name": "Card", "error": 1e-7, "seconds": 1},
        "compiler": {"what": "it cannot compile", "why": "no compiler", "fix": "install gcc"},
    }
    interpreter = tmp_path / "python"
    interpreter.write_text(f"#!/bin/sh\necho '{json.dumps(outcome)}'\n")
    interpreter.chmod(0o755)
    monkeypatch.setattr("sys.executable", str(interpreter))
    findings = await run_check(subject_of(healthy), "accelerator")
    assert [(each.level, each.fix) for each in findings] == [("ok", ""), ("warn", "install gcc")]


def test_self_test_detects_wrong_results(monkeypatch: pytest.MonkeyPatch) -> None:
    import torch

    assert self_test(torch.device("cpu")).error < accelerator.ERROR_MAX / 100
    real = torch.Tensor.to

    def one_value_lost(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
        moved = real(tensor, device).clone()
        moved[3, 5] = 0.0
        return moved

    monkeypatch.setattr(torch.Tensor, "to", one_value_lost)
    assert self_test(torch.device("cpu")).error > accelerator.ERROR_MAX


# --- the running node - -----------------------------------------------------------------------------------------------


async def check_node_with(home: Home, status: NodeStatus) -> Finding:
    """Return the finding for a node that reports ``status``."""
    node = FakeNode()
    node.status = status
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve_control, home.control_socket, node.handlers()))
        (finding,) = await run_check(subject_of(home), "node")
        nursery.cancel_scope.cancel()
    return finding


async def test_running_node_status_is_reported(healthy: Home) -> None:
    installed = software.version_of("gossamer")
    well = await check_node_with(healthy, status_of(0, version=installed, refusals={"hash": 2}))
    assert (well.level, "step 50 of 100" in well.found, "hash 2" in well.found) == ("ok", True, True)
    stuck = await check_node_with(healthy, status_of(0, version=installed, problem="no answer from any peer"))
    assert (stuck.level, "no answer from any peer" in stuck.found) == ("warn", True)
    cut_off = await check_node_with(healthy, status_of(0, version=installed, reach="private"))
    assert (cut_off.level, "gossamer join 'INVITE' --bootstrap-only" in cut_off.fix) == ("warn", True)
    relayed = await check_node_with(
        healthy, status_of(0, version=installed, reach="private", relays=["12D3KooWrelay"])
    )
    assert (relayed.level, "reached through" in relayed.found) == ("ok", True)
    assert "no router forwards" in relayed.found
    mapped = await check_node_with(
        healthy, status_of(0, version=installed, mapped=["/ip4/45.3.0.1/tcp/4101"])
    )
    assert (mapped.level, "forwards /ip4/45.3.0.1/tcp/4101" in mapped.found) == ("ok", True)
    old = await check_node_with(healthy, status_of(0, version="0.0.1"))
    assert (old.level, "gossamer stop --hand-over" in old.fix) == ("warn", True)


async def test_unresponsive_node_is_reported(healthy: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running, "ANSWER_S_MAX", 0.5)
    with socket.socket(socket.AF_UNIX) as deaf:
        deaf.bind(os.fspath(healthy.control_socket))
        deaf.listen()
        (finding,) = await run_check(subject_of(healthy), "node")
        assert (finding.level, "gossamer stop --now" in finding.fix) == ("fail", True)
        with healthy.lock():
            (finding,) = await run_check(subject_of(healthy), "node")
        assert (finding.level, f"kill -9 {os.getpid()}" in finding.fix) == ("fail", True)
    with healthy.lock():
        healthy.control_socket.unlink()
        (finding,) = await run_check(subject_of(healthy), "node")
    assert (finding.level, f"kill {os.getpid()}" in finding.fix) == ("warn", True)


# --- disk, hanging devices and installation - -------------------------------------------------------------------------


async def test_full_slow_or_read_only_disk_is_reported(
    healthy: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    for free, sync_s, level, fix in [
        (1 << 40, 0.001, "ok", ""),
        (1 << 30, 0.001, "warn", "df -h"),
        (1 << 20, 0.001, "fail", "df -h"),
        (1 << 40, 2.0, "warn", "faster disk"),
        (1 << 40, None, "fail", "findmnt"),
    ]:

        def sync(_: Path, took_s: float | None = sync_s) -> float:
            if took_s is None:
                raise OSError(errno.EROFS, os.strerror(errno.EROFS))
            return took_s

        monkeypatch.setattr("shutil.disk_usage", lambda _, free=free: SimpleNamespace(free=free))
        monkeypatch.setattr("gossamer.cli.checks.home._sync_s", sync)
        (finding,) = await run_check(subject_of(healthy), "disk")
        assert (finding.level, fix in finding.fix) == (level, True), finding


async def test_hanging_device_fails(healthy: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accelerator, "TEST_S_MAX", 0.0)
    (finding,) = await run_check(subject_of(healthy), "accelerator")
    assert (finding.level, "cpu did not respond" in finding.found) == ("fail", True)
    assert "sudo dmesg" in finding.fix


async def test_uninstalled_package_gives_a_warning(healthy: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(software, "DISTRIBUTION", "gossamer-not-installed")
    for name in ("python", "packages"):
        (finding,) = await run_check(subject_of(healthy), name)
        assert (finding.level, "is not installed" in finding.found) == ("warn", True)


async def test_installation_path_is_reported(healthy: Home) -> None:
    (finding,) = await run_check(subject_of(healthy), "modules")
    assert (finding.level, finding.found) == ("ok", f"all from {Path(__file__).parents[3]}")


# --- the bundle -------------------------------------------------------------------------------------------------------


def test_bundle_has_no_log_of_a_home_with_private_records(
    gossamer: Gossamer, healthy: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "CHECKS", {"key": registry.CHECKS["key"]})
    healthy.privacy_folder.mkdir()
    (healthy.logs_folder / "node.log").write_text("run finished loss=2.17\n")
    gossamer("doctor", "--bundle", str(tmp_path / "report.zip"))
    with zipfile.ZipFile(tmp_path / "report.zip") as archive:
        assert set(archive.namelist()) == {"findings.json", "versions.json", "settings.json"}


def test_bundle_has_the_faults_of_the_card_until_an_update(gossamer, healthy, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(registry, "CHECKS", {"key": registry.CHECKS["key"]})
    card_faults.remember_fault(healthy, CardReport(paths=["compiled", "fused"], checks=7), "they differ")
    gossamer("doctor", "--bundle", str(tmp_path / "report.zip"))
    with zipfile.ZipFile(tmp_path / "report.zip") as archive:
        (fault,) = json.loads(archive.read("card-faults.json"))
    assert (fault["path"], fault["report"]["checks"]) == ("compiled", 7)
    config = card_faults.without_paths(NodeConfig(compile=True), [fault["path"]])
    assert (config.compile, config.fast_paths) == (False, True)
    monkeypatch.setattr(card_faults, "VERSION", "99.0.0")
    assert not card_faults.card_faults(healthy)


def test_bundle_has_listed_files_and_no_key(
    gossamer: Gossamer, healthy: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "CHECKS", {"key": registry.CHECKS["key"]})
    key = healthy.identity_file.read_text()
    log = tmp_path / "node.log"
    shown = f"gossamer:join/1/abc?peer=/ip4/1.2.3.4&secret=s3cr3t&check=00\n{key}"
    cut = "&secret=" + "s3cr3t" * 10
    log.write_text(f"old line\n{cut}\n".ljust(LOG_BYTES_MAX + len(cut) - len(shown), "x") + "\n" + shown)
    healthy.config_file.write_text(f'log_file = "{log}"\nname = "mine"\n')
    file = tmp_path / "report.zip"
    result = gossamer("doctor", "--bundle", str(file))
    assert result.code == ExitCode.OK, result.err
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    with zipfile.ZipFile(file) as archive:
        contents = {name: archive.read(name).decode() for name in archive.namelist()}
    assert set(contents) == {"findings.json", "versions.json", "settings.json", "logs/node.log"}
    for name in contents:
        assert name in result.out
    everything = "".join(contents.values())
    assert key.splitlines()[1] not in everything
    assert "s3cr3t" not in everything
    assert f"secret={REMOVED}&check=00" in contents["logs/node.log"]
    assert "old line" not in contents["logs/node.log"]
    assert json.loads(contents["settings.json"])["name"]["value"] == "mine"
    assert json.loads(contents["findings.json"])[0]["check"] == "key"
    assert "torch" in json.loads(contents["versions.json"])["packages"]
    again = gossamer("doctor", "--bundle", str(file))
    assert (again.code, "File exists" in again.err) == (ExitCode.FAILED, True)


def test_unparsable_settings_are_left_out_of_bundle(healthy: Home, tmp_path: Path) -> None:
    healthy.config_file.write_text("swarm_secret = 'hunter2\n")
    write_bundle(tmp_path / "report.zip", subject_of(healthy), [], None)
    with zipfile.ZipFile(tmp_path / "report.zip") as archive:
        assert "hunter2" not in archive.read("settings.json").decode()


@pytest.mark.parametrize(
    "text",
    [
        "swarm secret=hunter2 more",
        '{"token": "hunter2", "a": 1}',
        "password: 'hunter2'",
        "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----",
        "-----BEGIN OPENSSH PRIVATE KEY-----\nhunter2",
    ],
)
def test_secrets_are_redacted(text: str) -> None:
    assert "hunter2" not in without_secrets(text)
    assert REMOVED in without_secrets(text)
