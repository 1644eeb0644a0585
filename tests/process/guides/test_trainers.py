"""Two members with real nodes, whose programs use the trainers of transformers and TRL."""

import contextlib
import json
import multiprocessing
import os
import pkgutil
import re
import signal
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from gossamer.cli.main import main
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import NoDaemon, call
from gossamer.node.home.folder import Home
from tests.callbacks import tiny_chat
from tests.loop.watching import WAIT_S

pytestmark = pytest.mark.system

MEMBERS = "tests.process.guides.members"
"""It is not imported here, because every worker that collects this file would import TRL."""
STEPS = 20
EXAMPLES = Path(__file__).parents[3] / "examples"
LOOPBACK = {"LISTEN": "/ip4/127.0.0.1/tcp/0", "LAN": "false", "UPNP": "false", "DASHBOARD_PORT": "0"}


class RunMember:
    """Becomes the function ``run`` of ``MEMBERS`` when it is unpickled."""

    def __reduce__(self):
        return pkgutil.resolve_name, (f"{MEMBERS}:run",)


@pytest.fixture(scope="module")
def forking(tmp_path_factory):
    """Importing TRL takes longer than a program runs, so it is done once for all of them."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([MEMBERS])
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HUB_OFFLINE", "1")
        patch.setenv("HF_HOME", str(tmp_path_factory.mktemp("hub")))
        patch.setenv("CUDA_VISIBLE_DEVICES", "")
        patch.setenv("PYTHONPATH", str(EXAMPLES.parent), prepend=os.pathsep)
        yield context


@pytest.fixture
def run_pair(forking, fork_server, tmp_path):
    """Run a program as the founder and as its friend, each with its own arguments, and return their folders."""
    folders, programs = [tmp_path / "ada", tmp_path / "bo"], []
    joined = forking.Barrier(2)

    def start(program, folder, barrier, *arguments):
        folder.mkdir()
        settings = LOOPBACK | {"HOME": str(folder / "home"), "WAIT_FOR": "2" if barrier else "1"}
        given = program, folder, settings, barrier, fork_server, *arguments
        programs.append(forking.Process(target=RunMember(), args=given))
        programs[-1].start()

    def invite():
        while programs[0].is_alive():
            with contextlib.suppress(GossamerError):
                return call(Home.at(folders[0] / "home").control_socket, "invite")["invite"]
            time.sleep(0.1)
        pytest.fail("the founder has ended")

    def run_pair(program, founder, friend, *, late_until=None):
        barrier = None if late_until else joined
        start(program, folders[0], barrier, "run", *founder)
        assert late_until is None or late_until.wait(WAIT_S)
        start(program, folders[1], barrier, invite(), *friend)
        while None in (codes := [each.exitcode for each in programs]) and not any(codes):
            time.sleep(0.1)
        assert codes == [0, 0]
        return folders

    yield run_pair
    for program, folder in zip(programs, folders, strict=False):
        program.kill()
        with contextlib.suppress(NoDaemon):
            os.kill(call(Home.at(folder / "home").control_socket, "status")["pid"], signal.SIGKILL)


def state(folder):
    return json.loads((folder / "out" / "trainer_state.json").read_text())


def run_example(run_pair, folder, name, rows, *options):
    """Return each member's status and logs, once both have ended with the same trained adapter."""
    (data := folder / "data").mkdir()
    (data / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))
    arguments = [str(EXAMPLES / name), "--model", tiny_chat.save_model(folder / "model"), "--data", str(data)]
    arguments += ["--max_steps=4", "--learning_rate=0.01", "--gradient_accumulation_steps=1", *options]
    folders = run_pair("example", arguments, [*arguments, "--seed=1"])
    first, second = (load_file(each / "out" / "adapter_model.safetensors") for each in folders)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert any(values.any() for key, values in first.items() if "lora_B" in key)
    return [((each / "status.txt").read_text(), state(each)["log_history"][:-1]) for each in folders]


def test_grpo_example_merges_while_it_reuses_rollouts(run_pair, tmp_path):
    options = ["--num_iterations=2", "--max_completion_length=2", "--per_device_train_batch_size=32"]
    for status, logs in run_example(run_pair, tmp_path, "with_grpo.py", tiny_chat.PROBLEMS, *options):
        assert re.search(r"^logged +reward 0\.\d+", status, re.MULTILINE)
        assert "reward" not in logs[-1]  # The step after the merge has generated nothing.


def test_dpo_example_keeps_its_reference_model(run_pair, tmp_path):
    pairs, options = tiny_chat.PAIRS[:2], ["--logging_steps=1", "--beta=1"]
    references = []
    for status, logs in run_example(run_pair, tmp_path, "with_dpo.py", pairs, *options):
        assert re.search(r"^logged +rewards/accuracies", status, re.MULTILINE)
        assert logs[-1]["rewards/margins"] > 0.01
        references += [entry["logps/chosen"] - entry["rewards/chosen"] for entry in logs]
    assert references == pytest.approx([references[0]] * len(references), abs=1e-3)


def test_member_that_stops_early_and_loads_its_best_checkpoint_changes_only_its_own_model(forking, run_pair):
    has_stopped = forking.Event()
    stopped, other = run_pair("trainer", [STEPS, True, has_stopped], [STEPS, False, has_stopped])
    assert (state(stopped)["global_step"], state(other)["global_step"]) == (4, STEPS)

    def weight(folder, checkpoint=""):
        return load_file(folder / "out" / checkpoint / "model.safetensors")["weight"]

    assert torch.equal(weight(stopped), weight(stopped, "checkpoint-2"))
    assert torch.equal(weight(stopped, "checkpoint-4"), weight(other))
    assert weight(other).min() > 2 * weight(stopped).max()
    for folder in (stopped, other):
        main(["export", "--home", str(folder / "home"), "--out", str(folder / "run.safetensors")])
        torch.testing.assert_close(load_file(folder / "run.safetensors")["weight"], weight(other))


@pytest.mark.parametrize("library", ["trainer", "lightning", "trl"])
def test_late_member_with_little_data_trains_for_the_rest_of_the_run(forking, run_pair, library):
    is_validating, has_joined = forking.Event(), forking.Event()
    courses = [[library, is_founder, is_validating, has_joined] for is_founder in (True, False)]
    folders = run_pair("epochs", *courses, late_until=is_validating)
    founder, late = (load_file(each / "result.safetensors") for each in folders)
    assert founder["steps"] == 240
    assert 10 <= late["steps"] <= 12
    assert torch.equal(founder["weight"], late["weight"])
    assert founder["weight"][1:].ne(0).all()  # In the constant, only the late member's data moves these.
