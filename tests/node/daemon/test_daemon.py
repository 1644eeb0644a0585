"""The daemon on real sockets, in this process: the externally visible effects of its settings."""

import json
import random
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
import trio

from gossamer.cli.testnet.node_process import free_ports
from gossamer.common.errors import CallRefused, GossamerError
from gossamer.common.limits import Limits
from gossamer.gossip.blobs.fetcher import PACED_WRITE_BYTES, BlobFetcher
from gossamer.gossip.discovery.join_queries import fetch_spec
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.base.base import spec_based_on
from gossamer.node.daemon.context import wall_time_s
from gossamer.node.daemon.control.socket import NoDaemon, Stop, ask
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import DAY_TRAFFIC_FILE, Home
from gossamer.node.home.traffic_count import DAY_S, DayTraffic
from gossamer.node.model.export_request import Export
from gossamer.node.status import NodeStatus
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerId, PeerInfo
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id
from gossamer.training.spec.sections import OneByteSpec, TrainSpec
from tests.node.daemon.in_process import daemon_main
from tests.scraping import scrape
from tests.training.tiny_models import save_model
from tests.training.tiny_models import spec_of as tiny_huggingface_spec

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("preloaded")]

SPEC = parse_run_spec("""
name = "daemon-test"
[model]
layers = 2
width = 64
heads = 2
context = 32
[data]
held_out_bytes = 4096
[train]
steps = 2
batch = 2
[exchange]
every_steps = 1
fragments = 1
""")


async def finished(home: Home, condition: Callable[[NodeStatus], object]) -> NodeStatus:
    """Wait until the node in ``home`` has finished and ``condition`` holds, and return its status."""
    with trio.fail_after(60):
        while True:
            await trio.sleep(0.1)
            try:
                status = await ask(home.control_socket, "status", result_type=NodeStatus)
            except NoDaemon:
                continue
            if status.phase == "finished" and condition(status):
                return status


def largest_blob(home: Home) -> BlobRef:
    """Return the largest blob in ``home``, going by the file names."""
    names = [file.name.split("-") for file in (home.run_folder(run_id(SPEC)) / "shards").iterdir()]
    refs = [BlobRef(root=bytes.fromhex(root), size=int(size)) for root, size in names]
    return max(refs, key=lambda ref: ref.size)


async def test_hugging_face_model_is_trained_and_exported(tmp_path: Path) -> None:
    """The export comes with the files that transformers needs, and never overwrites another model's files."""
    save_model(tmp_path / "model")
    texts = tmp_path / "texts.txt"
    texts.write_text("".join(f"file {number} line {number}\n" for number in range(20_000)))
    spec = await spec_based_on(tiny_huggingface_spec(), tmp_path / "model")
    home = Home.at(tmp_path / "home")
    home.create()
    Identity.create(home.identity_file)
    config = NodeConfig(
        listen=("/ip4/127.0.0.1/tcp/0",), threads=1, data_path=texts, base_path=tmp_path / "model"
    )
    out = tmp_path / "tuned" / "model.safetensors"
    out.parent.mkdir()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, spec))
        status = await finished(home, lambda status: status.result)
        assert status.result.loss_text.endswith("held-out tokens")
        assert status.result.verdict != "unmeasured"
        assert status.unit == "token"
        written = await ask(home.control_socket, "export", Export(path=str(out)), result_type=dict)
        (out.parent / "config.json").write_text("{}")
        with pytest.raises(GossamerError, match="belongs to another model"):
            await ask(home.control_socket, "export", Export(path=str(out)), result_type=dict)
        base = tmp_path / "model" / "model.safetensors"
        before = base.read_bytes()
        with pytest.raises(GossamerError, match="holds the model that this run started from"):
            await ask(home.control_socket, "export", Export(path=str(base)), result_type=dict)
        nursery.cancel_scope.cancel()
    assert base.read_bytes() == before
    assert written["bytes"] == out.stat().st_size
    assert (out.parent / "tokenizer.json").read_text() == Pretrained.read(tmp_path / "model").tokenizer


