"""One suite for the trainer as the simulator calls it, in process, and as a node does, in a process of its own."""

import contextlib
import subprocess
from types import NoneType

import pytest
import torch
import trio

from gossamer.common.processes import module_command, module_environment
from gossamer.netsim.world.trainer import SimTrainer
from gossamer.node.compute import ThreadCompute
from gossamer.node.costs import Costs
from gossamer.node.daemon.trainer_process import MODULE
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.trainer.buffer_state import Change
from gossamer.node.trainer.building import TrainerBuilder
from gossamer.node.trainer.builtin_handle import BuiltinHandle, MirroredReader
from gossamer.node.trainer.channel import ChannelListener
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.node.trainer.link import TrainerLink
from gossamer.node.trainer.protocol import Build, Built, Plan, Prepare
from gossamer.training.inner.learner import NO_STEPS
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.spec.run_spec import canonical_bytes, parse_run_spec, run_id

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("preloaded")]

SPEC = parse_run_spec("""
name = "learners"
init = "shared"
model = { layers = 2, width = 16, heads = 2, context = 16 }
data = { source = "text", held_out_bytes = 4096 }
train = { steps = 100000, batch = 2, sampling = "disjoint" }
exchange = { fragments = 2 }
""")


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    folder = tmp_path_factory.mktemp("learners")
    (folder / "data").mkdir()
    for number in range(20):
        (folder / "data" / f"{number}.txt").write_text(
            "".join(f"file {number} line {k}\n" for k in range(99))
        )
    config = NodeConfig(device="cpu", threads=torch.get_num_threads(), data_path=folder / "data")
    setup = Prepare(canonical_bytes(SPEC), config, Home.at(folder / "home"), folder / "home", "peer")
    (folder / "home").mkdir()
    with (
        contextlib.closing(ChannelListener()) as listener,
        subprocess.Popen(module_command(MODULE), stdin=subprocess.PIPE, env=module_environment()) as process,
    ):
        process.stdin.write(f"{listener.port} {listener.token.hex()}\n".encode())
        process.stdin.flush()
        builder = TrainerBuilder(setup, print)
        builder.plan(None)
        local = builder.build(None)
        with contextlib.closing(TrainerLink(listener.accept(200), lambda event: None)) as link:
            for command in (setup, Plan()):
                link.send(command).result(NoneType)
            built = link.send(Build(None)).result(Built)
            remote = BuiltinHandle(SPEC, built.layout, ThreadCompute(), folder)
            remote.reader = MirroredReader(built.sequences, run=run_id(SPEC), peer="peer")
            remote.attach(link, keeps_its_weights=True)
            yield (
                {"in process": SimTrainer(local, ThreadCompute(), Costs()), "own process": remote},
                local.save(),
            )
    assert process.returncode == 0, "the trainer exits when its node is gone"


@pytest.fixture
def learners(both):
    learners, initial = both
    for learner in learners.values():
        trio.run(learner.restore, initial)
    return learners


@pytest.fixture(params=["in process", "own process"])
def learner(request, learners):
    return learners[request.param]


async def take_steps(trainer, steps):
    report = NO_STEPS
    while left := steps - report.steps:
        report = report.followed_by(await trainer.advance(left, left))
    return report


def saved(trainer):
    return b"".join(map(bytes, trainer.checkpoint()[1]))


def shift(merged, base, merge=None):
    return Change([(0, merged, base)], discards=False, is_whole=True, merge=merge)


def noise(count, seed=0):
    return 0.01 * torch.randn(count, generator=torch.Generator().manual_seed(seed))


async def test_both_take_the_same_steps(learners):
    local, remote = learners.values()
    reports = [await take_steps(learner, 7) for learner in (local, remote)]
    assert [(report.steps, report.tokens) for report in reports] == [(7, 7 * 32)] * 2
    assert reports[1].loss == pytest.approx(reports[0].loss, rel=1e-4)
    assert remote.layout == local.layout
    assert remote.reader.state() == local.reader.state()
    torch.testing.assert_close(remote.read(), local.read(), rtol=1e-3, atol=1e-5)


def test_a_change_is_visible_to_every_kind_of_read(learner):
    before, delta = learner.read(), noise(learner.layout.fragment_size(1))
    learner.add(1, delta)
    expected = before.clone()
    learner.layout.cut(expected, 1).add_(delta)
    for seen in (learner.read(), learner.copy(), learner.use_weights(torch.clone)):
        torch.testing.assert_close(seen, expected)
    assert torch.equal(learner.read(0), learner.layout.cut(before, 0))
    assert torch.equal(learner.peek(slice(5, 9)), before[5:9])


async def test_a_rebase_keeps_the_steps_since_the_snapshot(learner):
    snapshot = learner.copy()
    await take_steps(learner, 3)
    progress, merged = learner.read() - snapshot, snapshot + noise(len(snapshot))
    learner.apply(shift(merged, snapshot))
    torch.testing.assert_close(learner.read(), merged + progress)


