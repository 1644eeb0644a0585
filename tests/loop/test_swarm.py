"""Training loops with real nodes. Each member's loop is a thread of the test."""

import copy
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from msgspec import UNSET
from msgspec.structs import replace
from safetensors.torch import load_file
from torch import nn

import gossamer
from gossamer.cli.main import main
from gossamer.loop.launcher import NodeLauncher
from gossamer.node.daemon.control.socket import call
from gossamer.node.home.folder import Home
from gossamer.training.spec.defaults import custom_run, is_for_strangers
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.tensor_table import TensorEntry, pack_table
from tests.loop.watching import LOOPBACK, WAIT_S, run_program, status, wait_until

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]


class Loop:
    """A classifier with BatchNorm, two optimizers and a schedule."""

    def __init__(self, seed, width=64):
        self.rng = torch.Generator().manual_seed(seed)
        self.model = nn.Sequential(
            nn.Linear(16, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, 4)
        )
        for parameter in self.model[::3].parameters():
            nn.init.normal_(parameter, std=0.1, generator=self.rng)
        self.optimizers = [
            torch.optim.SGD(self.model[:3].parameters(), 0.05, momentum=0.5),
            torch.optim.Adam(self.model[3].parameters(), 0.01),
        ]
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizers[1], 0.9999)
        self.steps = 0

    def swarm(self, where, home, **options):
        return gossamer.Swarm(
            where, self.model, self.optimizers, scheduler=self.scheduler, home=home, **LOOPBACK, **options
        )

    def loss(self, rows=16):
        inputs = torch.randn(rows, 16, generator=self.rng)
        return nn.functional.cross_entropy(self.model(inputs), inputs[:, :4].argmax(1))

    def train(self, steps):
        for _ in range(steps):
            self.model.zero_grad()
            self.loss().backward()
            for optimizer in self.optimizers:
                optimizer.step()
            self.scheduler.step()
            self.steps += 1

    def train_until(self, condition):
        deadline_s = time.perf_counter() + WAIT_S
        while not condition():
            assert time.perf_counter() < deadline_s
            self.train(1)
            time.sleep(0.01)


def change_new_runs(monkeypatch, section, **values):
    def new_run(*arguments, **options):
        spec = custom_run(*arguments, **options)
        return replace(spec, **{section: replace(getattr(spec, section), **values)})

    monkeypatch.setattr("gossamer.loop.member.custom_run", new_run)


def assert_same(first, second):
    torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=0)


def test_alone_a_loop_trains_as_without_gossamer_through_interruptions_and_the_death_of_its_node(
    homes, warnings
):
    home, loop = homes[0], Loop(0)
    with pytest.raises(KeyboardInterrupt), loop.swarm("alone", home) as swarm:  # noqa: PT012
        loop.train(20)
        swarm.merge()
        loop.train(5)
        raise KeyboardInterrupt
    with pytest.raises(gossamer.SwarmError, match=r"0\.weight has the shape \(8, 16\) here") as refused:
        Loop(0, width=8).swarm("alone", home).start()
    assert "fix: build the model as the other members do" in str(refused.value)

    # The cell runs again, after one that has damaged the model.
    nn.init.zeros_(loop.model[0].weight)
    with loop.swarm("alone", home) as swarm:
        assert swarm.step == 25
        swarm.log(loss=-1.5, accuracy=torch.tensor(0.5))
        loop.train_until(lambda: status(home)["logged"])
        assert (status(home)["loss"], status(home)["logged"]) == (-1.5, {"accuracy": 0.5})
        swarm.merge()
        pid = status(home)["pid"]
        os.kill(pid, signal.SIGKILL)
        loop.train_until(lambda: warnings)
        assert status(home)["pid"] != pid
        loop.train(10)
        assert swarm.step == loop.steps
    assert warnings == ["lost the connection to the node; training continues when it is back"]
    assert Home.at(home).lock_holder() is None
    plain = Loop(0)
    plain.train(loop.steps)
    assert_same(loop, plain)
    out = home / "out.safetensors"
    assert main(["export", "--home", str(home), "--out", str(out)]) == 0
    torch.testing.assert_close(load_file(out), dict(loop.model.state_dict()), check_dtype=False)


def test_a_loop_waits_while_its_node_has_no_seat(homes, warnings, tmp_path, monkeypatch):
    crowded, loop, is_seated_again = tmp_path / "crowded", Loop(0), threading.Event()
    monkeypatch.setenv("CROWDED_FILE", str(crowded))
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("crowded")), prepend=os.pathsep)

    def take_the_seat_for_a_while():
        try:
            crowded.touch()
            wait_until(lambda: any("has no seat" in warning for warning in warnings))
            steps = loop.steps
            time.sleep(1)
            return loop.steps - steps, status(homes[0])["phase"]
        finally:
            crowded.unlink()
            is_seated_again.set()

    with loop.swarm("seats", homes[0]), ThreadPoolExecutor(1) as pool:
        seatless = pool.submit(take_the_seat_for_a_while)
        loop.train_until(is_seated_again.is_set)
        loop.train(3)
        steps, phase = seatless.result()
    assert (steps <= 1, phase) == (True, "waiting")


def test_a_new_run_is_open_only_on_request(homes, warnings):
    with Loop(0).swarm("open", homes[0], private=False) as swarm:
        assert (status(homes[0])["private"], warnings) == (False, [])
        assert "&expires=" in swarm.invite()


