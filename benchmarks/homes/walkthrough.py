"""Three users in three homes follow the README's quick start, from the first command to the export.

    python -m benchmarks.homes.walkthrough [--runs N] [--lose-quorum] [--steps N] [--out FOLDER]

Each home is behind its own NAT router on a 20 Mbit/s link, and only the founder's router forwards ports
(miniupnpd). The users fine-tune a small Hugging Face model with LoRA, each on their own conversations. Only
the founder has the model. One friend joins at once and one late. The first stops cleanly and returns. Then
the founder is killed, so the friends depend on their hole-punched connection. The founder is restarted, and
all must end with identical exports that transformers can load.

With --lose-quorum, the founder is killed while the first friend is away, which leaves one member of two.

Needs root, iproute2, nftables and miniupnpd, and the Hugging Face hub the first time. The exit code is 1
unless every run meets the targets. The logs of a failed run are kept.
"""

import argparse
import json
import random
import shutil
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from math import inf
from pathlib import Path

import huggingface_hub.utils
import trio
from blake3 import blake3

from benchmarks.homes.machine import POLL_S, HomeMachine, ObservedMerge, WalkthroughFailed
from benchmarks.homes.readme import README, Instructions, instructions, option, with_option
from benchmarks.internet import Place, Unavailable, internet
from benchmarks.quality import python_questions

MODEL = "EleutherAI/pythia-14m"
CONTEXT, STEPS, STEPS_WITH_LOST_QUORUM = 128, 400, 750
"""Added to the founder's command: cheap steps, as three nodes share a machine, and enough for all events."""
PLACES = (Place(1, 20, hidden=True, upnp=True), Place(2, 20, hidden=True), Place(3, 20, hidden=True))
NAMES = ("founder", "friend", "latecomer")
GAP_AFTER_STOP_S_MAX, GAP_AFTER_KILL_S_MAX = 30.0, 150.0
STAGE_S_MAX, FINISH_S_MAX = 300.0, 900.0


@dataclass(frozen=True, slots=True)
class Gaps:
    """The longest intervals between two merges, seen by the members that kept running."""

    before_s: float
    after_stop_s: float
    after_kill_s: float

    @property
    def met(self) -> bool:
        return self.after_stop_s <= GAP_AFTER_STOP_S_MAX and self.after_kill_s <= GAP_AFTER_KILL_S_MAX


def longest_gap(histories: Iterable[Sequence[ObservedMerge]], from_s: float, until_s: float) -> float:
    """Return the longest interval between consecutive merges that ended in the given period."""
    pairs = (pair for merges in histories for pair in pairwise(merge.at_s for merge in merges))
    return max(later - earlier for earlier, later in pairs if from_s < later <= until_s)


def conflicting_heights(merges: Iterable[ObservedMerge]) -> list[int]:
    """Return the heights for which nodes reported different records or different weights."""
    seen = defaultdict(set)
    for _, report in merges:
        seen[report.height].add((report.record, report.weights_hash))
    return sorted(height for height, results in seen.items() if len(results) > 1)


