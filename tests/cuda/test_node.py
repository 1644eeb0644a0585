"""Whole nodes train each job through graphs, across merges, evaluations, a pause and the replay's writer."""

import contextlib
import json
import subprocess
import sys
import time
from pathlib import Path

import pytest
import transformers

from gossamer.cli.main import main
from tests.cuda.adaptations import GRAPH_LOG
from tests.training.families import TEXT
from tests.training.tiny_models import CHATML, CONFIGS, save_model

WAIT_S_MAX = 900
SHAPE = TEXT | {"hidden_size": 128, "head_dim": 64, "max_position_embeddings": 512}
JOBS = {
    "teaching": "--data text.jsonl --rank 16",
    "fine-tuning": "--data chats.jsonl",
    "pretraining": "--data text.jsonl --from-scratch --size 1M",
}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = {
        "UPNP": "false",
        "LAN": "false",
        "LISTEN": "/ip4/127.0.0.1/tcp/0",
        "HOME": str(tmp_path / "home"),
    }
    for name, value in (settings | {"LOW_PRIORITY": "false", "COMPILE": "false"}).items():
        monkeypatch.setenv(f"GOSSAMER_{name}", value)
    monkeypatch.setenv(GRAPH_LOG, str(tmp_path / "graphs"))
    Path("graphs").touch()
    monkeypatch.setitem(CONFIGS, "wide", lambda: transformers.LlamaConfig(**SHAPE))
    save_model(tmp_path / "base", "wide", chat=CHATML)
    texts = (" ".join(f"file {n} has line {n * k}." for k in range(5 + n % 40)) for n in range(2000))
    Path("text.jsonl").write_text("".join(json.dumps({"text": each}) + "\n" for each in texts))
    assert main(["data", "sample", "chats.jsonl"]) == 0


@pytest.mark.timeout(3 * WAIT_S_MAX)
@pytest.mark.parametrize("job", JOBS)
def test_a_node_trains_through_graphs(folder, capfd, job):
    command = f"-m gossamer run --model ./base --context 256 --steps 20000 --device cuda {JOBS[job]}"

    def ask(*words):
        capfd.readouterr()
        return json.loads(capfd.readouterr().out) if main([*words, "--json"]) == 0 else None

    def wait_for(condition):
        end_s = time.perf_counter() + WAIT_S_MAX
        while not ((status := ask("status")) and condition(status)):
            assert node.poll() is None, Path("log").read_text()[-3000:]
            assert time.perf_counter() < end_s, Path("log").read_text()[-3000:]
            time.sleep(1)

    def uses():
        return Path("graphs").read_text().split()

    def trains_on():
        seen = len(uses())
        wait_for(lambda status: status.get("step") and uses()[seen:].count("training") > 20)

    with Path("log").open("w") as log, contextlib.ExitStack() as stack:
        node = stack.enter_context(
            subprocess.Popen([sys.executable, *command.split()], stdout=log, stderr=log)
        )
        stack.callback(node.terminate)
        trains_on()
        assert ask("merge", "now")
        wait_for(lambda status: status["merges"])
        assert ask("eval")
        trains_on()
        if job == "teaching":
            wait_for(lambda _: "generation" in uses())
            assert uses()[uses().index("generation") - 1] == "release"
            trains_on()
        assert ask("pause")
        wait_for(lambda status: status["phase"] == "paused")
        assert ask("resume")
        trains_on()
    entries = [json.loads(line) for line in Path("log").read_text().splitlines() if line.startswith("{")]
    assert sum(each.get("event") == "the CUDA graphs passed their self-test" for each in entries) >= 2
    assert not [each for each in entries if each.get("level") in ("warning", "error")]
