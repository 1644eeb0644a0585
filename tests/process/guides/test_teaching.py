"""Real nodes teach a model streamed text, with adapters and rows that merge as those of a large model do."""

import json
import random
import tomllib
from pathlib import Path

import numpy as np
import peft
import pytest
import tomli_w
import torch
import transformers
import trio

from gossamer.training.spec.run_spec import load_run_spec
from tests.node.downloads.dataset_hub import REPOSITORIES, open_dataset_hub
from tests.process.readme_steps import logged, member, output, plan_streamed, write_chats
from tests.process.swarm import WAIT_S_MAX, merged_together, until
from tests.training.tiny_models import CHATML, save_model

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]

WORDS = ["ci", "cath", "buwch", "dafad", "afon", "mynydd", "haul", "glaw"]
MEMBER = ("--listen", "/ip4/127.0.0.1/tcp/0", "--device", "cpu")


def texts(count, words, seed):
    rng = random.Random(seed)
    return [" ".join(rng.choices(WORDS, k=words)) for _ in range(count)]


HELD_OUT = texts(40, 8, seed=0)


def json_lines(documents):
    return "".join(json.dumps({"text": text}) + "\n" for text in documents).encode()


def write_spec(file, founder):
    """Plan a run that lasts until it is finished, and give it small steps and a large model's merges."""
    data = ("--data", "acme/welsh", "--share-data", "--steps", "100000")
    plan_streamed(str(file), "--model", "base", "--lora", "--learning-rate", "0.003", *data, by=founder)
    spec = tomllib.loads(file.read_text())
    spec["train"]["batch"] = 1
    spec["outer"] = {"wire": "sign", "shards": 4}
    spec["exchange"] = {"every_steps": 5}
    file.write_text(tomli_w.dumps(spec))


async def teach():
    """Return the result at a member that joined with only the invite, and was killed once."""
    both = ada, bo = member("ada", apart=True), member("bo", apart=True)
    with ada.running("--run", "welsh.toml", "--base", "base", *MEMBER, "--wait-for", "2"):
        await until([ada], lambda _: True, seconds=2 * WAIT_S_MAX)
        with bo.running(output("invite", by=ada)["invite"], *MEMBER, verb="join"):
            before, _ = await until(both, merged_together)
        with bo.running():
            await until(both, lambda each: merged_together(each, before.last_merge.height + 8))
            output("finish", "--now", by=ada)
            for node in both:
                await logged(node, "run finished")
                output("export", "--out", f"{node.name}-adapters", by=node)
            (status,) = await until([bo], lambda each: each[0].result is not None)
    return status.result


@pytest.fixture(scope="module", autouse=True)
def result(tmp_path_factory, paced_trainers):
    folder = tmp_path_factory.mktemp("teaching")
    save_model(folder / "base", "llama", chat=CHATML)
    files = {
        "train.jsonl": json_lines(texts(2000, 100, seed=1)),
        "validation.jsonl": json_lines(HELD_OUT),
    }
    with pytest.MonkeyPatch.context() as patch, open_dataset_hub(folder, patch) as hub:
        patch.setitem(REPOSITORIES, "acme/welsh", files)
        patch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.server_address[1]}")
        patch.setenv("HF_HOME", str(folder / "hf"))
        patch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
        patch.delenv("HF_HUB_OFFLINE", raising=False)
        write_spec(Path("welsh.toml"), member("ada", apart=True))
        yield trio.run(teach)


def test_the_plan_for_streamed_text_trains_rows():
    spec = load_run_spec(Path("welsh.toml"))
    assert spec.shared_data.streamed
    assert spec.lora.row_ids


def test_both_members_export_the_same_adapters():
    ours, theirs = (Path(f"{name}-adapters/adapter_model.safetensors").read_bytes() for name in ("ada", "bo"))
    assert ours == theirs


@torch.inference_mode()
def test_peft_reproduces_the_held_out_loss(result):
    tokenizer = transformers.AutoTokenizer.from_pretrained("bo-adapters")
    model = peft.PeftModel.from_pretrained(
        transformers.AutoModelForCausalLM.from_pretrained("base"), "bo-adapters"
    )
    documents = [torch.tensor([[*tokenizer.encode(text), tokenizer.eos_token_id]]) for text in HELD_OUT]
    losses = [model(tokens, labels=tokens).loss.item() for tokens in documents]
    loss = np.average(losses, weights=[tokens.numel() - 1 for tokens in documents])
    assert loss == pytest.approx(result.loss_after, abs=0.005)
    assert (result.verdict, result.sources[-1].label) == ("improved", "general text")


def test_conversations_can_follow_with_the_same_rows():
    write_chats("chats.jsonl", range(300))
    bo = member("bo", apart=True)
    output("train", "continue", "more.toml", "--data", "chats.jsonl", "--steps", "20", by=bo)
    taught, tuned = load_run_spec(Path("welsh.toml")), load_run_spec(Path("more.toml"))
    assert (tuned.lora.train_rows, tuned.measures_forgetting) == (taught.lora.train_rows, False)
    assert tuned.measured_run == tuned.earlier.runs[-1].id
