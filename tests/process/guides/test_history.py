"""Two nodes in default homes teach a chat model, run it in llama.cpp, and credit and measure it in a later run."""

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
SAMPLE = ("sample", "ci cath", "--count", "20", "--temperature", "0", "--which")


def members():
    return member("ada", apart=True), member("bo", apart=True)


async def with_evidence(nodes):
    """Return the first node's result, once all have reported the pairs and the chat check."""
    statuses = await until(nodes, lambda each: all(one.result for one in each), seconds=2 * WAIT_S_MAX)
    assert all(each.result.pairs.count == len(WORDS) and each.result.chat.asked for each in statuses)
    return statuses[0].result


async def teach():
    """Return the samples of the friend's running node."""
    both = ada, bo = members()
    card = ("--language", "cy", "--data-source", "Farm diaries", "--data-license", "CC0-1.0")
    data = (
        "--data",
        "welsh.txt",
        "--share-data",
        "--context",
        "32",
        "--steps",
        "100000",
        "--pairs",
        "pairs.tsv",
    )
    output("train", "new", "welsh.toml", "--model", "base", "--rank", "4", *data, *card, by=ada)
    spec = tomllib.loads(Path("welsh.toml").read_text())
    spec["train"] = {"steps": 100000, "batch": 2}
    spec["optimizer"] |= {"warmup_steps": 0, "learning_rate": 0.003}
    Path("welsh.toml").write_text(tomli_w.dumps(spec | {"exchange": {"every_steps": 5}}))
    with ada.running(
        "--run", "welsh.toml", "--base", "base", *MEMBER, "--wait-for", "2", "--display-name", "Ada"
    ):
        await until([ada], lambda _: True, seconds=2 * WAIT_S_MAX)
        invite = output("invite", by=ada)["invite"]
        with bo.running(invite, *MEMBER, "--display-name", "Bo", verb="join"):
            await until(both, lambda each: merged_together(each, 4))
            output("finish", "--now", by=ada)
            for node in both:
                await logged(node, "run finished")
            await with_evidence(both)
            return {which: output(*SAMPLE, which, by=members()[1])["text"] for which in ("base", "merged")}


@pytest.fixture(scope="module", autouse=True)
def samples(tmp_path_factory, paced_trainers):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("history"))
        sizes = {"hidden_size": 256, "intermediate_size": 256}  # The blocks of Q4_K have this many values.
        gguf_models.save_model(Path("base"), "smollm2", template=gguf_models.TEMPLATE, **sizes)
        draw = random.Random(0)
        Path("welsh.txt").write_text("".join(" ".join(draw.choices(WORDS, k=12)) + "\n" for _ in range(600)))
        pairs = (f"{each} ci a\t{each[::-1]} ic a\n" for each in WORDS)
        Path("pairs.tsv").write_text("right\twrong\n" + "".join(pairs))
        yield trio.run(teach)


def front_matter(card):
    return yaml.safe_load(card.split("---\n")[1])


def test_a_stopped_home_gives_the_samples_of_its_node(samples):
    assert samples["base"] != samples["merged"]
    assert {which: output(*SAMPLE, which, by=members()[1])["text"] for which in samples} == samples


@pytest.mark.skipif(shutil.which("llama-quantize") is None, reason="llama.cpp is not installed")
def test_the_friend_exports_a_model_in_4_bits_that_answers_in_llama_cpp():
    card = Path(
        output("export", "--out", "welsh.gguf", "--quantize", "q4_k_m", by=members()[1])["card"]
    ).read_text()
    assert all(text in card for text in ("| Ada (", "| Bo (", "Farm diaries", "CC0-1.0", "-m welsh.gguf"))
    reader = gguf.GGUFReader("welsh.gguf")
    assert front_matter(card)["language"] == reader.get_field("general.languages").contents() == ["cy"]
    assert reader.get_field("general.file_type").contents() == gguf.LlamaFileType.MOSTLY_Q4_K_M
    assert llama_answer("welsh.gguf", "ci cath", 16, "--ignore-eos").strip()
    text = llama_answer("welsh.gguf", "ci cath", 16, "--ignore-eos", is_chat=False)
    assert 2 * sum(letter in " \n".join(WORDS) for letter in text) > len(text)


async def test_a_run_from_the_export_credits_the_friend_and_measures_the_language():
    both = ada, bo = members()
    output("export", "--out", "taught", by=ada)
    history = json.loads(Path("taught/tokenizer_config.json").read_text())["gossamer_history"]
    assert {(each["name"], len(each["peer"])) for each in history["training"]["members"]} == {
        ("Ada", 8),
        ("Bo", 8),
    }
    write_chats("chats.jsonl", range(100))
    data = ("--data", "chats.jsonl", "--share-data", "--steps", "4", "--context", "32")
    with ada.running("--model", "./taught", *data, *MEMBER, "--wait-for", "2"):
        await until([ada], lambda _: True, seconds=2 * WAIT_S_MAX)
        with bo.running(output("invite", by=ada)["invite"], *MEMBER, verb="join"):
            result = await with_evidence(both)
        output("export", "--out", "chatty", by=ada)
    _, taught, general = result.sources
    assert (taught.label, general.label) == ("the text taught earlier", "general text")
    assert taught.bits_per_byte_before < general.bits_per_byte_before
    card = Path("chatty/README.md").read_text()
    assert (card.count("| Ada ("), card.count("| Bo ("), front_matter(card)["language"]) == (1, 1, ["cy"])
    assert all(text in card for text in ("license: CC0-1.0; source: Farm diaries", "the text taught earlier"))
    assert all(text in card for text in ("sentence pairs that the founder chose", "questions in English"))
