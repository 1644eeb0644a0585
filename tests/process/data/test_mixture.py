"""Three real nodes mix the founder's JSON Lines with Parquet that they stream from a mock hub on loopback."""

import contextlib
import io
import json
from pathlib import Path

import huggingface_hub.constants
import numpy as np
import pyarrow
import pyarrow.parquet
import pytest
import trio

from gossamer.cli.main import main
from gossamer.cli.testnet.node_process import free_ports
from gossamer.node.runs.past_runs import past_runs
from gossamer.node.shared_data.location import shared_location
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.tokens.member_tokens import TokenRequest
from gossamer.training.tokens.shards.order import ShardOrder
from gossamer.training.tokens.shards.reader import reader_of
from gossamer.training.tokens.shards.sequences import ROWS_MAX
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.node.downloads.dataset_hub import REPOSITORIES, open_dataset_hub
from tests.process.data.streamed_epoch import positions_of
from tests.process.readme_steps import logged, plan_streamed
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, until
from tests.training.tiny_models import save_model


def texts(word, count):
    return [{"text": f"{word} {number} is in room {number % 7}"} for number in range(count)]


@pytest.fixture
def planned(tmp_path, monkeypatch):
    with open_dataset_hub(tmp_path, monkeypatch) as hub:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.server_address[1]}")
        monkeypatch.setenv("HF_HOME", huggingface_hub.constants.HF_HOME)
        monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
        monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(texts("line", 1200)), out := io.BytesIO())
        monkeypatch.setitem(REPOSITORIES, "acme/lines", {"train.parquet": out.getvalue()})
        Path("files.jsonl").write_text("".join(json.dumps(each) + "\n" for each in texts("file", 800)))
        Path("notes.txt").write_text("".join(each["text"] + "\n" for each in texts("note", 300)))
        Path("pairs.tsv").write_text(
            "right\twrong\n" + "".join(f"file {n} is in room\tfile {n} room in is\n" for n in "abcdefgh")
        )
        save_model(tmp_path / "model", "llama")
        sources = [
            "--data=files.jsonl",
            "--data=acme/lines",
            "--data=notes.txt",
            "--mix=80,20,0",
            "--share-data",
            "--pairs=pairs.tsv",
        ]
        plan_streamed("run.toml", "--home=a", "--model=model", "--epochs=1", *sources)
        yield


def streamed_share(nodes):
    """Return the second source's share of the tokens that the checkpoints have read in the first epoch."""
    (run,) = past_runs(home := nodes[-1].home)
    assert run.spec.mixed_sources[0].streamed
    with contextlib.closing(ModelEncoder(Pretrained.read(Path("model")))) as encoder:
        request = TokenRequest.of(run.spec, shared_location(home.run_folder(run.id), run.spec), None, b"")
        data = request.open("jsonl", encoder).sequences
    order = ShardOrder(reader_of(data, run=run.id, peer="a").digest, data.shards, data.slots)
    positions = np.max([positions_of(node) for node in nodes], axis=0)
    tokens = {False: 0, True: 0}
    for shard in range(data.shards):
        count = len(data.loader.get(shard).batches)
        is_read = order.is_read(positions, shard, order.slots_of(count)) | (order.epoch_at(positions) > 0)
        packed = data.select(shard * ROWS_MAX + order.shuffle(0, shard, count)[is_read])
        for row, targets in zip(packed.tokens, packed.targets, strict=True):
            tokens["line" in encoder.tokenizer.decode(row.tolist())] += (targets != IGNORE_INDEX).sum()
    return tokens[True] / sum(tokens.values())


async def stop(node):
    node.process.terminate()
    await trio.to_thread.run_sync(node.process.wait, WAIT_S_MAX)


@pytest.mark.system
@pytest.mark.timeout(900)
async def test_three_members_keep_the_shares_across_a_restart(planned, tmp_path):
    nodes = a, b, c = [SingleNode(tmp_path, name) for name in "abc"]
    for node, port in zip(nodes, ports := free_ports(3), strict=True):
        node.home.config_file.write_text(
            f'lan = false\nupnp = false\nlisten = ["/ip4/127.0.0.1/tcp/{port}"]\n'
        )
    run = ("--run=run.toml", "--base=model", "--no-private")
    joining = (*run, f"--bootstrap=/ip4/127.0.0.1/tcp/{ports[0]}/p2p/{a.peer}")
    with a.running(*run, "--data=files.jsonl", "--wait-for=3"):
        await logged(a, "waiting for members")
        with b.running(*joining):
            with c.running(*joining):
                await until([c], lambda s: s[0].step > 0 or s[0].phase == "finished")
                await stop(c)
            with c.running():
                statuses = await until(
                    nodes, lambda s: all(each.result and each.result.sources for each in s)
                )
                for node in nodes:
                    await stop(node)
    for sources in (status.result.sources for status in statuses):
        assert [(each.label, each.share) for each in sources] == [
            ("source 1", 0.8),
            ("acme/lines", 0.2),
            ("source 3", 0),
            ("general text", 0),
        ]
        assert [each.loss_before for each in sources] == pytest.approx(
            [each.loss_before for each in statuses[0].result.sources]
        )
        assert all(each.loss_after < each.loss_before for each in sources[:2])
    assert {status.result.pairs for status in statuses} == {statuses[0].result.pairs}
    assert statuses[0].result.pairs.count == 8
    share = streamed_share([node for node, status in zip(nodes, statuses, strict=True) if status.step])
    print(f"steps: {[status.step for status in statuses]}, streamed share: {share:.1%}")
    assert share == pytest.approx(0.2, abs=0.03)

    for command in (["export", "--out=tuned"], ["train", "continue", "more.toml"]):
        assert await trio.to_thread.run_sync(main, [*command, "--home=a"]) == 0
    assert "only measured" in Path("tuned/README.md").read_text()
    assert "8 sentence pairs" in Path("tuned/README.md").read_text()
    assert all(each in Path("more.toml").read_text() for each in ("acme/lines", "[data.pairs]"))
