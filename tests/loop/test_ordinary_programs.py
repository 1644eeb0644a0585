"""Programs as people write them, with real nodes. One model holds many cases, because a node is slow to start."""

import copy
import shutil
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest
import torch
from safetensors.torch import load_file
from torch import nn, optim

import gossamer
from gossamer.cli.main import main
from gossamer.loop.pacing import Pacing
from gossamer.node.home.folder import Home
from tests.loop.optimizers import DualAveraging, MasterSGD
from tests.loop.ordinary_program import SCHEDULERS, STEPS, Program, batch, step_scheduler
from tests.loop.watching import LOOPBACK, WAIT_S, run_program, status, wait_until

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]

OPTIMIZERS = {
    "sgd": lambda parameters: optim.SGD(parameters, 0.05, momentum=0.9, nesterov=True),
    "adamw": lambda parameters: optim.AdamW(parameters, 0.01, eps=1e-3),
    "rmsprop": lambda parameters: optim.RMSprop(parameters, 0.01, eps=1e-3),
    "adagrad": lambda parameters: optim.Adagrad(parameters, 0.05, eps=1e-3),
    "master": MasterSGD,
    "dual averaging": DualAveraging,
}
PRECISIONS = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16, "autocast": torch.float32}


def exported(home):
    assert main(["export", "--home", str(home), "--out", str(home / "out.safetensors")]) == 0
    return load_file(home / "out.safetensors")


class Table:
    """Small models in which every optimizer, scheduler and precision meets every other."""

    def __init__(self):
        torch.manual_seed(0)
        self.model, self.optimizers, self.schedulers = nn.ModuleDict(), [], []
        for (row, optimizer), (column, scheduler) in product(enumerate(OPTIMIZERS), enumerate(SCHEDULERS)):
            precision = list(PRECISIONS)[(row + column) % len(PRECISIONS)]
            name = f"{optimizer}/{scheduler}/{precision}"
            self.model[name] = nn.Linear(8, 4, dtype=PRECISIONS[precision])
            self.optimizers.append(OPTIMIZERS[optimizer](self.model[name].parameters()))
            self.schedulers.append(SCHEDULERS[scheduler](self.optimizers[-1]))

    def train(self, steps):
        for step in steps:
            inputs, labels = batch(step)
            for (name, part), optimizer, scheduler in zip(
                self.model.items(), self.optimizers, self.schedulers, strict=True
            ):
                optimizer.zero_grad()
                with torch.autocast("cpu", enabled=name.endswith("autocast")):
                    outputs = part(inputs.to(part.weight.dtype))
                nn.functional.cross_entropy(outputs.float(), labels).backward()
                optimizer.step()
                step_scheduler(scheduler, step)


