"""A volunteer without data finds a public swarm through kubo's DHT, helps to train it, and keeps its own earlier run.

It needs root for network namespaces, and kubo's program ``ipfs`` on the PATH.
"""

import json
import re
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from benchmarks.network.kubo import kubo_network
from gossamer.node.status import NodeStatus
from tests.node.downloads.dataset_hub import records
from tests.process.internet import Host, Place, internet_hosts
from tests.process.single_node import SingleNode
from tests.process.swarm import ENDLESS, SPEC, WAIT_S_MAX, gossamer, until, with_steps

NAME = "open-questions"
TINY = {"layers": 1, "width": 32, "heads": 2, "batch": 2}


class Machine(SingleNode):
    """A home on a host of the test's internet."""

    def __init__(self, folder: Path, name: str, host: Host) -> None:
        super().__init__(folder, name, namespace=host.namespace)
        self.home.config_file.write_text("upnp = false\n")

    async def output_of(self, *arguments: str | Path) -> str:
        command = partial(gossamer, *arguments, "--home", self.home.data_folder, namespace=self._namespace)
        done = await trio.to_thread.run_sync(command)
        assert done.returncode == 0, done.stderr
        return done.stdout

    async def answer_to(self, *arguments: str | Path) -> dict[str, Any]:
        return json.loads(await self.output_of(*arguments, "--json"))


@pytest.fixture
def network(tmp_path: Path) -> Iterator[tuple[Machine, Machine, str]]:
    """Yield a reachable founder, a volunteer behind a router, and the address of one of two kubo nodes."""
    if shutil.which("ipfs") is None:
        pytest.skip("kubo is not installed")
    places = [Place(1, 100), Place(2, 100), Place(3, 100), Place(4, 100, hidden=True)]
    with internet_hosts(places) as hosts, kubo_network("ipfs", hosts[:2], tmp_path) as kubos:
        yield (
            Machine(tmp_path, "founder", hosts[2]),
            Machine(tmp_path, "volunteer", hosts[3]),
            kubos[0].address,
        )


async def train_and_export(machine: Machine, folder: Path) -> bytes:
    (folder / "earlier.toml").write_text(with_steps(4, SPEC))
    await machine.output_of("run", "--run", folder / "earlier.toml", "--no-linger")
    await machine.output_of("export", "--out", folder / "earlier.safetensors")
    return (folder / "earlier.safetensors").read_bytes()


async def write_spec(founder: Machine, file: Path, data: Path) -> None:
    """Write a public run that lasts until it is finished on request, and shrink its model."""
    options = ("--name", NAME, "--public", "--data", data, "--share-data", "--context", "32")
    await founder.output_of("train", "new", file, *options, "--steps", str(ENDLESS))
    text = file.read_text()
    for key, value in TINY.items():
        text = re.sub(rf"(?m)^{key} = \d+$", f"{key} = {value}", text)
    file.write_text(text + "\n[exchange]\nevery_steps = 10\n")


def merges_of(member: Machine, status: NodeStatus) -> int:
    """Return the number of merges that, according to ``status``, gave weight to the member's contribution."""
    members = status.contributions.members if status.contributions else ()
    return sum(each.merges for each in members if each.peer == member.peer and each.share > 0)


@pytest.mark.system
@pytest.mark.timeout(4 * WAIT_S_MAX)
async def test_a_volunteer_without_data_joins_contributes_pauses_and_exports(network, tmp_path: Path) -> None:
    founder, volunteer, dht = network
    both, public = [founder, volunteer], ("--public", "--bootstrap", dht)
    data, spec = tmp_path / "questions.jsonl", tmp_path / "run.toml"
    data.write_text("".join(records(f"topic{number}") for number in range(100)))
    size = data.stat().st_size
    await write_spec(founder, spec, data)

    with founder.running("--run", str(spec), "--data", str(data), *public):
        earlier = await train_and_export(volunteer, tmp_path)
        await until([founder], lambda statuses: statuses[0].last_merge is not None)
        data.unlink()
        with trio.fail_after(WAIT_S_MAX):
            while NAME not in (listed := await volunteer.output_of("swarms", *public)):
                await trio.sleep(1)
        (printed_id,) = re.findall(r"\b[0-9a-f]{16}\b", listed)
        preview = await volunteer.answer_to("swarms", "show", NAME, *public)
        assert preview["run_id"].startswith(printed_id)
        assert (preview["state"], preview["members"], preview["needs_own_data"]) == ("training", 1, False)
        assert "2,000 conversations" in preview["data"]
        assert preview["download_bytes"] >= size

        with volunteer.running(printed_id, *public, verb="join"):
            first, second = await until(
                both,
                lambda statuses: merges_of(volunteer, statuses[0]) > 0 and statuses[1].reading.members == 2,
            )
            assert first.reading.sequences == second.reading.sequences

            step = (await volunteer.answer_to("pause"))["step"]
            (first,) = await until([founder], lambda _: True)
            height = first.last_merge.height
            first, second = await until(both, lambda statuses: statuses[0].last_merge.height >= height + 3)
            assert (second.phase, second.step) == ("paused", step)

            merges = merges_of(volunteer, first)
            await volunteer.output_of("resume")
            await until(
                both, lambda statuses: statuses[1].step > step and merges_of(volunteer, statuses[0]) > merges
            )

            await founder.output_of("finish")
            await until(both, lambda statuses: all(status.phase == "finished" for status in statuses))
            exports = [
                await each.answer_to("export", "--out", tmp_path / f"{each.name}.safetensors")
                for each in both
            ]

    assert Path(exports[0]["path"]).read_bytes() == Path(exports[1]["path"]).read_bytes()
    assert all(list(export["epochs_read"]) == ["this run"] for export in exports)
    await volunteer.output_of("export", "--run", "process-test", "--out", tmp_path / "again.safetensors")
    assert (tmp_path / "again.safetensors").read_bytes() == earlier

    await volunteer.output_of("runs", "remove", NAME, "--yes")
    left = [file for file in volunteer.home.data_folder.rglob("*") if file.is_file()]
    assert not any(b"topic42" in file.read_bytes() for file in left)
