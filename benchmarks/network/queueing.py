"""Measures how much merges delay the rest of a household's traffic, and what it costs them to yield.

    python -m benchmarks.network.queueing [--merges N] [--delay-ms MS] [--cases NAME ...]

Three nodes with stub trainers each sit behind a home router with 20 Mbit/s, whose queue holds 500 ms. They use CUBIC,
as most PCs do, and each merge sends about 13 MB from each. A UDP ping from the first home counts while a merge is in
progress. In the competing cases, another program in that home uploads without a pause from the end of the warm-up.
It needs root on Linux, and the programs of ``benchmarks.internet``.
"""

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from benchmarks.internet import HOME_ROUTER, Host, Place, internet
from benchmarks.merge import stub_trainer
from benchmarks.merge.duration import MODELS, StubNode, spec_of
from benchmarks.merge.stub_events import StubEvent
from gossamer.training.spec.run_spec import spec_as_toml

NODES, PORT, MBIT_PER_S, QUEUE_MS = 3, 4100, 20, 500
MERGE_EVERY_S, STEP_S = 8.0, 0.1
"""Merges then use about 70% of the uplink, as they do by default."""
WARM_UP_MERGES = 2
RUN_S_MAX = 600.0


class Case(NamedTuple):
    yields: bool
    competes: bool


CASES = {
    "full-speed": Case(yields=False, competes=False),
    "yielding": Case(yields=True, competes=False),
    "full-speed-competing": Case(yields=False, competes=True),
    "yielding-competing": Case(yields=True, competes=True),
}


class HomeNode(StubNode):
    host: Host

    @property
    def address(self) -> str:
        return super().address.replace("127.0.0.1", self.host.public_address)

    def command(self, bootstrap: Sequence[str]) -> list[str]:
        command = [each.replace("/ip4/127.0.0.1/", "/ip4/0.0.0.0/") for each in super().command(bootstrap)]
        return self.host.command(*command)


@dataclass(frozen=True, slots=True)
class Result:
    idle_ping_s: float
    pings_s: list[float]
    merges_s: list[float]
    complete: int
    """The merges that included all nodes."""


@contextlib.contextmanager
def _running(host: Host, role: str, server: Host, output: Path) -> Iterator[None]:
    command = host.command(sys.executable, "-m", "benchmarks.network.ping", role, server.public_address)
    with output.open("w", encoding="utf-8") as file, subprocess.Popen(command, stdout=file) as process:
        try:
            yield
        finally:
            process.kill()


def _start_nodes(homes: Sequence[Host], folder: Path, merges: int, case: Case) -> list[HomeNode]:
    layers, width = MODELS[10]
    spec = spec_of(merges, nodes=NODES, layers=layers, width=width, wire="int8")
    every_steps = round(MERGE_EVERY_S / STEP_S)
    spec = replace(
        spec,
        exchange=replace(spec.exchange, every_steps=every_steps),
        train=replace(spec.train, steps=100 * every_steps),
    )
    spec_file = folder / "run.toml"
    spec_file.write_text(spec_as_toml(spec), encoding="utf-8")
    nodes: list[HomeNode] = []
    for number, host in enumerate(homes, start=1):
        route = host.command("ip", "route", "change", "default", "via", HOME_ROUTER, "congctl", "cubic")
        subprocess.run(route, check=True)
        node = HomeNode(
            folder, f"n{number}", port=PORT, part=f"{number}/{NODES}", spec_file=spec_file, alone=False
        )
        node.host = host
        node.measure = ()
        node.settings = {"yield_uplink": str(case.yields).lower(), "upnp": "false", "wait_for": str(NODES)}
        node.start([each.address for each in nodes])
        nodes.append(node)
    return nodes


async def _wait_adopted(nodes: Sequence[HomeNode], height: int) -> None:
    def has_adopted(node: HomeNode) -> bool:
        return any(
            event.what in ("adopted", "left out") and event.height >= height for event in node.events()
        )

    while not all(map(has_adopted, nodes)):  # noqa: ASYNC110 - other processes write the events
        await trio.sleep(1.0)


def _result(events: Sequence[StubEvent], heights: range, pings: Path) -> Result:
    spans = []
    complete = 0
    for height in heights:
        own = [event for event in events if event.height == height]
        called_s = min(event.at_s for event in own if event.what == "called")
        spans.append((called_s, max(event.at_s for event in own if event.what != "called")))
        complete += sum(event.what == "adopted" for event in own) == NODES
    lines = pings.read_text(encoding="utf-8").splitlines()
    samples = [(float(sent), float(took)) for sent, took in map(str.split, lines[:-1])]
    first_call_s = min(event.at_s for event in events if event.what == "called")
    return Result(
        idle_ping_s=statistics.median(took for sent, took in samples if sent < first_call_s),
        pings_s=[took for sent, took in samples if any(start <= sent <= end for start, end in spans)],
        merges_s=[end - start for start, end in spans],
        complete=complete,
    )


async def measure(case: Case, merges: int, delay_ms: float) -> Result:
    home = Place(1, MBIT_PER_S, hidden=True, forwarded=((PORT, PORT),), delay_ms=delay_ms, queue_ms=QUEUE_MS)
    with contextlib.ExitStack() as stack, trio.fail_after(RUN_S_MAX):
        *homes, server = stack.enter_context(internet([home] * NODES + [Place(2, 1000)]))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(_running(server, "serve", server, folder / "server"))
        stack.enter_context(_running(homes[0], "ping", server, folder / "pings"))
        nodes = _start_nodes(homes, folder, merges, case)
        for node in nodes:
            stack.callback(node.kill)
        await _wait_adopted(nodes, WARM_UP_MERGES)
        if case.competes:
            stack.enter_context(_running(homes[0], "upload", server, folder / "upload"))
        await _wait_adopted(nodes, WARM_UP_MERGES + merges)
        heights = range(WARM_UP_MERGES + 1, WARM_UP_MERGES + merges + 1)
        return _result([event for node in nodes for event in node.events()], heights, folder / "pings")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--merges", type=int, default=8)
    parser.add_argument("--delay-ms", type=float, default=10, help="of each home's link, in each direction")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    arguments = parser.parse_args()
    os.environ["PYTHONPATH"] = str(Path(__file__).parents[2])
    os.environ[stub_trainer.STEP_VARIABLE] = str(STEP_S)
    for name in arguments.cases:
        result = trio.run(measure, CASES[name], arguments.merges, arguments.delay_ms)
        added_ms = [1000 * (each - result.idle_ping_s) for each in result.pings_s]
        print(
            f"{name}: a ping takes {statistics.median(added_ms):.0f} ms longer than {1000 * result.idle_ping_s:.0f} ms"
            f" (90th percentile {statistics.quantiles(added_ms, n=10)[-1]:.0f} ms);"
            f" a merge takes {statistics.median(result.merges_s):.1f} s"
            f" ({min(result.merges_s):.1f} to {max(result.merges_s):.1f} s),"
            f" and {result.complete} of {arguments.merges} include everyone",
            flush=True,
        )


if __name__ == "__main__":
    main()
