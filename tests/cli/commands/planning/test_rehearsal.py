"""``testnet up --model`` plans the job that ``run --model`` does."""

import contextlib
import shlex
from pathlib import Path

import pytest
import typer
from msgspec.structs import replace

from gossamer.cli.common import command
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.inputs.new_run_options import NewRunOptions
from gossamer.cli.testnet import preparing
from gossamer.cli.testnet.members import prepare_nodes
from gossamer.node.planning import new_run, shared_machine
from gossamer.node.shared_data.origins import origin_of
from gossamer.p2p.identity.keys import Identity
from gossamer.training.devices.capabilities import DeviceCapabilities
from tests.cli.commands.canned import ENTRY
from tests.cli.commands.planning.new_models import INPUTS, starts  # noqa: F401
from tests.cli.testnet.launches import launch_plan

SWARM = Path("swarm")
JOBS = {
    "lora": ("--share-data", "--private", "--epochs", "2"),
    "scratch": ("--from-scratch", "--size", "1M", "--for", "90m"),
    "one-byte": ("--one-byte", "--steps", "30"),
    "public": ("--public", "--full", "--held-out", "5%"),
}


@pytest.fixture(autouse=True)
def machine_with_4_gib(monkeypatch):
    cpu = DeviceCapabilities("cpu", 4 << 30, fast_bf16=False, host_memory=4 << 30)
    monkeypatch.setattr(shared_machine, "detect_capabilities", lambda _: cpu)
    monkeypatch.setattr(preparing, "inspecting_trainer", lambda *_: contextlib.nullcontext())


@pytest.mark.sweep
@pytest.mark.parametrize("job", JOBS)
def test_a_testnet_plans_the_same_job_as_the_real_run(gossamer, starts, job):  # noqa: F811
    plan = launch_plan(SWARM, "-n", 4, *INPUTS, *JOBS[job])
    _, *real_run = shlex.split(plan.real_run)
    for arguments in (["run", *INPUTS, *JOBS[job]], real_run):
        done = gossamer(*arguments, "--bootstrap", ENTRY)
        assert done.code == ExitCode.OK, done.err
    real = starts[0].spec  # A testnet has a key of its own.
    rehearsed = replace(plan.spec, stewards=real.stewards, founder=real.founder)
    if rehearsed.one_byte:  # Each founder calibrates a subspace of its own.
        rehearsed = replace(rehearsed, one_byte=replace(rehearsed.one_byte, base=real.one_byte.base))
    assert [each.spec for each in starts] == [rehearsed, rehearsed]


def test_every_option_is_repeated_in_the_command_for_the_real_run():
    app = typer.Typer(add_completion=False)
    parsed = []

    @command(app)
    def parse(common, options: NewRunOptions):
        parsed.append(options)

    values = {
        "--sized-for": "cpu",
        "--size": "1234567",
        "--cards": "2x4090",
        "--for": "90m",
        "--traffic": "none",
        "--held-out": "0",
        "--language": "cy",
        "--pair-columns": "right=A,wrong=B",
        "--learning-rate": "0.001",
        "--steward": Identity.generate().peer,
    }
    for option in typer.main.get_command(app).params:
        if option.rich_help_panel != "Global options":
            (flag,) = option.opts
            arguments = [flag] if option.is_flag else [flag, values.get(flag, "16")]
            app(arguments, standalone_mode=False)
            assert parsed[-1].arguments() == arguments
    assert len(parsed) > 15


def test_repeating_the_command_resumes_and_another_job_needs_fresh(gossamer):
    first = launch_plan(SWARM, *INPUTS, "--steps", 30)
    prepare_nodes(first)
    assert launch_plan(SWARM, *INPUTS).spec == first.spec
    assert "--fresh" in gossamer("testnet", "up", *INPUTS, "--steps", "40").err
    other = launch_plan(SWARM, *INPUTS, "--steps", 40, "--fresh").spec
    assert (other.name, other.train.steps) == (first.spec.name, 40)


def test_first_node_is_the_steward_of_a_public_rehearsal():
    plan = launch_plan(SWARM, *INPUTS, "--public", "--steps", 30, "--alone", 1)
    swarm, _ = prepare_nodes(plan)
    assert plan.spec.stewards == (Identity.load(swarm[0].home.identity_file).peer,)
    assert launch_plan(SWARM, *INPUTS, "--public", "--alone", 1).spec == plan.spec


@pytest.mark.parametrize("inputs", [INPUTS, ()])
def test_first_node_is_the_founder_of_a_private_testnet(inputs):
    plan = launch_plan(SWARM, *inputs, "--steps", 30)
    swarm, _ = prepare_nodes(plan)
    assert plan.spec.founder == Identity.load(swarm[0].home.identity_file).peer


def test_baseline_reads_as_many_epochs_as_the_whole_swarm():
    Path("text.txt").write_text("".join(f"line {number}\n" for number in range(30_000)))
    plan = launch_plan(SWARM, "-n", 2, "--alone", 1, "--data", "text.txt", "--epochs", 2)
    assert plan.alone_spec.train.steps == pytest.approx(2 * plan.spec.train.steps, rel=0.05)


def test_all_nodes_find_the_sources_of_a_mixture():
    Path("more.txt").write_text("".join(f"line {number}\n" for number in range(3000)))
    plan = launch_plan(SWARM, *INPUTS, "--data", "more.txt", "--mix", "3,1", "--share-data", "--alone", 1)
    swarm, alone = prepare_nodes(plan)
    origins = {origin_of(node.home, plan.spec.mixed_sources[0]) for node in swarm + alone}
    assert origins == {Path("more.txt").resolve()}


def test_too_many_nodes_are_refused_before_the_model_is_downloaded(gossamer, monkeypatch):
    monkeypatch.delattr(new_run, "fit_to_device")
    refused = gossamer("testnet", "up", "-n", "20", *INPUTS)
    assert "20 nodes do not fit" in refused.err
    assert "--nodes 8 " in refused.err


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ((*INPUTS, "--run", "run.toml"), "its own run spec"),
        ((*INPUTS, "--base", "model"), "--base"),
        ((*INPUTS, "--one-byte", "--public"), "nobody can check a probe"),
        (("--model", "model"), "--data PATH"),
        (("--run", "run.toml", "--context", "16"), "--context can only describe a new"),
    ],
)
def test_both_commands_refuse_the_same_options(gossamer, options, reason):
    for words in (("run",), ("testnet", "up")):
        refused = gossamer(*words, *options)
        assert (refused.code, reason in refused.err) == (ExitCode.USAGE, True), refused.err
