"""The built-in trainer on several devices. CPUs and gloo stand in for GPUs and NCCL."""

import queue
import sys
from dataclasses import replace

import psutil
import pytest
import torch
import torch.distributed as dist
import trio

from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.trainer import building, device_team, other_ranks
from gossamer.node.trainer.protocol import Prepare
from gossamer.training.devices import process_group
from gossamer.training.inner.data_parallel import RankError
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import canonical_bytes, parse_run_spec
from tests.devices.runs import FP32, make_run, relative_error
from tests.process.observations import is_alive, trainers_of
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, WAIT_S_MAX, until

pytestmark = pytest.mark.system

GPT = """
name = "ranks"
[model]
layers = 1
width = 16
heads = 2
context = 16
[data]
source = "text"
held_out_bytes = 4096
[train]
steps = 100
{train}
[optimizer]
kind = "adamw"
learning_rate = 0.01
warmup_steps = 0
"""


@pytest.fixture
def build(tmp_path, monkeypatch):
    """Return a function that builds a trainer, for which this process is rank 0."""
    builders, text = [], tmp_path / "text.txt"
    text.write_text("".join(f"{number} squared is {number**2}\n" for number in range(4000)))
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        monkeypatch.setenv(name, "")

    def build_trainer(spec, device, data=text, base=None):
        config = NodeConfig(device=device, data_path=data)
        setup = Prepare(canonical_bytes(spec), config, Home.at(tmp_path / "home"), tmp_path / "run", "peer")
        builders.append(builder := building.TrainerBuilder(setup, lambda _: None, build_trainer.failures.put))
        builder.plan(base and Pretrained.read(base))
        return builder.build(base)

    build_trainer.failures = queue.SimpleQueue()
    build_trainer.others = lambda: [other for builder in builders for other in builder._team.others]
    yield build_trainer
    for other in build_trainer.others():
        other.dismiss()
    if dist.is_initialized():
        dist.destroy_process_group()


def train_with_commands(trainer):
    """Return the reports and weights after each kind of command. A rank that missed one computes another gradient."""
    noise = 0.05 * torch.randn(trainer.layout.total, generator=torch.Generator().manual_seed(0))
    history = []

    def train():
        history.append((trainer.run_slice(3), trainer.read().clone()))

    train()
    checkpoint = trainer.save()
    trainer.add_change(noise[100:200], start=100)
    trainer.add_change(noise[300:], start=300)
    train()
    trainer.stage, trainer.swarm_gain, trainer.rate_factor = (60, 80), 2.0, 0.5
    trainer.skip_steps(5)
    train()
    trainer.write(history[0][1] - noise)
    train()
    trainer.should_suspend = lambda: True
    trainer.run_slice(1)  # With several micro-batches for each rank, the checkpoint cancels this step.
    trainer.load(checkpoint)
    while not trainer.run_slice(1).steps:
        pass
    trainer.should_suspend = lambda: False
    train()
    return history


def assert_same_results(several, one, tolerance=1e-4):
    for (report, weights), (expected, expected_weights) in zip(
        train_with_commands(several), train_with_commands(one), strict=True
    ):
        assert (report.steps, report.tokens) == (expected.steps, expected.tokens)
        assert report.loss == pytest.approx(expected.loss, rel=tolerance)
        assert relative_error(weights, expected_weights) < 10 * tolerance
    assert (several.step, several.tokens) == (one.step, one.tokens)


@pytest.mark.parametrize(
    ("train", "ranks"),
    [
        ('batch = 3\nsampling = "disjoint"', 2),
        ("batch = 1\naccumulate = 4", 2),
        ("batch = 2\naccumulate = 2", 3),
    ],
)
def test_ranks_train_like_one_device_until_one_dies(build, train, ranks):
    spec = parse_run_spec(GPT.format(train=train))
    several = build(spec, ",".join(["cpu"] * ranks))
    assert dist.get_world_size() == ranks
    assert_same_results(several, build(spec, "cpu"))

    processes = [psutil.Process(other._process.pid) for other in build.others()]
    assert {each.laddr.ip for process in processes for each in process.net_connections()} == {"127.0.0.1"}
    processes[-1].kill()
    assert build.failures.get(timeout=WAIT_S_MAX).what == "the trainer's process for cpu died (signal 9)"
    with pytest.raises(RankError):
        several.run_slice(1)


@pytest.mark.parametrize(
    ("changes", "tolerance"), [({"stream_from": "disk"}, 1e-4), ({"autocast": "fp16"}, 1e-2)]
)
def test_ranks_tune_adapters_on_masked_conversations(build, tmp_path, monkeypatch, changes, tolerance):
    run = make_run(tmp_path)
    monkeypatch.setattr(building, "plan_resuming", lambda *_: replace(FP32, **changes))
    several, one = (build(run.spec, device, run.data, run.base) for device in ("cpu,cpu", "cpu"))
    several.precision.loss_scale = one.precision.loss_scale = 1 << 24
    assert_same_results(several, one, tolerance)
    if "autocast" in changes:
        assert several.precision.dtype == "fp16"
        assert several.precision.loss_scale < 1 << 24, "steps have overflowed, and were repeated"


def test_a_step_of_one_sequence_uses_one_device_and_says_so(build, log_entries):
    trainer = build(parse_run_spec(GPT.format(train="batch = 1")), "cpu,cpu")
    assert type(trainer) is Trainer
    (line,) = (entry for entry in log_entries if entry["event"] == "training on")
    assert (line["devices"], line["unused"]) == ("cpu", "cpu: the run's steps have too few sequences (1)")


