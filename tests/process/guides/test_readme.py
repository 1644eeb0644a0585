"""Two friends fine-tune a model with the README's commands: run, join, resume and export."""

import json
import re
import shlex
import signal
from pathlib import Path

import pytest
import transformers
import trio

from gossamer.cli.main import main
from gossamer.cli.testnet.node_process import free_ports
from tests.process.readme_steps import logged, output, write_chats
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, until
from tests.training.tiny_models import CHATML, save_model

STEPS = 40


async def printed_invites(node):
    with trio.fail_after(WAIT_S_MAX):
        while True:
            log = (node.home.logs_folder / "node.log").read_text()
            if invites := re.findall(r"^(gossamer:join/\S+)\n", log, re.MULTILINE):
                return invites
            await trio.sleep(0.1)


@pytest.fixture
def new_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSAMER_HOME", str(tmp_path / "ada"))
    save_model(tmp_path / "model", "llama", chat=CHATML)
    config = Path("model/config.json")  # The sample needs a longer context with such a small vocabulary.
    config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 256}))
    assert main(["data", "sample", "chats.jsonl"]) == 0
    write_chats("more-chats.jsonl", range(600, 1200))


@pytest.mark.system
@pytest.mark.timeout(900)
async def test_two_friends_fine_tune_a_model_despite_a_crash(new_run, tmp_path):
    ada, bo = SingleNode(tmp_path, "ada"), SingleNode(tmp_path, "bo")
    for node, port in zip((ada, bo), free_ports(2), strict=True):
        node.home.config_file.write_text(f'listen = ["/ip4/127.0.0.1/tcp/{port}"]\n')
    founding = ("--model", "model", "--data", "chats.jsonl", "--steps", str(STEPS), "--wait-for", "2")
    founding += ("--slowdown-max", "1000")  # So short a run would not outlast a slow restart otherwise.
    with ada.running(*founding, "--display-name", "Ada"):
        advice = await logged(ada, "next steps")
        assert output("status", "--home", "ada")["phase"] in ("starting", "waiting")
        assert output(*shlex.split(advice["invite"])[1:])["invite"].startswith("gossamer:join/")
        await logged(ada, "waiting for members")
        (invite,) = await printed_invites(ada)
        preview = output("swarms", "show", invite, "--home", "bo")
        assert (preview["state"], preview["members"], preview["fits"]) == ("waiting", 1, True)
        assert preview["download_bytes"] > Path("model/model.safetensors").stat().st_size
        with bo.running(invite, "--data", "more-chats.jsonl", verb="join"):
            (before,) = await until([bo], lambda s: s[0].last_merge and s[0].checkpoint_step)
            bo.process.kill()
        with bo.running("--no-linger"):
            assert (await logged(bo, "resumed"))["step"] >= before.checkpoint_step
            ends = [await logged(node, "run finished") for node in (ada, bo)]
            assert await trio.to_thread.run_sync(bo.process.wait, WAIT_S_MAX) == 0
        for end in ends:
            assert end["loss_after"] < end["loss_before"]
            assert f"Ada ({ada.peer[-8:]})" in end["members"]
            assert end["member_count"] == 2
        exported = output(*shlex.split(ends[0]["export"])[1:])
        ada.process.send_signal(signal.SIGINT)
        assert await trio.to_thread.run_sync(ada.process.wait, WAIT_S_MAX) == 0
    assert (await logged(ada, "stopped"))["finished"]
    assert before.model == (await logged(bo, "run spec"))["model"] == "a local model with LoRA"
    with ada.running(*founding):
        (again,) = await until([ada], lambda s: s[0].pid == ada.process.pid and s[0].last_merge)
    assert (again.run_id, again.display_name) == (before.run_id, "Ada")

    assert await trio.to_thread.run_sync(main, ["export", "--home", "bo", "--out", "tuned", "--merged"]) == 0
    base, adas, bos = (
        transformers.AutoModelForCausalLM.from_pretrained(folder).model.layers[0].mlp.up_proj.weight
        for folder in ("model", exported["path"], "tuned")
    )
    assert adas.equal(bos)
    assert not adas.equal(base)