def test_alone_every_optimizer_scheduler_and_precision_ends_as_without_gossamer_and_is_exported(
    homes, warnings
):
    member, plain = Table(), Table()
    with gossamer.Swarm(
        "table", member.model, member.optimizers, scheduler=member.schedulers, home=homes[0], **LOOPBACK
    ) as swarm:
        member.train(range(STEPS // 2))
        swarm.merge()
        member.train(range(STEPS // 2, STEPS))
    plain.train(range(STEPS))
    expected = dict(plain.model.state_dict())
    torch.testing.assert_close(dict(member.model.state_dict()), expected, rtol=0, atol=0)
    torch.testing.assert_close(exported(homes[0]), {name: each.float() for name, each in expected.items()})
    assert (swarm.step, warnings) == (STEPS, [])


TERMINATED = """
import signal, sys
from tests.loop.ordinary_program import Program
program = Program(1)
with program.swarm("first", sys.argv[1]):
    program.run(range(35))
    signal.raise_signal(signal.SIGTERM)
    program.run(range(35, 40))
"""


def test_a_program_resumes_after_sigterm_and_its_finished_run_stays_as_it_is(homes, warnings, tmp_path):
    home, plain, program = homes[0], Program(1), Program(2)
    assert run_program(tmp_path, TERMINATED, home).returncode == -signal.SIGTERM
    plain.run(range(35))
    with pytest.raises(gossamer.SwarmError, match="past the end of its scheduler OneCycleLR"):  # noqa: PT012, SIM117
        with program.swarm("first", home) as swarm:
            assert (swarm.step, program.rates) == (35, pytest.approx(plain.rates))
            torch.testing.assert_close(program.state_dict(), plain.state_dict())
            program.run(range(STEPS))
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    finished, again = copy.deepcopy(dict(program.state_dict())), Program(3)
    with again.swarm("first", home) as swarm:
        again.body.load_state_dict(Program(4).body.state_dict())
    assert [text.split(":")[0].split(",")[0] for text in warnings] == [
        "nothing was trained",
        "the weights were overwritten outside of an optimizer step",
    ]
    torch.testing.assert_close(dict(again.state_dict()), finished)
    stored = Program(5)
    stored.load_state_dict(exported(home))
    torch.testing.assert_close(dict(stored.state_dict()), finished)

    # Another run in the same home, and another run of the same name, are new.
    first_run, other = Home.at(home).remembered_run(), Program(3)
    initial = copy.deepcopy(other.state_dict())
    with other.swarm("second", home) as swarm:
        assert swarm.step == 0
        torch.testing.assert_close(other.state_dict(), initial)
        other.run(range(5))
    with again.swarm("first", home) as swarm:
        torch.testing.assert_close(dict(again.state_dict()), finished)
    shutil.rmtree(home)
    with Program(1).swarm("first", home):
        assert status(home)["run_id"] != first_run.hex()


def test_a_careless_newcomer_does_no_harm_and_a_member_may_stop_early(homes, warnings):
    founder, newcomer, entered = Program(1), Program(2, data=1), threading.Event()

    def join(invite):
        with newcomer.swarm(invite, homes[1], schedules=False) as swarm:
            torch.testing.assert_close(newcomer.state_dict(), founder.state_dict())
            entered.set()
            newcomer.body.load_state_dict(Program(3).body.state_dict())
            newcomer.run(range(3), schedules=False)
            swarm.merge()
            newcomer.middle.bias.data[0] = torch.nan
            swarm.merge()
            newcomer.run(range(3, 20), schedules=False)
            newcomer.body.load_state_dict(Program(3).body.state_dict())  # Like a best checkpoint.

    def held_out():
        with torch.no_grad():
            return sum(founder.loss(step) for step in range(-40, 0)) / 40

    with founder.swarm("careless", homes[0], schedules=False) as swarm:
        founder.run(range(300), schedules=False)
        swarm.close()
        swarm.start()
        losses = [held_out()]
        with ThreadPoolExecutor(1) as pool:
            joined = pool.submit(join, swarm.invite())
            wait_until(lambda: swarm.peers or joined.done())  # No step is taken meanwhile.
            wait_until(lambda: entered.is_set() or joined.done())
            deadline_s = time.perf_counter() + WAIT_S
            while not joined.done() and (len(warnings) < 3 or status(homes[1])["phase"] != "idle"):
                assert time.perf_counter() < deadline_s
                founder.run([swarm.step], schedules=False, pause_s=0.02)
                losses.append(held_out())
            founder.run(range(20), schedules=False)
            swarm.close()
            joined.result()
    assert [text.split(",")[0].split()[-1] for text in warnings] == ["step", "finite", "step"]
    assert max(losses) < 0.5 * Program(3).loss(0)
    torch.testing.assert_close(
        list(newcomer.body.parameters()), list(founder.body.parameters()), rtol=0, atol=0
    )


def test_a_member_with_less_data_pauses_and_members_with_the_same_batches_are_warned(
    homes, warnings, monkeypatch
):
    paused, invites, pause_s = set(), [], Pacing.pause_s

    def record_pause(*arguments):
        if seconds := pause_s(*arguments):
            paused.add(threading.current_thread())
        return seconds

    def train(where, home, steps, **options):
        program = Program(1)
        with program.swarm(where, home, schedules=False, steps=steps, slowdown_max=1e9, **options) as swarm:
            deadline_s = time.perf_counter() + WAIT_S
            while threading.main_thread() not in paused or len(warnings) < 2:
                assert time.perf_counter() < deadline_s
                program.run([swarm.step], schedules=False, pause_s=0.1)
        return program

    def join():
        wait_until(lambda: invites)
        return train(invites[0], homes[1], 2000)

    monkeypatch.setattr(Pacing, "pause_s", record_pause)
    monkeypatch.setattr(gossamer.Swarm, "_announce_wait", lambda swarm: invites.append(swarm.invite()))
    with ThreadPoolExecutor(1) as pool:
        longer = pool.submit(join)
        shorter = train("lengths", homes[0], 1000, wait_for=2)
        torch.testing.assert_close(list(longer.result().body.parameters()), list(shorter.body.parameters()))
    assert all("computes the same updates as" in text for text in warnings)
