"""A plain text gets the start and end tokens of the model's pretraining."""

import json
from contextlib import closing

import gguf
import pytest
import transformers
import trio
from msgspec.structs import replace

from gossamer.node.base.base import pack_model, spec_based_on
from gossamer.node.base.inspection import inspect_model
from gossamer.training.data.documents import Completion, Text
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.pretrained import Pretrained, TextTokens
from gossamer.training.publish.gguf.export import write_gguf
from gossamer.training.publish.model_folder import write_model
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.training.publish.cards import CARD
from tests.training.publish.gguf_models import SPECIAL, TEMPLATE, save_model, tuned_model
from tests.training.tiny_models import TUNED, edit_json

START, TEXT_END, TURN_END = (SPECIAL.index(token) for token in ("<s>", "<|endoftext|>", "<|done|>"))


def saved(folder, name="gemma4", template=TEMPLATE, **settings):
    """Save a model whose tokenizer adds no start token."""
    save_model(folder, name, template=template)
    edit_json(folder / "tokenizer.json", post_processor=None)
    edit_json(folder / "tokenizer_config.json", **settings)
    return folder


@pytest.mark.parametrize(
    ("name", "template", "settings", "expected"),
    [
        ("gemma4", "", {}, TextTokens("<s>")),
        ("smollm2", "", {"eos_token": "<|done|>"}, TextTokens()),
        ("smollm2", TEMPLATE, {}, TextTokens("<s>")),
        (
            "smollm2",
            TEMPLATE,
            {"bos_token": "<|turn|>", "eos_token": "<|done|>"},
            TextTokens(None, "<|endoftext|>"),
        ),
    ],
)
def test_the_plan_names_only_the_tokens_that_are_missing(tmp_path, name, template, settings, expected):
    info = trio.run(inspect_model, saved(tmp_path, name, template, **settings))
    section = info.spec(lora=True, context=16)
    assert (section.text_start or None, section.text_end or None) == expected


def test_training_and_exports_have_the_same_tokens_and_other_specs_keep_theirs(tmp_path):
    base = saved(tmp_path / "base", eos_token="<|done|>", add_bos_token=False)
    info, earlier = trio.run(inspect_model, base), parse_run_spec(TUNED)
    new = trio.run(spec_based_on, replace(earlier, model=info.spec(lora=False, context=16)), base)
    assert new.model.files_bytes == len(trio.run(pack_model, base, info.pretrained).to_bytes())
    assert Pretrained.read(base).for_run(earlier.model) == Pretrained.read(base)
    with closing(ModelEncoder(info.pretrained, plain_completions=True)) as encoder:
        text, completion = (
            each.tokens.tolist() for each in encoder.encode([Text("a b"), Completion("a", " b")])
        )
    assert (text[0], text[-1], completion[-1]) == (START, TEXT_END, TURN_END)

    task, weights = tuned_model(base)
    task.pretrained = info.pretrained
    folder = write_model(tmp_path / "tuned", task, weights, merged=True, card=CARD).folder
    assert transformers.AutoTokenizer.from_pretrained(folder)("a b")["input_ids"] == text[:-1]
    assert TEXT_END in json.loads((folder / "generation_config.json").read_bytes())["eos_token_id"]
    write_gguf(tmp_path / "tuned.gguf", task, weights, name="tuned", run="ab12")
    assert gguf.GGUFReader(tmp_path / "tuned.gguf").get_field("tokenizer.ggml.add_bos_token").contents()


def test_an_unknown_token_is_refused(tmp_path):
    with pytest.raises(PretrainedError, match="no token '<end>'"):
        Pretrained.read(saved(tmp_path, "smollm2")).with_text_tokens(TextTokens(end="<end>"))
