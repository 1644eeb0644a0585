"""How fast a newcomer catches up with a run: real daemons, a 50 MB model and a 100 Mbit/s link.

Four members train and merge, then stay idle because all processes share one machine. A fifth node bootstraps
from one of them and fetches the global weights and momentum of the last merge, 100 MB in all. (In a run so
young that all updates are still stored, it would fetch only those.) The time runs from its first connection
until it has loaded the global weights, and is compared with the ideal transfer time at the link's rate. There
are three cases: all providers healthy, one killed mid-transfer, and one serving corrupt data.

Needs root for network namespaces. Usage: python -m benchmarks.network.joining
"""

import contextlib
import signal
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import trio

from benchmarks.harness import Figure
from benchmarks.network import corrupt_provider
from benchmarks.shaped_links import POLL_S, Daemon, ShapedHost, shaped_hosts
from gossamer.gossip.merge.rounds.adopter import UPDATES_RETAINED
from gossamer.training.spec.run_spec import parse_run_spec

MBIT_PER_S = 100
MEMBERS = 4
SLOWER_MAX = 1.3
PROVIDERS_MIN = 3
RECEIVED_MIN = 0.9
"""A newcomer that received less of the state has replayed updates, so its time is not comparable."""
ROUNDS_MAX = 2
WAIT_S_MAX = 400.0
MERGES_BEFORE = UPDATES_RETAINED + 1
"""After this many merges, a newcomer has to download the full state."""
KILL_AT = 0.3
"""The fraction of the transfer after which one provider is killed."""
SPEC = """
name = "joining"
optimizer.kind = "adamw"
[model]
layers = 8
width = 352
heads = 4
context = 16
[data]
held_out_bytes = 4096
[train]
steps = 4
batch = 1
[exchange]
every_steps = 2
[schedule]
preset = "final-only"
[merge]
wait_s_max = 20
[outer]
kind = "nesterov"
"""
STATE_BYTES = 8 * parse_run_spec(SPEC).model.parameters
LINK_BYTES_PER_S = MBIT_PER_S * 1e6 / 8


class JoinResult:
    """The measurements of one newcomer."""

    def __init__(self, newcomer: Daemon) -> None:
        self._newcomer = newcomer
        self.seconds = 0.0
        self.providers = 0
        self.received = 0
        self.rounds = 0
        self.problems: dict[str, str] = {}

    async def watch(self, victim: Daemon | None) -> None:
        """Wait until the newcomer has caught up and contributed to a merge. Kills ``victim`` mid-transfer."""
        while (caught_up_s := self._newcomer.first_logged_s("caught up")) is None:
            await trio.sleep(POLL_S)
            status = await self._newcomer.status()
            received = sum(peer.bytes_pulled for peer in status.peers) if status is not None else 0
            if victim is not None and received > KILL_AT * STATE_BYTES:
                victim.kill()
                victim = None
        status = await self._newcomer.until(lambda status: status.last_merge is not None)
        connected_s = self._newcomer.first_logged_s("connected")
        assert connected_s is not None
        self.seconds = caught_up_s - connected_s
        self.received = sum(peer.bytes_pulled for peer in status.peers)
        self.providers = sum(peer.bytes_pulled > STATE_BYTES // 100 for peer in status.peers)
        self.problems = {peer.peer: peer.last_problem for peer in status.peers if peer.last_problem}
        while status.last_merge is None or not status.last_merge.contributed:
            await self._newcomer.merge_now()
            self.rounds += 1
            status = await self._newcomer.until(lambda status: True)


@contextlib.asynccontextmanager
async def _swarm(lines: list[ShapedHost], folder: Path, *, corrupt: bool) -> AsyncIterator[list[Daemon]]:
    """Start members and let them merge. With ``corrupt``, the last one then serves corrupt blobs."""
    spec_file = folder / "run.toml"
    spec_file.write_text(SPEC)
    with contextlib.ExitStack() as running:
        members: list[Daemon] = []
        for number, line in enumerate(lines[:MEMBERS]):
            arguments: list[str | Path] = [
                "--run",
                spec_file,
                "--no-private",
                "--part",
                f"{number + 1}/{MEMBERS}",
            ]
            if members:
                arguments += ["--bootstrap", members[0].address]
            program = [corrupt_provider.__file__] if corrupt and number == MEMBERS - 1 else ["-m", "gossamer"]
            members.append(running.enter_context(Daemon(line, folder, arguments, program=program)))
        await _until_merged(members)
        if corrupt:
            members[-1].process.send_signal(signal.SIGUSR1)
        yield members


async def _until_merged(members: list[Daemon]) -> None:
    """Wait for the merge at the end of training, then request MERGES_BEFORE more."""
    with trio.move_on_after(WAIT_S_MAX):
        for member in members:
            await member.until(lambda status: status.phase == "finished")
        for _ in range(MERGES_BEFORE):
            await members[0].merge_now()
        return
    raise SystemExit(f"the members did not merge: {members[0].log_tail()}")


async def join(
    lines: list[ShapedHost], *, killed: bool = False, corrupt: bool = False
) -> tuple[JoinResult, list[Daemon]]:
    """Start a new swarm and measure one newcomer."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        async with _swarm(lines, folder, corrupt=corrupt) as members:
            arguments = ["--run", folder / "run.toml", "--no-private", "--bootstrap", members[0].address]
            with Daemon(lines[MEMBERS], folder, arguments) as newcomer:
                joined = JoinResult(newcomer)
                with trio.move_on_after(WAIT_S_MAX) as deadline:
                    await joined.watch(members[1] if killed else None)
                if deadline.cancelled_caught:
                    raise SystemExit(f"the newcomer did not join: {newcomer.log_tail()}")
    return joined, members


async def measure() -> list[Figure]:
    needed_s = STATE_BYTES / LINK_BYTES_PER_S
    figures = []
    with shaped_hosts([0] * MEMBERS + [MBIT_PER_S]) as lines:
        for title, killed, corrupt in (
            ("healthy", False, False),
            ("one killed", True, False),
            ("one corrupt", False, True),
        ):
            joined, members = await join(lines, killed=killed, corrupt=corrupt)
            slower, received = joined.seconds / needed_s, joined.received / STATE_BYTES
            figures += [
                Figure(f"{title}: time to catch up (ideal: {needed_s:.1f} s)", "s", (joined.seconds,)),
                Figure(f"{title}: time / ideal time", "times", (slower,), at_most=SLOWER_MAX),
                Figure(f"{title}: bytes received / needed", "times", (received,), at_least=RECEIVED_MIN),
                Figure(f"{title}: providers used", "", (float(joined.providers),), at_least=PROVIDERS_MIN),
                Figure(
                    f"{title}: merges until it contributes", "", (float(joined.rounds),), at_most=ROUNDS_MAX
                ),
            ]
            if corrupt:
                named = "hash" in joined.problems.get(members[-1].peer, "")
                figures.append(Figure("one corrupt: reported", "", (float(named),), at_least=1))
            for figure in figures[-6 if corrupt else -5 :]:
                print(figure.line(), flush=True)
            for peer, problem in joined.problems.items():
                print(f"    of {peer[-8:]}: {problem}", flush=True)
    return figures


def main() -> int:
    """Return 1 if a target is missed."""
    return 0 if all(figure.met is not False for figure in trio.run(measure)) else 1


if __name__ == "__main__":
    sys.exit(main())
