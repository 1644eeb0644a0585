"""Kills a member's program, its node or both with SIGKILL at random moments, while a second member trains.

    python -m benchmarks.endurance.program_kills [--kills 30] [--seed 0]

A killed program is started again with the same command. It must come back at the swarm's step, with the weights of a
merge that the other member has adopted, plus any steps of its own that its checkpoint has saved. After every kill,
the member must contribute again. The other member's loop must never pause, and its node must hold nothing against
the victim. Both must end with one hash.
"""

import argparse
import contextlib
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import call
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus

STEP_S = 0.02
WAIT_S = 150.0
PAUSE_S_MAX = 2.0
DURING_START = 0.2
"""The share of restarts that are themselves killed."""
LAG_STEPS_MAX = 100
"""The other member takes this many steps in about two seconds."""


def program(where: str, home: Path) -> None:
    """Train until the file ``stop`` appears next to ``home``. Events go to standard output."""
    import torch
    from torch import nn

    import gossamer
    from gossamer.loop.ranks import Order
    from gossamer.training.outer.averaging import weights_hash

    def tell(**event: object) -> None:
        weights = swarm._member._weights
        weights.execute(Order.READ, flat := torch.empty(sum(each.entry.size for each in weights.merged)))
        print(json.dumps(event | {"hash": weights_hash(flat).hex()[:16]}), flush=True)

    def loss_of(rows: int) -> torch.Tensor:
        inputs = torch.randn(rows, 32)
        return nn.functional.cross_entropy(model(inputs), inputs[:, :8].argmax(1))

    model = nn.Sequential(nn.Linear(32, 512), nn.BatchNorm1d(512), nn.ReLU(), nn.Linear(512, 8))
    optimizer, pause_s = torch.optim.Adam(model.parameters(), 1e-3), 0.0
    options = {"listen": "/ip4/127.0.0.1/tcp/0", "lan": False, "upnp": False, "log_level": "debug"}
    with gossamer.Swarm(where, model, optimizer, slowdown_max=1, home=home, **options) as swarm:
        model.eval()
        tell(step=swarm.step, invite=swarm.invite(), loss=loss_of(1000).item())
        model.train()
        while not (home.parent / "stop").exists():
            began_s = time.perf_counter()
            loss_of(32).backward()
            optimizer.step()
            optimizer.zero_grad()
            pause_s = max(pause_s, time.perf_counter() - began_s)
            time.sleep(STEP_S)
    tell(pause_s=pause_s)


class Member:
    def __init__(self, where: str, home: Path) -> None:
        self.home = Home.at(home)
        self._command = [sys.executable, "-m", __spec__.name, "--program", where, str(home)]
        self._errors = home.with_suffix(".log")
        self.start()

    def start(self) -> None:
        with self._errors.open("ab") as errors:
            environment = os.environ | {"OMP_NUM_THREADS": "1"}
            self.process = subprocess.Popen(
                self._command, stdout=subprocess.PIPE, stderr=errors, env=environment
            )

    def event(self) -> dict[str, Any]:
        if not (line := self.process.stdout.readline()):
            raise SystemExit(f"a program has failed: {self._errors.read_text()[-2000:]}")
        return json.loads(line)

    def status(self) -> NodeStatus:
        return call(self.home.control_socket, "status", result_type=NodeStatus)

    def kill(self, what: str) -> None:
        if what != "program" and (pid := self.home.lock_holder() or "").isdecimal():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        if what != "node":
            self.process.kill()
            self.process.wait()

    def merged_hashes(self) -> set[str]:
        lines = (self.home.logs_folder / "node.log").read_text().splitlines()
        return {
            json.loads(line)["weights"]
            for line in lines
            if '"event": "merged"' in line and line.endswith("}")
        }


def wait_for[T](what: str, result: Callable[[], T]) -> T:
    deadline_s = time.perf_counter() + WAIT_S
    while time.perf_counter() < deadline_s:
        with contextlib.suppress(GossamerError):
            if found := result():
                return found
        time.sleep(0.1)
    raise SystemExit(f"no {what} within {WAIT_S:.0f} s")


def wait_for_joint_merge(steady: Member) -> None:
    height = steady.status().last_merge.height + 1
    wait_for(
        "merge of both members",
        lambda: (last := steady.status().last_merge).height > height and len(last.contributors) == 2,
    )


def run(folder: Path, kills: int, rng: random.Random, cleanup: contextlib.ExitStack) -> bool:
    steady = Member("kills", folder / "steady")
    cleanup.callback(steady.kill, "both")
    first = steady.event()
    victim = Member(first["invite"], folder / "victim")
    cleanup.callback(victim.kill, "both")
    victim.event()
    wait_for_joint_merge(steady)
    entries, absences_s, done = [], [], 0
    while done < kills:
        time.sleep(rng.uniform(0, 3))
        what, killed_s = ("program", "node", "both")[len(absences_s) % 3], time.perf_counter()
        step = steady.status().step
        victim.kill(what)
        done += 1
        if what != "node":
            victim.start()
            if done < kills and rng.random() < DURING_START:
                time.sleep(rng.uniform(1, 5))
                victim.kill("both")
                done += 1
                victim.start()
            entry = victim.event()
            entries.append(
                entry | {"lag": step - entry["step"], "lead": entry["step"] - steady.status().step}
            )
        wait_for_joint_merge(steady)
        absences_s.append(time.perf_counter() - killed_s)
        print(f"kill {done} ({what}): merging again after {absences_s[-1]:.1f} s", flush=True)
    status = steady.status()
    (folder / "stop").touch()
    ends, merged = [member.event() for member in (steady, victim)], steady.merged_hashes()
    lag, lead, loss = (max(entry[key] for entry in entries) for key in ("lag", "lead", "loss"))
    print(
        f"{done} kills; merging again after {statistics.median(absences_s):.1f} s (at most {max(absences_s):.1f})\n"
        f"{sum(entry['hash'] in merged for entry in entries)} of {len(entries)} restarts had exactly a merge's weights;"
        f" the highest loss at entry was {loss:.2f} (untrained: {first['loss']:.2f})\n"
        f"at entry, {-lag:+} steps or more from the other member's step at the kill,"
        f" and {lead:+} or less from its current one\n"
        f"the other member: longest step {ends[0]['pause_s']:.2f} s, refusals {status.refusals}\n"
        f"final hashes: {ends[0]['hash']} and {ends[1]['hash']}"
    )
    is_undisturbed = ends[0]["pause_s"] < PAUSE_S_MAX and not status.refusals
    is_back = max(lag, lead) < LAG_STEPS_MAX and loss < first["loss"] / 2
    return is_undisturbed and is_back and ends[0]["hash"] == ends[1]["hash"]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=30)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--folder", type=Path, help="keep the homes and logs in this new folder")
    parser.add_argument("--program", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.program:
        program(arguments.program[0], Path(arguments.program[1]))
        return 0
    with contextlib.ExitStack() as cleanup:
        folder = arguments.folder or Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        folder.mkdir(exist_ok=True)
        return int(not run(folder, arguments.kills, random.Random(arguments.seed), cleanup))


if __name__ == "__main__":
    sys.exit(main())