@pytest.mark.parametrize("mode", ["gossip", "one-byte"])
async def test_metrics_are_served_in_both_modes(tmp_path: Path, mode: str) -> None:
    home, (port,) = Home.at(tmp_path), free_ports(1)
    home.create()
    Identity.create(home.identity_file)
    home.config_file.write_text(
        f'listen = ["/ip4/127.0.0.1/tcp/0"]\nthreads = 1\n[metrics]\nlisten = "127.0.0.1:{port}"\n'
    )
    config = load_config(home.config_file, environ={}).config
    one_byte = RunSpec(
        name=SPEC.name,
        init="shared",
        model=SPEC.model,
        data=SPEC.data,
        train=TrainSpec(steps=2, batch=2),
        one_byte=OneByteSpec(),
    )
    spec = SPEC if mode == "gossip" else one_byte
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, spec))
        status = await finished(home, lambda status: status.result)
        assert status.result.verdict != "unmeasured"
        metrics = await scrape(port)
        nursery.cancel_scope.cancel()
    assert metrics["gossamer_step"] == status.step == 2
    assert metrics["gossamer_loss"] == pytest.approx(status.loss)
    assert metrics["gossamer_tokens_per_second"] == status.tokens_per_s == 0
    assert ("gossamer_merges_total" in metrics) == (mode == "gossip")
    assert ("gossamer_records_applied" in metrics) == (mode == "one-byte")
    assert metrics["gossamer_trio_tasks"] > 10
    if mode == "gossip":
        assert metrics["gossamer_merges_total"] == status.merges
        assert 0 <= status.last_merge_s_ago <= metrics["gossamer_merge_age_seconds"] < 60


async def test_upload_limit_is_enforced(tmp_path: Path) -> None:
    home, limits, rate = Home.at(tmp_path), Limits(), 1_000_000
    home.create()
    Identity.create(home.identity_file)
    home.config_file.write_text(
        f'listen = ["/ip4/127.0.0.1/tcp/0"]\nupload_bytes_per_s_max = {rate}\nthreads = 1\n'
    )
    config = load_config(home.config_file, environ={}).config
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, SPEC))
        status = await finished(home, lambda status: status.merges)
        peer = PeerId(status.peer)
        blob = largest_blob(home)
        async with open_libp2p(Identity.generate(), listen=[], limits=limits) as transport:
            fetcher = BlobFetcher(
                transport=transport,
                reputation=PeerReputation(),
                limits=limits,
                rng=random.Random(0),
                reach=lambda _: transport.connect(
                    PeerInfo(peer, tuple(address.partition("/p2p/")[0] for address in status.addresses))
                ),
            )
            began_s = trio.current_time()
            for _ in range(2):
                await fetcher.fetch(blob, [peer], timeout_s=30)
            elapsed_s = trio.current_time() - began_s
        nursery.cancel_scope.cancel()
    # Each chunk waits for the previous ones to be paid for, so only the last one is free.
    assert elapsed_s >= (2 * blob.size - PACED_WRITE_BYTES) / rate


async def test_spent_daily_budget_survives_a_restart_and_training_continues(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    home.create()
    Identity.create(home.identity_file)
    # A stored count for tomorrow, from a clock that was ahead, still applies.
    spent = DayTraffic(int(wall_time_s() // DAY_S) + 1, bytes_sent=2000)
    (home.state_folder / DAY_TRAFFIC_FILE).write_bytes(msgspec.json.encode(spent))
    home.config_file.write_text(
        'listen = ["/ip4/127.0.0.1/tcp/0"]\nupload_bytes_per_day_max = "2 kB"\nthreads = 1\n'
    )
    config = load_config(home.config_file, environ={}).config
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, SPEC))
        status = await finished(home, lambda status: status.merges)
        assert (status.step, status.bytes_sent_today) == (2, 2000)
        assert "budget is spent: 2.0 KiB sent" in status.problem
        peer = PeerInfo(PeerId(status.peer), (status.addresses[0].partition("/p2p/")[0],))
        async with open_libp2p(Identity.generate(), listen=[], limits=Limits()) as transport:
            await transport.connect(peer)
            with pytest.raises(CallRefused, match="paused"):
                await fetch_spec(transport, peer.peer, run_id(SPEC), timeout_s=5)
        await ask(home.control_socket, "stop", Stop(), result_type=dict)
    after = msgspec.json.decode((home.state_folder / DAY_TRAFFIC_FILE).read_bytes(), type=DayTraffic)
    assert after.day == spent.day
    assert 2000 < after.bytes_sent < 4000


async def test_changed_settings_reach_a_running_node(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    home.create()
    Identity.create(home.identity_file)
    home.config_file.write_text(settings := 'listen = ["/ip4/127.0.0.1/tcp/0"]\nthreads = 1\n')
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, load_config(home.config_file, environ={}).config, SPEC))
        await finished(home, lambda status: status.merges)
        home.config_file.write_text(f'{settings}hours = "00:00-23:59"\nlan = true\n')
        status = await ask(home.control_socket, "status", result_type=NodeStatus)
        shown = await trio.run_process(
            [sys.executable, "-m", "gossamer", "config", "show", "--json", "--home", str(tmp_path)],
            capture_stdout=True,
        )
        assert status.awaiting_restart == ["lan"]
        assert [key for key, each in json.loads(shown.stdout).items() if "awaits_restart" in each] == ["lan"]
        assert (await ask(home.control_socket, "status", result_type=NodeStatus)).hours == "00:00-23:59"
        await ask(home.control_socket, "stop", Stop(), result_type=dict)
