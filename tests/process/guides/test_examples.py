"""Runs each program in examples/ with a real node."""

import gc
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from gossamer.node.home.folder import Home

pytestmark = [
    pytest.mark.system,
    pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning:lightning"),
]

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    settings = {"HOME": tmp_path / "home", "LISTEN": "/ip4/127.0.0.1/tcp/0", "LAN": "false", "UPNP": "false"}
    for name, value in settings.items():
        monkeypatch.setenv(f"GOSSAMER_{name}", str(value))
    for name in ("PL_GLOBAL_SEED", "PL_SEED_WORKERS"):  # Lightning sets them.
        monkeypatch.setenv(name, "0")
    monkeypatch.setattr(sys, "argv", ["example"])
    monkeypatch.chdir(tmp_path)
    gc.freeze()  # A Trainer collects garbage several times.
    yield
    assert Home.locate(None, os.environ).lock_holder() is None


def result(output):
    return float(re.findall(r"^held-out \w+: (.*)$", output, re.MULTILINE)[-1])


def test_own_loop(capsys):
    program = runpy.run_path(str(EXAMPLES / "own_loop.py"))
    assert result(capsys.readouterr().out) > 0.9
    assert program["swarm"].step == program["STEPS"]


@pytest.mark.parametrize(
    ("name", "lowest", "highest"), [("with_trainer.py", 1.0, 3.0), ("with_lightning.py", 0.85, 1.0)]
)
def test_trainer_alone_ends_with_the_weights_that_it_reaches_without_the_callback(
    capsys, name, lowest, highest
):
    member = runpy.run_path(str(EXAMPLES / name))["trainer"]
    assert lowest < result(capsys.readouterr().out) < highest
    (callback,) = (
        each for each in getattr(member, "callback_handler", member).callbacks if hasattr(each, "swarm")
    )
    assert callback.swarm.stats()["merges"] >= 2
    Path("plain.py").write_text((EXAMPLES / name).read_text().replace("[SwarmCallback(where)]", "[]"))
    plain = runpy.run_path("plain.py")["trainer"]
    torch.testing.assert_close(member.model.state_dict(), plain.model.state_dict())


def test_torchrun():
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    done = subprocess.run(
        [*launcher, "--nproc-per-node", "2", EXAMPLES / "with_torchrun.py"],
        env=os.environ | {"CUDA_VISIBLE_DEVICES": ""},
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert done.returncode == 0, done.stderr
    assert result(done.stdout) > 0.85