async def test_a_rebase_without_steps_gives_exactly_the_global_weights(learner):
    await take_steps(learner, 2)
    snapshot, merged = learner.copy(), noise(learner.layout.total)
    learner.apply(shift(merged, snapshot))
    assert torch.equal(learner.read(), merged)


def test_discarding_part_of_the_progress_leaves_the_rest(learner):
    before, part = learner.read(), noise(100)
    learner.apply(Change([(50, part, None)], discards=True, is_whole=False, span=slice(50, 150)))
    torch.testing.assert_close(learner.read(), torch.cat([before[:50], part, before[150:]]))


def test_reading_a_range_leaves_the_rest_of_the_buffer(learner):
    weights = learner.copy()
    learner.use_weights(torch.Tensor.zero_)
    seen = learner.use_weights(torch.clone, slice(50, 150))
    assert torch.equal(seen[50:150], weights[50:150])
    assert not seen[150:].any()


def test_weights_that_are_not_finite_are_refused(learner):
    before = learner.read()
    with pytest.raises(ValueError, match="not finite"):
        learner.write(torch.full_like(before, float("nan")))
    assert torch.equal(learner.read(), before)


async def test_evaluating_other_weights_leaves_the_live_ones(learner):
    initial = learner.read()
    await take_steps(learner, 30)
    trained, evaluator = learner.read(), Evaluator(learner, ())
    sample = await evaluator.sample()
    assert await evaluator.loss() == await evaluator.loss(trained) < await evaluator.loss(initial)
    assert torch.equal(
        await evaluator.piece_losses(range(1), None), await evaluator.piece_losses(range(1), trained)
    )
    written = await evaluator.piece_losses(range(1), lambda buffer: buffer.copy_(initial))
    assert torch.equal(written, await evaluator.piece_losses(range(1), initial))
    pieces = [await evaluator.piece_losses(range(n, n + 1), initial) for n in range(sample.pieces)]
    assert torch.equal(torch.cat(pieces), await evaluator.piece_losses(range(sample.pieces), initial))
    assert sum(map(len, pieces)) == sample.size
    assert torch.equal(learner.read(), trained)


async def test_a_checkpoint_resumes_exactly(learner):
    await take_steps(learner, 4)
    await learner.skip_steps(2)
    checkpoint = saved(learner)
    await take_steps(learner, 3)
    expected = learner.read()
    await learner.restore(checkpoint)
    assert (learner.step, learner.idle_steps, learner.tokens) == (6, 2, 4 * 32)
    await take_steps(learner, 3)
    assert torch.equal(learner.read(), expected)


async def test_a_damaged_checkpoint_changes_nothing(learner):
    await take_steps(learner, 1)
    before = learner.read()
    with pytest.raises(CheckpointError, match="cannot resume") as refused:
        await learner.restore(saved(learner)[:-9])
    assert refused.value.fix
    assert learner.step == 1
    assert torch.equal(learner.read(), before)


async def test_a_trainer_that_runs_ahead_stops_at_its_limit_and_reports_every_step(learners):
    remote, steps = learners["own process"], 0
    while remote.step < 40:
        steps += (await remote.advance(1, 40 - remote.step)).steps
    await remote.pause()
    assert steps == remote.step == 40
    steps += (await remote.advance(1, 90_000)).steps
    await remote.pause()
    assert 40 < steps <= remote.step == remote.checkpoint()[0]


async def test_weights_read_during_training_are_those_of_the_reported_tokens(learners):
    remote, reads = learners["own process"], {}
    initial = saved(remote)
    await remote.advance(1, 200)
    for _ in range(10):
        weights = remote.use_weights(torch.clone)
        reads[remote.tokens // 32] = weights
    await remote.pause()
    await remote.restore(initial)
    for step, weights in reads.items():
        await take_steps(remote, step - remote.step)
        assert torch.equal(remote.read(), weights)


@pytest.mark.parametrize("between", ["nothing", "another merge", "read", "evaluation", "change"])
async def test_a_prepared_rebase_is_used_only_while_the_buffer_holds_it(learners, monkeypatch, between):
    remote = learners["own process"]
    monkeypatch.setattr(BuiltinHandle, "is_paused", False)
    before = remote.copy()
    merged, extra = before + noise(len(before)), torch.zeros_like(before)
    remote.prepare(shift(merged, before, b"merge"))
    assert torch.equal(remote.read(), before)
    match between:
        case "another merge":
            remote.prepare(shift(-merged, before, b"another"))
        case "read":
            remote.copy()
        case "evaluation":
            await Evaluator(remote, ()).loss(before)
        case "change":
            remote.add(None, extra.fill_(0.5))
            remote.prepare(shift(merged, before, b"merge"))
    blocks = iter([(0, merged, before)])
    remote.apply(Change(blocks, discards=False, is_whole=True, merge=b"merge"))
    await remote.wait_up_to_date(200)
    assert remote.is_up_to_date
    torch.testing.assert_close(remote.read(), merged + extra)
    assert bool(list(blocks)) == (between == "nothing")
