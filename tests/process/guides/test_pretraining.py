"""The guide to pretraining with real nodes, from streamed Parquet to a fine-tune. Run with ``-s`` to see the figures.

The tests of llama.cpp and lm-eval need llama-completion and lm_eval on PATH.
"""

import io
import json
import os
import random
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest
import tomli_w
import torch
import transformers
import trio
from huggingface_hub import ModelCard

from gossamer.node.home.disk import LocalDisk
from gossamer.node.result.examples import read_examples
from gossamer.node.runs.past_runs import past_runs
from gossamer.training.data.shards.documents import READ_WHOLE_BYTES_MAX
from tests.node.downloads.dataset_hub import REPOSITORIES, open_dataset_hub
from tests.process.readme_steps import logged, member, output, write_chats
from tests.process.swarm import WAIT_S_MAX, gossamer, merged_together, until
from tests.training.publish.gguf_models import save_model

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]

FILES, ROWS = 8, 1000
SOUNDS = {"cat": "meow", "dog": "woof", "cow": "moo", "owl": "hoot"}
MEMBER = ("--listen", "/ip4/127.0.0.1/tcp/0", "--device", "cpu")
PROMPT = "On day 7002, the cow"


def text_of(day):
    animal, sound = list(SOUNDS.items())[day % len(SOUNDS)]
    return f"On day {day}, the {animal} says {sound}."


DAYS = random.Random(0).sample(range(1000, 10_000), FILES * ROWS + 40)
HELD_OUT = [text_of(day) for day in DAYS[FILES * ROWS :]]


