"""A one-byte fine-tune with real processes, from ``run --one-byte`` to an export that peft loads."""

import contextlib
import json

import peft
import pytest
import torch
import transformers
import trio

from gossamer.cli.testnet.node_process import free_ports
from tests.process.observations import states_agree
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, gossamer, until
from tests.training.one_byte.adapters import write_texts
from tests.training.tiny_models import CHATML, save_model

pytestmark = pytest.mark.system

STEPS = 100_000
"""The run ends on request, long before this step."""
HELD_OUT = ["file 1 line 2 file 3", "file 30 line 7 file 11 line 5"]


async def command(*arguments):
    result = await trio.to_thread.run_sync(gossamer, *arguments, "--json")
    assert result.returncode == 0, result.stdout + result.stderr
    return json.loads(result.stdout.splitlines()[-1])


@torch.no_grad()
def loss_of(model, folder):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    rows = [torch.tensor([[*tokenizer.encode(text), tokenizer.eos_token_id]]) for text in HELD_OUT]
    return sum(float(model(row, labels=row).loss) * (row.numel() - 1) for row in rows) / sum(
        row.numel() - 1 for row in rows
    )


@pytest.mark.timeout(900)
async def test_run_join_pause_kill_resume_finish_export_and_continue(tmp_path):
    base, data = tmp_path / "base", tmp_path / "data"
    save_model(base, "llama", chat=CHATML)
    data.mkdir()
    write_texts(data / "train.jsonl")
    (data / "valid.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in HELD_OUT))
    founder, joiner = SingleNode(tmp_path, "founder"), SingleNode(tmp_path, "joiner")
    for node in (founder, joiner):
        node.home.config_file.write_text("lan = false\nupnp = false\n")
    at_founder, at_joiner = ("--home", founder.home.data_folder), ("--home", joiner.home.data_folder)
    listen, other_listen = (("--listen", f"/ip4/127.0.0.1/tcp/{port}") for port in free_ports(2))
    mixture = ("--data", data, "--data", write_texts(tmp_path / "other.jsonl", "line"), "--mix", "80,20")
    job = ("--model", base, "--one-byte", *mixture, "--share-data", "--steps", STEPS, "--private")

    with founder.running(*map(str, job), *listen, "--wait-for", "2"), contextlib.ExitStack() as stack:
        await until([founder], lambda statuses: statuses[0].records is not None)
        invite = (await command("invite", *at_founder))["invite"]
        with joiner.running(invite, *other_listen, "--forward-only", verb="join"):
            await until([founder, joiner], lambda statuses: all(each.step > 20 for each in statuses))
            paused = await command("pause", *at_joiner)
            await command("notice", "see you tomorrow", *at_founder)
            await until([founder, joiner], lambda statuses: statuses[1].notice)
            assert "one-byte mode" in joiner.status.model
            await until([founder], lambda statuses: statuses[0].peers[0].phase == "paused")
            await command("pause", *at_founder)  # That leaves the cores to the restart.
        # The joiner was killed. It remembers its options and its pause.
        stack.enter_context(joiner.running())
        (again,) = await until([joiner], lambda statuses: statuses[0].phase == "paused")
        assert again.step == paused["step"]
        for at in (at_joiner, at_founder):
            await command("resume", *at)
        await until([joiner], lambda statuses: statuses[0].step > paused["step"])
        await command("finish", "--now", *at_joiner)
        both = await until(
            [founder, joiner],
            lambda statuses: all(each.result for each in statuses) and states_agree(statuses),
        )
        assert [each.records.forward_only for each in both] == [False, True]
        assert [(each.run_step, each.reading.members) for each in both] == [(STEPS, 2)] * 2
        assert both[0].peers[0].records == both[1].step
        assert both[0].curve.points[-1].step == both[0].step
        reported = (await command("eval", "--which", "anchor", *at_founder))["loss"]
        assert reported < founder.status.loss_at_start - 0.01
        result = founder.status.result
        assert (result.loss_after, result.member_count) == (reported, 2)
        running = await command("export", "--out", tmp_path / "running", *at_joiner)
        for node in (founder, joiner):
            await command("stop", "--home", node.home.data_folder)
            assert await trio.to_thread.run_sync(node.process.wait, WAIT_S_MAX) == 0

    await command("picture", "--out", tmp_path / "run.png", *at_founder)
    stopped = await command("export", "--out", tmp_path / "stopped", *at_founder)
    assert stopped["weights_hash"] == running["weights_hash"] == both[0].records.state
    assert (
        len({(tmp_path / name / "adapter_model.safetensors").read_bytes() for name in ("running", "stopped")})
        == 1
    )
    adapted = peft.PeftModel.from_pretrained(
        transformers.AutoModelForCausalLM.from_pretrained(base), tmp_path / "stopped"
    )
    assert loss_of(adapted, tmp_path / "stopped") == pytest.approx(reported, rel=1e-4)
    assert f"Held-out loss after | {reported:.4f}" in (tmp_path / "stopped" / "README.md").read_text()
    untrained = transformers.AutoModelForCausalLM.from_pretrained(base)
    assert loss_of(untrained, tmp_path / "stopped") == pytest.approx(result.loss_before, rel=1e-4)
    from_disk = await command("eval", "--which", "base", *at_founder)
    assert from_disk["loss"] == pytest.approx(result.loss_before, rel=1e-4)

    await command("export", "--out", tmp_path / "whole", "--merged", *at_founder)
    whole = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "whole")
    assert loss_of(whole, tmp_path / "whole") == pytest.approx(reported, rel=1e-3)
    assert (await command("chat", "file 1", "--max-tokens", "4", *at_founder))["tokens"] <= 4

    refused = gossamer("train", "continue", tmp_path / "more.toml", "--learning-rate", "1e-4", *at_founder)
    assert "step_size" in refused.stderr
    await command("train", "continue", tmp_path / "more.toml", "--steps", "20", *at_founder)
    with founder.running("--run", str(tmp_path / "more.toml"), *listen):
        (more,) = await until(
            [founder], lambda statuses: statuses[0].steps_total == 20 and statuses[0].loss_at_start
        )
        assert more.loss_at_start == pytest.approx(reported, rel=1e-4)
        assert (await command("eval", "--which", "base", *at_founder))["loss"] == pytest.approx(
            result.loss_before, rel=1e-4
        )
