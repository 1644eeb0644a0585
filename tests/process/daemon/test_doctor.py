"""``gossamer doctor`` with real full and read-only disks, and with a running node."""

import json
import os
import shlex
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trio

from gossamer.cli.checks import doctor, registry
from gossamer.cli.checks.finding import CheckContext, Finding, run_checks
from gossamer.cli.common import CommandContext
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.testnet.node_process import free_ports
from gossamer.node.home.folder import Home
from tests.process.daemon.lifecycle import home_with_key, running, status_when
from tests.process.swarm import SPEC, gossamer

pytestmark = pytest.mark.system

DAY_S = 86_400.0
WHOLE = "-m", "gossamer"
WITHOUT_TRAINING = (
    "-c",
    """
from gossamer.cli.checks.registry import CHECKS
del CHECKS["accelerator"], CHECKS["fine-tuning"]
import gossamer.__main__
""",
)
"""Each of those two checks starts a process that imports torch."""


def examined(ran: subprocess.CompletedProcess[str]) -> dict[str, Finding]:
    """Return the findings in the doctor's output, by check."""
    findings = [Finding(**finding) for finding in json.loads(ran.stdout)["findings"]]
    return {finding.check: finding for finding in findings}


def in_a_mount_namespace(script: str) -> subprocess.CompletedProcess[str]:
    """Run ``script`` in a private mount namespace."""
    if subprocess.run("unshare --map-root-user --mount true", shell=True, check=False).returncode:
        pytest.skip("mount namespaces are unavailable")
    return subprocess.run(
        ["unshare", "--map-root-user", "--mount", "sh", "-ec", script],
        capture_output=True,
        text=True,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        timeout=120,
        check=False,
    )


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = home_with_key(tmp_path / "home")
    home.config_file.write_text('listen = ["/ip4/127.0.0.1/tcp/0"]\ndevice = "cpu"\n')
    return home


def doctor_in(home: Home, program: tuple[str, str]) -> str:
    """Return the shell command that runs the doctor on ``home``."""
    return shlex.join([sys.executable, "-P", *program, "doctor", "--json", "--home", str(home.data_folder)])


@pytest.mark.parametrize(
    ("mount", "found", "fix", "program"),
    [
        (
            "cp -a {home} {home}.copy; mount -t tmpfs -o size=256k none {home}; cp -a {home}.copy/. {home};"
            " head -c 1M /dev/zero > {home}/ballast || true",
            "No space left on device",
            "df -h {home}",
            WHOLE,
        ),
        (
            "mount --bind {home} {home}; mount -o remount,bind,ro {home}",
            "Read-only file system",
            "findmnt -T {home}",
            WITHOUT_TRAINING,
        ),
    ],
    ids=["full", "read-only"],
)
def test_full_or_read_only_disk_fails(
    home: Home, mount: str, found: str, fix: str, program: tuple[str, str]
) -> None:
    quoted = shlex.quote(str(home.data_folder))
    ran = in_a_mount_namespace(f"{mount.format(home=quoted)}; {doctor_in(home, program)}")
    assert ran.returncode == ExitCode.CHECK_FAILED, ran.stderr
    findings = examined(ran)
    assert {name for name, finding in findings.items() if finding.level == "fail"} == {"disk"}
    assert found in findings["disk"].found
    assert fix.format(home=quoted) in findings["disk"].fix


def test_user_modules_with_the_same_names_do_no_harm(home: Home, tmp_path: Path) -> None:
    """The subpackages have common names, which a user's own modules may have too."""
    elsewhere = tmp_path / "elsewhere"
    (elsewhere / "cli").mkdir(parents=True)
    for name in ("training.py", "node.py", "cli/__init__.py"):
        (elsewhere / name).write_text("raise SystemExit('not this one')\n")
    path = os.pathsep.join([str(elsewhere), os.environ.get("PYTHONPATH", "")])
    ran = in_a_mount_namespace(f"PYTHONPATH={shlex.quote(path)} {doctor_in(home, WITHOUT_TRAINING)}")
    assert examined(ran)["modules"].level == "ok", ran.stderr


async def context_of(home, invite):
    common = CommandContext(home_path=home.data_folder)
    return await trio.to_thread.run_sync(doctor._check_context, common, invite, [])


async def test_doctor_checks_a_running_swarm(home: Home, tmp_path: Path) -> None:
    """The node's own doctor passes. A newcomer's doctor reaches the node and detects a wrong clock or run."""
    spec = tmp_path / "run.toml"
    spec.write_text(SPEC)
    home.config_file.write_text(f'listen = ["/ip4/127.0.0.1/tcp/{free_ports(1)[0]}"]\ndevice = "cpu"\n')
    newcomer = home_with_key(tmp_path / "newcomer")
    with running(home, "--run", spec):
        status = await status_when(home, lambda status: status.step > 0)
        invite = gossamer("invite", "--home", home.data_folder).stdout.strip()

        async def findings_of(home: Home, invite: str | None) -> dict[str, Finding]:
            subject = await context_of(home, invite)
            checks = {name: registry.CHECKS[name] for name in ("port", "peers", "node")}
            return {finding.check: finding for finding in await run_checks(subject, checks)}

        own = await findings_of(home, None)
        assert (own["port"].level, "this home's own node" in own["port"].found) == ("ok", True)
        assert (own["node"].level, "training" in own["node"].found) == ("ok", True), own["node"]
        assert (own["clock"].level, own["peers"].level) == ("ok", "skip")

        welcome = await findings_of(newcomer, invite)
        assert (welcome["peers"].level, "1 of 1 answered" in welcome["peers"].found) == ("ok", True)
        assert (welcome["clock"].level, welcome["node"].level) == ("ok", "skip")

        subject = CheckContext(
            home=newcomer,
            config=(await context_of(newcomer, None)).config,
            environ={},
            run=bytes.fromhex(status.run_id),
            bootstrap=[status.addresses[0]],
            now_unix_s=datetime.now(UTC).timestamp() - DAY_S,
            swarm_key=(await context_of(newcomer, invite)).swarm_key,
        )
        _, clock = await run_checks(subject, {"peers": registry.CHECKS["peers"]})
        assert (clock.level, "24.0 hours behind 1 of 1 members" in clock.found) == ("fail", True), clock

        stranger = CheckContext(
            home=newcomer,
            config=subject.config,
            environ={},
            run=bytes(32),
            bootstrap=[status.addresses[0]],
            now_unix_s=datetime.now(UTC).timestamp(),
            swarm_key=subject.swarm_key,
        )
        peers, _ = await run_checks(stranger, {"peers": registry.CHECKS["peers"]})
        assert (peers.level, "0 of 1 answered" in peers.found) == ("fail", True)
        assert "this peer is in run" in peers.found
        await trio.sleep(0.5)
        after = await status_when(home, lambda status: True)
        assert (after.peers, after.refusals) == ([], {})  # The doctor did not join the swarm.