def parquet_file(texts):
    """A column that is not trained on makes the data set large enough to be streamed."""
    rng, out = random.Random(0), io.BytesIO()
    rows = [{"text": text, "raw": rng.randbytes(READ_WHOLE_BYTES_MAX // (FILES * ROWS))} for text in texts]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), out, row_group_size=500)
    return out.getvalue()


def write_spec(file, founder):
    """Plan a run that lasts until it is finished. With the settings for so long a run, its early merges are erratic."""
    model = ("--model", "shape", "--from-scratch", "--size", "40K")
    data = ("--data", "acme/farm", "--share-data", "--steps", "100000")
    done = gossamer("train", "new", file, *model, *data, variables=founder.variables)
    assert done.returncode == 0, done.stderr
    spec = tomllib.loads(file.read_text())
    spec["optimizer"] |= {"learning_rate": 0.005, "adamw_learning_rate": 0.005}
    spec.setdefault("exchange", {})["every_steps"] = 10
    file.write_text(tomli_w.dumps(spec))


async def pretrain(patch):
    """Return the result at a member that joined with only the invite, and was killed once."""
    both = ada, bo = member("ada", apart=True), member("bo", apart=True)
    patch.setenv("HF_HOME", str(Path("hf-ada").absolute()))
    write_spec(Path("farm.toml"), ada)
    with ada.running("--run", "farm.toml", "--base", "shape", *MEMBER, "--wait-for", "2"):
        await until([ada], lambda _: True, seconds=2 * WAIT_S_MAX)
        shutil.rmtree("shape")
        patch.setenv("HF_HOME", str(Path("hf-bo").absolute()))
        with bo.running(output("invite", by=ada)["invite"], *MEMBER, verb="join"):
            before, _ = await until(both, merged_together)
        with bo.running():
            (back,) = await until([bo], lambda each: each[0].last_merge is not None)
            height = max(before.last_merge.height, back.last_merge.height) + 2
            await until(both, lambda each: merged_together(each, height) and each[0].step >= 200)
            output("finish", "--in", "5s", by=ada)
            results = [await logged(node, "run finished") for node in both]
            assert results[0]["loss_after"] == pytest.approx(results[1]["loss_after"])
            output("export", "--out", "farm", by=bo)
            output("export", "--out", "farm.gguf", "--dtype", "fp32", by=bo)
            continued = output("chat", PROMPT, "--temperature", "0", by=bo)["text"]
    (run,) = past_runs(bo.home)
    assert run.spec.shared_data.streamed
    return results[1] | {
        "continued": continued,
        "examples": await read_examples(LocalDisk(bo.home.run_folder(run.id))),
    }


@pytest.fixture(scope="module", autouse=True)
def result(tmp_path_factory, paced_trainers):
    folder = tmp_path_factory.mktemp("pretraining")
    save_model(folder / "shape", "smollm2", max_position_embeddings=128)
    (folder / "shape" / "model.safetensors").unlink()
    (folder / "shape" / "README.md").write_text("---\nlicense: other\n---\n")
    files = {
        f"train-{n:05}.parquet": parquet_file(map(text_of, DAYS[n * ROWS : (n + 1) * ROWS]))
        for n in range(FILES)
    }
    with pytest.MonkeyPatch.context() as patch, open_dataset_hub(folder, patch) as hub:
        patch.setitem(REPOSITORIES, "acme/farm", files | {"validation.parquet": parquet_file(HELD_OUT)})
        patch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.server_address[1]}")
        patch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
        patch.setenv("PACED_STEP_S", "0.02")
        patch.delenv("HF_HUB_OFFLINE", raising=False)
        yield trio.run(pretrain, patch)


@pytest.fixture(scope="module")
def model(result):
    return transformers.AutoModelForCausalLM.from_pretrained("farm", dtype=torch.float32)


@pytest.fixture(scope="module")
def tokenizer(result):
    return transformers.AutoTokenizer.from_pretrained("farm")


@pytest.fixture(scope="module")
def greedy(model, tokenizer):
    return model.generate(**tokenizer(PROMPT, return_tensors="pt"), max_new_tokens=20, do_sample=False)[
        0
    ].tolist()


def run(*command):
    offline = os.environ | {"HF_HUB_OFFLINE": "1"}
    done = subprocess.run(
        command, capture_output=True, timeout=WAIT_S_MAX, stdin=subprocess.DEVNULL, env=offline
    )
    assert done.returncode == 0, done.stderr.decode(errors="replace")[-2000:]


@torch.inference_mode()
def test_transformers_reproduces_the_held_out_loss(result, model, tokenizer):
    texts = [torch.tensor([tokenizer.encode(text + tokenizer.eos_token)]) for text in HELD_OUT]
    losses = [model(tokens, labels=tokens).loss.item() for tokens in texts]
    loss = np.average(losses, weights=[tokens.numel() - 1 for tokens in texts])
    print(f"{result['loss_before']:.4f} before, {result['loss_after']:.4f} after, {loss:.4f} in transformers")
    assert loss == pytest.approx(result["loss_after"], abs=0.005)  # The export is rounded to bf16.
    assert loss < result["loss_before"] / 4


def test_the_model_continues_texts(result, tokenizer, greedy):
    assert tokenizer.decode(greedy) == f"{PROMPT} says moo.{tokenizer.eos_token}"
    assert result["continued"] == "says moo."
    assert {(each.is_continuation, each.question[:6]) for each in result["examples"]} == {(True, "On day")}


def test_the_card_claims_neither_a_base_model_nor_its_license(tokenizer):
    card = ModelCard.load("farm/README.md")
    assert (card.data.base_model, card.data.license, card.data.datasets) == (None, None, ["acme/farm"])
    assert ("from scratch" in card.text, "Base model" in card.text) == (True, False)
    assert tokenizer.chat_template is None


@pytest.mark.skipif(shutil.which("llama-completion") is None, reason="llama.cpp is not installed")
def test_llama_cpp_reproduces_the_greedy_tokens(greedy):
    options = ("-no-cnv", "-n", "20", "--temp", "0", "--threads", "1", "--device", "none")
    run(
        "llama-completion",
        "-m",
        "farm.gguf",
        "-p",
        PROMPT,
        *options,
        "--prompt-cache",
        "session",
        "--prompt-cache-all",
    )
    count = np.fromfile("session", np.uint32, 3)[2]  # After a magic number and a version.
    print(f"llama.cpp evaluated {count} of the {len(greedy)} tokens")
    # Some versions do not store the token that ends the text.
    assert np.fromfile("session", np.int32, count, offset=12).tolist() in (greedy, greedy[:-1])


@pytest.mark.skipif(shutil.which("lm_eval") is None, reason="lm-eval is not installed")
def test_lm_eval_scores_the_task_in_the_guide():
    guide = (Path(__file__).parents[3] / "docs" / "PRETRAINING.md").read_text()
    Path("tasks").mkdir()
    Path("tasks/quiz.yaml").write_text(re.search(r"```yaml\n(.*?)```", guide, re.DOTALL)[1])
    choices = [f"says {sound}." for sound in SOUNDS.values()]
    rows = (
        {"text": f"On day 9000, the {animal}", "choices": choices, "label": n}
        for n, animal in enumerate(SOUNDS)
    )
    Path("quiz.jsonl").write_text("\n".join(map(json.dumps, rows)))
    task = ("--tasks", "quiz", "--include_path", "tasks", "--output_path", "scores")
    run("lm_eval", "--model", "hf", "--model_args", "pretrained=farm", "--device", "cpu", *task)
    (file,) = Path("scores").rglob("results*.json")
    print(scores := json.loads(file.read_text())["results"]["quiz"])
    assert scores["acc,none"] == 1


async def test_the_export_is_fine_tuned_for_chat():
    write_chats("chats.jsonl", range(300))
    with (node := member("cy", apart=True)).running(
        "--model", "farm", "--full", "--data", "chats.jsonl", "--steps", "10", *MEMBER
    ):
        tuned = await logged(node, "run finished")
    print(tuned["result"])
    assert tuned["verdict"] == "improved"
