"""A real node reports its loss on general text after a crash, in its export, and when it has stopped."""

import json
from pathlib import Path

import pytest
import trio

from gossamer.cli.main import main
from tests.process.single_node import SingleNode
from tests.process.swarm import until
from tests.training.tiny_models import save_model


def plan_run():
    save_model(Path("model"), "llama")
    for word in ("file", "note"):
        lines = (json.dumps({"text": f"{word} {number} is in room {number % 7}"}) for number in range(1000))
        Path(f"{word}.jsonl").write_text("\n".join(lines))
    data = ["--data=file.jsonl", "--data=note.jsonl", "--mix=80,20", "--share-data"]
    assert main(["train", "new", "run.toml", "--home=a", "--model=model", "--full", "--steps=30", *data]) == 0


@pytest.mark.system
async def test_the_general_text_follows_a_mixture_in_every_report(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    await trio.to_thread.run_sync(plan_run)
    node = SingleNode(tmp_path, "a")
    node.home.config_file.write_text('lan = false\nupnp = false\nlisten = ["/ip4/127.0.0.1/tcp/0"]\n')
    with node.running("--run=run.toml", "--base=model", "--data=file.jsonl"):
        await until([node], lambda statuses: statuses[0].step > 0)
    with node.running():
        (status,) = await until([node], lambda statuses: statuses[0].result is not None)
    assert [each.label for each in status.result.sources] == ["source 1", "source 2", "general text"]
    general = status.result.sources[-1]
    losses = (
        f"{general.bits_per_byte_before:.4f} bits per byte before, {general.bits_per_byte_after:.4f} after"
    )

    capsys.readouterr()
    await trio.to_thread.run_sync(main, ["status", "--home=a"])
    assert losses in " ".join(capsys.readouterr().err.split())
    assert await trio.to_thread.run_sync(main, ["export", "--out=tuned", "--home=a"]) == 0
    assert losses in Path("tuned/README.md").read_text()