def test_a_public_run_has_the_rules_for_strangers(homes):
    launcher = NodeLauncher("listed", homes[0], {"public": True}, private=None)
    model = CustomSpec(tensors=pack_table([TensorEntry("weight", (4,), "weight", ())]), parameters=4)
    spec = launcher.create_run(lambda name: custom_run(name, model, every_steps=2, seed=0))
    assert is_for_strangers(spec)
    assert not launcher.home.swarm_key_file(launcher.run).exists()


@pytest.mark.parametrize("shards", [UNSET, 4], ids=["whole", "shards"])
def test_two_members_end_with_the_same_weights(homes, monkeypatch, shards):
    change_new_runs(monkeypatch, "outer", shards=shards)
    first, second, joined = Loop(1), Loop(2), threading.Event()
    with first.swarm("pair", homes[0]) as swarm, ThreadPoolExecutor(1) as pool:
        assert status(homes[0])["private"]
        first.train(100)
        swarm.merge()
        merged, invite = copy.deepcopy(first), swarm.invite()
        wait_until(lambda: status(homes[0])["step"] == 100)

        def join_late():
            with second.swarm(invite, homes[1]) as late:
                entry = late.step, second.scheduler.last_epoch, late.peers, len(late.sampler(range(100)))
                torch.testing.assert_close(second.model[1].running_var, merged.model[1].running_var)
                joined.set()
                second.train_until(lambda: contributed(homes[1]) >= 6)
            return entry

        def contributed(home):
            return min(member["merges"] for member in status(home)["contributions"]["members"])

        late = pool.submit(join_late)
        wait_until(lambda: joined.is_set() or late.done())
        wait_until(
            lambda: late.done() or contributed(homes[1]) >= 2
        )  # The first loop is stalled in the meantime.
        first.train_until(lambda: late.done() or status(homes[1])["phase"] == "idle")
        first.train(7)
        peer, stats = status(homes[0])["peer"], swarm.stats()
        swarm.close()
        step, scheduler_step, peers, examples = late.result()
    assert (scheduler_step, peers, examples) == (step, [peer], 50)
    assert step == 100
    assert min(stats.values()) > 0
    assert_same(first, second)
    first.model.eval()
    assert first.loss(2000) < 0.5 * Loop(1).loss(2000)


def test_loops_that_trained_in_turn_continue_from_the_mean_and_keep_their_branches(
    homes, tmp_path, monkeypatch
):
    def leave(swarm, home):
        swarm.close(wait=False)
        assert not main(["stop", "--home", str(home)])

    change_new_runs(
        monkeypatch, "merge", period_s=3.0
    )  # The second member waits three periods for the first.
    loops = Loop(0), Loop(1)
    with loops[0].swarm("turns", homes[0]) as swarm:
        invite = swarm.invite()
        with loops[1].swarm(invite, homes[1]) as second:
            leave(second, homes[1])
        loops[0].train(300)
    with loops[1].swarm(invite, homes[1]):
        loops[1].train(100)
    apart = [loop.model[3].weight.detach().clone() for loop in loops]

    def exported(home, *options):
        assert not main(["export", "--home", str(home), "--out", str(tmp_path / "out.safetensors"), *options])
        return load_file(tmp_path / "out.safetensors")["3.weight"].clone()

    with loops[0].swarm("turns", homes[0]), loops[1].swarm(invite, homes[1]) as second:
        wait_until(lambda: len({status(home)["last_merge"]["record"] for home in homes}) == 1)
        torch.testing.assert_close(exported(homes[1]), 0.75 * apart[0] + 0.25 * apart[1], rtol=0, atol=0.02)
        torch.testing.assert_close(exported(homes[0], "--branch", "1"), apart[0], rtol=0, atol=1e-4)
        leave(second, homes[1])
    torch.testing.assert_close(exported(homes[1], "--branch", "1"), apart[1], rtol=0, atol=1e-4)


def test_mistakes_are_explained(homes, warnings, tmp_path):
    home, loop = homes[0], Loop(0)
    for where, cause in [("My Run", "not an invite, a run id or a name"), ("gossamer:join/1/abc", "invite")]:
        with pytest.raises(gossamer.SwarmError, match=cause):
            loop.swarm(where, home).start()
    with pytest.raises(gossamer.SwarmError, match="did you mean wait_for"):
        loop.swarm("mistakes", home, waitfor=2)
    with pytest.raises(gossamer.SwarmError, match=r"3\.bias was replaced"), loop.swarm("mistakes", home):  # noqa: PT012
        loop.train(3)
        code = f"from tests.loop.test_swarm import Loop; Loop(0).swarm('mistakes', {str(home)!r}).start()"
        second = run_program(tmp_path, code)
        loop.model[3].bias = nn.Parameter(torch.zeros(4))
        loop.train_until(lambda: False)
    assert f"another program (process {os.getpid()}) is already training in this home" in second.stderr

    loop = Loop(0)
    with loop.swarm("mistakes", home) as swarm:
        assert swarm.step > 3
        call(Home.at(home).control_socket, "stop")
        loop.train_until(lambda: warnings)
        loop.train(3)
    assert warnings[-2].startswith(
        "training continues alone, and nothing is merged any more: the node was stopped"
    )
    (backup,) = home.glob("runs/*/backups/*.safetensors")
    assert str(backup) in warnings[-1]
    assert torch.equal(load_file(backup)["3.weight"], loop.model[3].weight)
    assert Home.at(home).lock_holder() is None or status(home)["phase"] == "stopping"
