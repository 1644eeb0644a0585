"""Two real nodes teach a chat model. The friend runs it in llama.cpp, and a later run credits and measures that."""

import json
import random
import shutil
import tomllib
from pathlib import Path

import gguf
import pytest
import tomli_w
import trio
import yaml

from tests.process.readme_steps import logged, member, output, write_chats
from tests.process.swarm import WAIT_S_MAX, merged_together, until
from tests.training.publish import gguf_models
from tests.training.publish.llama_answers import llama_answer

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]

WORDS = ["ci", "cath", "buwch", "dafad", "afon", "mynydd", "haul", "glaw"]
MEMBER = ("--listen", "/ip4/127.0.0.1/tcp/0", "--device", "cpu")
SAMPLE = ("sample", "ci cath", "--count", "20", "--temperature", "0", "--home", "bo", "--which")


async def teach():
    """Return the samples of the friend's running node."""
    both = ada, bo = member("ada"), member("bo")
    card = ("--language", "cy", "--data-source", "Farm diaries", "--data-license", "CC0-1.0")
    data = ("--data", "welsh.txt", "--share-data", "--context", "32", "--steps", "100000")
    output("train", "new", "welsh.toml", "--model", "base", "--rank", "4", *data, *card, "--home", "ada")
    spec = tomllib.loads(Path("welsh.toml").read_text())
    spec["train"] = {"steps": 100000, "batch": 2}
    spec["optimizer"] |= {"warmup_steps": 0, "learning_rate": 0.003}
    Path("welsh.toml").write_text(tomli_w.dumps(spec | {"exchange": {"every_steps": 5}}))
    with ada.running(
        "--run", "welsh.toml", "--base", "base", *MEMBER, "--wait-for", "2", "--display-name", "Ada"
    ):
        await until([ada], lambda _: True, seconds=2 * WAIT_S_MAX)
        invite = output("invite", "--home", "ada")["invite"]
        with bo.running(invite, *MEMBER, "--display-name", "Bo", verb="join"):
            await until(both, lambda each: merged_together(each, 4))
            output("finish", "--now", "--home", "ada")
            for node in both:
                await logged(node, "run finished")
            await until([bo], lambda each: each[0].result is not None)
            return {which: output(*SAMPLE, which)["text"] for which in ("base", "merged")}


@pytest.fixture(scope="module", autouse=True)
def samples(tmp_path_factory, paced_trainers):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("history"))
        sizes = {"hidden_size": 256, "intermediate_size": 256}  # The blocks of Q4_K have this many values.
        gguf_models.save_model(Path("base"), "smollm2", template=gguf_models.TEMPLATE, **sizes)
        draw = random.Random(0)
        Path("welsh.txt").write_text("".join(" ".join(draw.choices(WORDS, k=12)) + "\n" for _ in range(600)))
        yield trio.run(teach)


def front_matter(card):
    return yaml.safe_load(card.split("---\n")[1])


def test_a_stopped_home_gives_the_samples_of_its_node(samples):
    assert samples["base"] != samples["merged"]
    assert {which: output(*SAMPLE, which)["text"] for which in samples} == samples


@pytest.mark.skipif(shutil.which("llama-quantize") is None, reason="llama.cpp is not installed")
def test_the_friend_exports_a_model_in_4_bits_that_answers_in_llama_cpp():
    card = Path(
        output("export", "--home", "bo", "--out", "welsh.gguf", "--quantize", "q4_k_m")["card"]
    ).read_text()
    assert all(text in card for text in ("| Ada (", "| Bo (", "Farm diaries", "CC0-1.0", "-m welsh.gguf"))
    reader = gguf.GGUFReader("welsh.gguf")
    assert front_matter(card)["language"] == reader.get_field("general.languages").contents() == ["cy"]
    assert reader.get_field("general.file_type").contents() == gguf.LlamaFileType.MOSTLY_Q4_K_M
    assert llama_answer("welsh.gguf", "ci cath", 16, "--ignore-eos").strip()
    text = llama_answer("welsh.gguf", "ci cath", 16, "--ignore-eos", is_chat=False)
    assert 2 * sum(letter in " \n".join(WORDS) for letter in text) > len(text)


async def test_a_run_from_the_export_credits_the_friend_and_measures_the_language():
    output("export", "--home", "ada", "--out", "taught")
    history = json.loads(Path("taught/tokenizer_config.json").read_text())["gossamer_history"]
    assert {(each["name"], len(each["peer"])) for each in history["training"]["members"]} == {
        ("Ada", 8),
        ("Bo", 8),
    }
    write_chats("chats.jsonl", range(100))
    ada = member("ada")
    with ada.running(
        "--model", "./taught", "--data", "chats.jsonl", "--steps", "4", "--context", "32", *MEMBER
    ):
        (status,) = await until([ada], lambda each: each[0].result is not None, seconds=2 * WAIT_S_MAX)
        output("export", "--home", "ada", "--out", "chatty")
    _, taught, general = status.result.sources
    assert (taught.label, general.label) == ("the text taught earlier", "general text")
    assert taught.bits_per_byte_before < general.bits_per_byte_before
    card = Path("chatty/README.md").read_text()
    assert (card.count("| Ada ("), card.count("| Bo ("), front_matter(card)["language"]) == (1, 1, ["cy"])
    assert all(text in card for text in ("license: CC0-1.0; source: Farm diaries", "the text taught earlier"))
