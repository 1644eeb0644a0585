"""A process from the fork server behaves like a fresh one in what other tests rely on."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from gossamer.common.processes import module_command
from tests.process.internet import Place, internet

pytestmark = [
    pytest.mark.system,
    pytest.mark.usefixtures("preloaded"),
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux uses the fork server"),
]

WAITS_FOR_INPUT = module_command("gossamer.node.trainer.main")


def test_a_command_has_its_own_streams_environment_folder_and_exit_code(tmp_path):
    (tmp_path / "gossamer_probe.py").write_text(
        "import os, sys; print(input(), os.environ['WORD'], os.getcwd(), 'torch' in sys.modules); sys.exit('failed')"
    )
    done = subprocess.run(
        module_command("gossamer_probe"),
        input="one",
        env=os.environ | {"WORD": "two", "PYTHONPATH": str(tmp_path)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout, done.stderr) == (1, f"one two {tmp_path} True\n", "failed\n")


def test_a_process_shows_its_command_and_can_be_killed():
    with subprocess.Popen(WAITS_FOR_INPUT, stdin=subprocess.PIPE) as process:
        assert psutil.Process(process.pid).cmdline()[:4] == WAITS_FOR_INPUT
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.01)
        process.kill()
        assert process.wait() == -signal.SIGKILL
    assert not psutil.pid_exists(process.pid)


def test_a_process_runs_in_its_network_namespace():
    with (
        internet([Place(1, 20)]) as (name,),
        subprocess.Popen(["ip", "netns", "exec", name, *WAITS_FOR_INPUT], stdin=subprocess.PIPE) as process,
    ):
        assert os.path.samefile(f"/proc/{process.pid}/ns/net", f"/run/netns/{name}")