class Walkthrough:
    def __init__(self, machines: Sequence[HomeMachine], readme: Instructions, rng: random.Random) -> None:
        self._all = machines
        self._founder, self._friend, self._latecomer = machines
        self._readme = readme
        self._rng = rng
        self._began_s = trio.current_time()

    async def play(self, model: Path, *, steps: int, lose_quorum: bool) -> Gaps:
        """Run the scenario and return the gaps between merges. Raises Failed."""
        founder, friend, latecomer = self._all
        self._prepare(model)
        await self._start_swarm(steps)
        stopped_s = await self._stop_friend()
        if not lose_quorum:
            await self._resume(friend)
        survivors = [latecomer] if lose_quorum else [friend, latecomer]
        killed_s = await self._kill_founder(survivors)
        await self._resume(founder)
        if lose_quorum:
            await self._resume(friend)
        await self._finish()
        await self._export()
        return Gaps(
            before_s=longest_gap([founder.merges], self._began_s, stopped_s),
            after_stop_s=longest_gap([founder.merges, latecomer.merges], stopped_s, killed_s),
            after_kill_s=longest_gap([each.merges for each in survivors], killed_s, inf),
        )

    def _prepare(self, model: Path) -> None:
        """Give each machine its data. The founder also gets the model."""
        conversations = python_questions.conversations()
        for number, machine in enumerate(self._all):
            own = conversations[number :: len(self._all)]
            examples = "".join(json.dumps({"messages": messages}) + "\n" for messages in own)
            (machine.folder / self._data_file(machine)).write_text(examples)
        shutil.copytree(model, self._founder.folder / ".cache/huggingface/hub" / model.name)

    async def _start_swarm(self, steps: int) -> None:
        founder, friend, latecomer = self._all
        start = with_option(self._readme.start, "--model", MODEL)
        founder.start((*start, "--context", str(CONTEXT), "--steps", str(steps)))
        await self._until(
            "the founder's node answers",
            lambda: founder.status is not None and bool(founder.status.addresses),
        )
        invite = (await founder.run(self._readme.invite)).strip()
        join = tuple(invite if word.startswith("gossamer:join/") else word for word in self._readme.join)
        self._report("friend joins")
        friend.start(join)
        await self._merged_by([founder, friend])
        self._report("latecomer joins")
        latecomer.start(join)
        await self._merged_by(self._all)

    async def _stop_friend(self) -> float:
        await self._random_moment()
        self._report("friend presses Ctrl-C")
        stopped_s = trio.current_time()
        await self._friend.stop()
        await self._merged_by([self._founder, self._latecomer])
        return stopped_s

    async def _kill_founder(self, survivors: Sequence[HomeMachine]) -> float:
        await self._random_moment()
        self._report("founder is killed")
        killed_s = trio.current_time()
        self._founder.kill()
        await self._merged_by(survivors)
        return killed_s

    async def _resume(self, machine: HomeMachine) -> None:
        present = [each for each in self._all if each.status is not None or each is machine]
        self._report(f"{machine.name} starts again")
        machine.start(self._readme.resume)
        await self._merged_by(present)

    async def _finish(self) -> None:
        await self._until("the run has finished", lambda: all(map(_finished, self._all)), FINISH_S_MAX)
        if heights := conflicting_heights(merge for machine in self._all for merge in machine.merges):
            raise WalkthroughFailed(f"the members disagree about merges {heights}")
        hashes = {machine.name: machine.merges[-1].report.weights_hash[:16] for machine in self._all}
        if len(set(hashes.values())) > 1:
            raise WalkthroughFailed(f"the members end with different weights: {hashes}")
        last = self._latecomer.merges[-1].report
        self._report(f"all have the weights {last.weights_hash[:16]} after {last.height} merges")

    async def _export(self) -> None:
        """Export on all members, then load the model on the latecomer, which cannot reach the hub."""
        async with trio.open_nursery() as nursery:
            for machine in self._all:
                nursery.start_soon(machine.run, self._readme.export)
        folder = option(self._readme.export, "--out")
        if len({_weights_digest(machine.folder / folder) for machine in self._all}) > 1:
            raise WalkthroughFailed("the exported weights differ")
        answer = await self._latecomer.run(("python", "-c", self._readme.use_model))
        self._report(f"the exports are equal; loaded by transformers, the model says {answer.strip()[:50]!r}")
        async with trio.open_nursery() as nursery:
            for machine in self._all:
                nursery.start_soon(machine.stop)

    async def _merged_by(self, members: Sequence[HomeMachine]) -> None:
        """Wait until all ``members`` report a new merge whose contributors are exactly these members."""
        known = max((each.merges[-1].report.height for each in self._all if each.merges), default=0)
        names = ", ".join(each.name for each in members)

        def has_merged(machine: HomeMachine) -> bool:
            peers = {each.status and each.status.peer for each in members}
            return any(
                report.height > known and set(report.contributors) == peers for _, report in machine.merges
            )

        await self._until(
            f"a merge of {names}", lambda: all(map(has_merged, members)) or all(map(_finished, members))
        )
        if not all(map(has_merged, members)):
            raise WalkthroughFailed(
                f"the run finished before a merge of {names}; a fast machine needs more --steps"
            )
        self._report(f"merge {members[0].merges[-1].report.height}: {names}")

    async def _random_moment(self) -> None:
        """Wait for up to one interval between merges, so that some faults hit a merge in progress."""
        earlier, later = self._founder.merges[-2:]
        await trio.sleep(self._rng.uniform(0, later.at_s - earlier.at_s))

    async def _until(self, what: str, condition: Callable[[], bool], seconds: float = STAGE_S_MAX) -> None:
        with trio.move_on_after(seconds):
            while not condition():  # noqa: ASYNC110 - it depends on other processes
                await trio.sleep(POLL_S)
            return
        raise WalkthroughFailed(
            "\n".join([f"timed out after {seconds:g} s waiting for: {what}", *map(_state, self._all)])
        )

    def _data_file(self, machine: HomeMachine) -> str:
        return option(self._readme.start if machine is self._founder else self._readme.join, "--data")

    def _report(self, text: str) -> None:
        print(f"{trio.current_time() - self._began_s:6.0f} s  {text}", flush=True)


