"""A node whose sharded data grows during a pause says so, and goes on counting from where it was."""

import pytest
import trio

from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, gossamer, until

pytestmark = pytest.mark.system


async def test_data_grows_during_a_pause(tmp_path):
    node, spec, data = SingleNode(tmp_path, "node"), tmp_path / "run.toml", tmp_path / "boxes.jsonl"
    spec.write_text(SPEC + 'data.source = "jsonl"\n')
    node.home.config_file.write_text("lan = false\nupnp = false\n")

    def append(numbers):
        with data.open("a") as file:
            for number in numbers:
                file.write(
                    f'{{"text": "Box {number} is here."}}{" " * 1000}\n' if number % 50 else "broken\n"
                )

    async def command(name):
        await trio.to_thread.run_sync(gossamer, name, "--home", node.home.data_folder)

    append(range(70_000))
    with node.running("--run", str(spec), "--data", str(data), "--listen", "/ip4/127.0.0.1/tcp/0"):
        await until([node], lambda statuses: statuses[0].step > 5)
        await command("pause")
        (paused,) = await until([node], lambda statuses: statuses[0].phase == "paused")
        append(range(70_000, 90_000))
        await command("resume")
        (resumed,) = await until([node], lambda statuses: statuses[0].reading.epochs > paused.reading.epochs)
    assert resumed.reading.sequences > 1.2 * paused.reading.sequences
    assert resumed.held_out_digest == paused.held_out_digest
    assert "malformed examples" in resumed.reading.left_out
    assert "bytes added" in (node.home.logs_folder / "node.log").read_text()
