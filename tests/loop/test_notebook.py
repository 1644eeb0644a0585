"""The example notebook, in real Jupyter kernels."""

import contextlib
import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from gossamer.common.processes import module_environment
from tests.loop.watching import LOOPBACK, WAIT_S

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]

NOTEBOOK = json.loads((Path(__file__).parents[2] / "examples" / "notebook.ipynb").read_text("utf-8"))
CELLS = {cell["id"]: "".join(cell["source"]) for cell in NOTEBOOK["cells"] if cell["cell_type"] == "code"}


@contextlib.contextmanager
def notebook(home):
    """Yield a function that runs cells, or other code, and returns what they display."""
    from jupyter_client.manager import run_kernel

    settings = {f"GOSSAMER_{key.upper()}": str(value).lower() for key, value in LOOPBACK.items()}
    environment = module_environment() | settings | {"IPYTHONDIR": os.fspath(home.parent / "ipython")}

    def run(*cells):
        messages = []
        for cell in cells:
            reply = kernel.execute_interactive(
                CELLS.get(cell, cell), timeout=WAIT_S, output_hook=messages.append
            )
            assert reply["content"]["status"] == "ok", "\n".join(reply["content"]["traceback"])
        contents = [message["content"] for message in messages]
        return "\n".join(each.get("text") or each.get("data", {}).get("text/plain", "") for each in contents)

    with run_kernel(env=environment, cwd=home.parent, startup_timeout=WAIT_S) as kernel:
        run("settings", f"HOME = Path({str(home)!r})")
        yield run


def accuracy_in(shown):
    return float(re.search(r"final accuracy: ([\d.]+)", shown)[1])


@pytest.mark.timeout(600)
def test_the_notebook_starts_a_run_resumes_it_in_a_new_kernel_and_joins_it(homes, monkeypatch):
    monkeypatch.setattr("jupyter_client.launcher.Popen", subprocess.Popen)  # Kernels are preloaded too.
    with notebook(homes[0]) as founder:
        shown = founder(*list(CELLS)[1:])
    assert "<Swarm points: open, step 500 of 1,000, 0 other members" in shown
    assert "<Swarm points: closed, step 1,000 of 1,000" in shown
    assert "gossamer: warning" not in shown
    assert accuracy_in(shown) > 0.9

    with notebook(homes[0]) as founder, notebook(homes[1]) as friend:
        shown = founder("STEPS = 1020", "model", "optimizer", "join")
        assert "open, step 1,000 of 1,020" in shown
        invite = re.search(r"gossamer:join/\S+", shown)[0]
        assert "1 other member," in friend(f"WHERE, STEPS = {invite!r}, 1020", "model", "optimizer", "join")
        assert "step 1,020" in friend("optimizer", "train", "swarm.merge()")
        founder("swarm.close(wait=False)")
        assert accuracy_in(friend("leave")) > 0.8