def test_a_rank_that_cannot_start_is_an_error_only_if_it_is_listed(build, monkeypatch, log_entries):
    spec = parse_run_spec(GPT.format(train="batch = 2"))
    monkeypatch.setattr(other_ranks, "COMMAND", [sys.executable, "-c", "exit(3)"])
    with pytest.raises(RankError, match=r"process for cpu died \(exit code 3\)"):
        build(spec, "cpu,cpu")
    monkeypatch.setattr(device_team, "candidate_devices", lambda _: (["cpu", "cpu"], {}))
    assert type(build(spec, "auto")) is Trainer
    assert any("exit code 3" in entry.get("unused", "") for entry in log_entries)


@pytest.mark.usefixtures("fresh_interpreters")
def test_auto_uses_one_device_if_the_ranks_cannot_connect(build, monkeypatch, log_entries):
    def refuse(*_):
        raise RuntimeError("no shared memory")

    monkeypatch.setattr(device_team, "candidate_devices", lambda _: (["cpu", "cpu"], {}))
    monkeypatch.setattr(device_team, "is_busy", lambda *_: False)
    monkeypatch.setattr(other_ranks, "join_group", refuse)
    trainer = build(parse_run_spec(GPT.format(train="batch = 2")), "auto")
    assert trainer.run_slice(1).steps == 1
    assert [entry["why"] for entry in log_entries if "one GPU" in entry["event"]] == ["no shared memory"]
    assert not [child for child in psutil.Process().children() if "--follower" in child.cmdline()]


def test_a_backend_is_probed_in_processes_that_are_gone_afterwards(monkeypatch):
    assert process_group.probe("gloo", ["cpu", "cpu"]) is None
    hanging = (
        f"import time, {process_group.__name__} as m; m.join_group = lambda *_: time.sleep(1000); m.main()"
    )
    monkeypatch.setattr(process_group, "COMMAND", [sys.executable, "-c", hanging])
    monkeypatch.setattr(process_group, "TEST_S", 1.0)
    assert process_group.probe("gloo", ["cpu"]) == "it hung for 1 s"
    one_fails = "import sys, time; sys.exit('no P2P') if sys.argv[4] == '1' else time.sleep(1000)"
    monkeypatch.setattr(process_group, "COMMAND", [sys.executable, "-c", one_fails])
    assert process_group.probe("nccl", ["cpu", "cpu"]) == "no P2P"
    assert not [child for child in psutil.Process().children() if one_fails in child.cmdline()]


@pytest.mark.parametrize(
    ("has_nccl", "working"), [(True, "nccl"), (True, "nccl without P2P"), (True, "gloo"), (False, "gloo")]
)
def test_gpus_use_the_first_backend_that_passes(monkeypatch, log_entries, has_nccl, working):
    monkeypatch.setattr(dist, "is_nccl_available", lambda: has_nccl)
    monkeypatch.setattr(other_ranks, "probe", lambda backend, _: None if backend == working else "it hung")
    assert other_ranks.choose_backend(["cuda:0", "cuda:1"]) == working
    assert ["NCCL_P2P_DISABLE=1" in entry["fix"] for entry in log_entries] == [True] * (
        has_nccl and working != "nccl"
    )
    monkeypatch.setattr(other_ranks, "probe", lambda *_: "it hung")
    with pytest.raises(RankError) as failed:
        other_ranks.choose_backend(["cuda:0", "cuda:1"])
    assert "gloo: it hung" in failed.value.why
    monkeypatch.setattr(other_ranks, "probe", lambda *_: "CUDA-capable device(s) is/are busy or unavailable")
    assert other_ranks.choose_backend(["cuda:0", "cuda:1"]) == ("nccl" if has_nccl else "gloo")


def test_a_process_in_which_nccl_has_failed_does_not_train(build, monkeypatch):
    def hang(*_):
        raise TimeoutError

    monkeypatch.setattr(device_team, "candidate_devices", lambda _: (["cpu", "cpu"], {}))
    monkeypatch.setattr(device_team, "is_busy", lambda *_: False)
    monkeypatch.setattr(device_team, "choose_backend", lambda _: "nccl")
    monkeypatch.setattr(other_ranks, "join_group", hang)
    with pytest.raises(RankError):
        build(parse_run_spec(GPT.format(train="batch = 2")), "auto")


async def test_a_node_restarts_its_ranks_and_leaves_none_behind(tmp_path):
    node, spec = SingleNode(tmp_path, "node"), tmp_path / "run.toml"
    spec.write_text(SPEC)
    node.home.config_file.write_text("lan = false\nupnp = false\n")

    with node.running("--run", str(spec), "--device", "cpu,cpu", "--listen", "/ip4/127.0.0.1/tcp/0"):
        (before,) = await until([node], lambda statuses: statuses[0].last_merge is not None)
        assert before.device == "2 x cpu"
        leader, follower = trainers_of(node.process.pid)
        follower.kill()
        await trio.to_thread.run_sync(leader.wait, WAIT_S_MAX)
        await node.refresh()
        height = node.status.last_merge.height + 1
        await until([node], lambda statuses: statuses[0].last_merge.height >= height)
        assert "process for cpu died (signal 9)" in (node.home.logs_folder / "node.log").read_text()
        restarted = trainers_of(node.process.pid)
        assert len(restarted) == 2
    with trio.fail_after(WAIT_S_MAX):
        while any(map(is_alive, restarted)):
            await trio.sleep(0.1)