def _finished(machine: HomeMachine) -> bool:
    return machine.status is not None and machine.status.phase == "finished"


def _state(machine: HomeMachine) -> str:
    if (status := machine.status) is None:
        return f"  {machine.name}: no node answers"
    return f"  {machine.name}: {status.phase}, step {status.step}, {status.merges} merges. {status.problem}"


def _weights_digest(folder: Path) -> str:
    if not (files := sorted(folder.glob("*.safetensors"))):
        raise WalkthroughFailed(f"{folder} has no weights")
    return blake3(b"".join(file.read_bytes() for file in files)).hexdigest()


async def play(folder: Path, model: Path, seed: int, *, steps: int, lose_quorum: bool) -> Gaps | None:
    """Do one run with its homes and logs in ``folder``. Return None if it fails."""
    readme, gaps = instructions(README.read_text(encoding="utf-8")), None
    with internet(PLACES) as hosts:
        machines = [HomeMachine(name, host, folder) for name, host in zip(NAMES, hosts, strict=True)]
        try:
            async with trio.open_nursery() as nursery:
                for machine in machines:
                    nursery.start_soon(machine.watch)
                gaps = await Walkthrough(machines, readme, random.Random(seed)).play(
                    model, steps=steps, lose_quorum=lose_quorum
                )
                nursery.cancel_scope.cancel()
        except* WalkthroughFailed as group:
            error: BaseException = group
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            print(f"FAILED: {error}", flush=True)
        finally:
            for machine in machines:
                machine.kill()
    return gaps


def downloaded_model() -> Path:
    """Download MODEL and return its folder in the Hugging Face cache. The homes have no internet access."""
    huggingface_hub.utils.disable_progress_bars()
    snapshot = huggingface_hub.snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors"])
    return Path(snapshot).parents[1]


def summary(results: Sequence[Gaps | None]) -> list[str]:
    """Summarize the longest gaps of the completed runs, and how many runs met the targets."""
    ended = [gaps for gaps in results if gaps is not None]
    rows = [
        ("before any fault", [gaps.before_s for gaps in ended], None),
        ("after the clean stop", [gaps.after_stop_s for gaps in ended], GAP_AFTER_STOP_S_MAX),
        ("after the kill", [gaps.after_kill_s for gaps in ended], GAP_AFTER_KILL_S_MAX),
    ]
    lines = [
        f"longest gap between merges {when}: {max(values):.1f} s"
        + ("" if target is None else f", at most {target:g}: {'met' if max(values) <= target else 'MISSED'}")
        + (f" (by run: {', '.join(f'{value:.1f}' for value in values)})" if len(values) > 1 else "")
        for when, values, target in rows
        if values
    ]
    return [*lines, f"{sum(gaps.met for gaps in ended)} of {len(results)} runs passed"]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--lose-quorum", action="store_true", help="kill the founder while a friend is away")
    parser.add_argument(
        "--steps", type=int, help=f"default: {STEPS}, or {STEPS_WITH_LOST_QUORUM} with --lose-quorum"
    )
    parser.add_argument("--out", type=Path, metavar="FOLDER", help="keep the homes and logs of all runs here")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    if arguments.out is not None:
        arguments.out.mkdir(parents=True, exist_ok=True)
    steps = arguments.steps or (STEPS_WITH_LOST_QUORUM if arguments.lose_quorum else STEPS)
    model, results = downloaded_model(), []
    for number in range(1, arguments.runs + 1):
        folder = Path(tempfile.mkdtemp(prefix=f"homes-{number}-", dir=arguments.out)).resolve()
        print(f"run {number} of {arguments.runs}, logs in {folder}", flush=True)
        try:
            gaps = trio.run(
                partial(play, folder, model, number, steps=steps, lose_quorum=arguments.lose_quorum)
            )
        except Unavailable as error:
            shutil.rmtree(folder)
            raise SystemExit(f"cannot build the homes: {error}") from None
        if gaps is not None and gaps.met and arguments.out is None:
            shutil.rmtree(folder)
        results.append(gaps)
    print(*summary(results), sep="\n")
    return 0 if all(gaps is not None and gaps.met for gaps in results) else 1


if __name__ == "__main__":
    sys.exit(main())
