"""transformers gives an export the token ids that training used."""

from contextlib import closing

import pytest
import transformers
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers

from gossamer.training.data.documents import ChatMessage, Conversation
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.publish.tokenizer_files import tokenizer_files
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.training.tiny_models import CHATML, edit_json, save_model

QUESTION = "file 12\n\n3 <think> line 25"


def splits_digits(base):
    """Like SmolLM2, whose class drops this step."""
    tokenizer = Tokenizer.from_file(str(base / "tokenizer.json"))
    digits = pre_tokenizers.Digits(individual_digits=True)
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([digits, tokenizer.pre_tokenizer])
    tokenizer.save(str(base / "tokenizer.json"))
    edit_json(base / "tokenizer_config.json", tokenizer_class="GPT2Tokenizer")


def prepends_spaces(base):
    """Like Llama 2, whose class prepends none after a special token."""
    special = ["<unk>", "<|im_start|>", "<|im_end|>"]
    words = [*special, "\n", "▁", *map(chr, range(33, 127))]
    tokenizer = Tokenizer(models.BPE({word: number for number, word in enumerate(words)}, []))
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    tokenizer.add_special_tokens(special)
    tokenizer.save(str(base / "tokenizer.json"))
    edit_json(base / "tokenizer_config.json", tokenizer_class="LlamaTokenizer", legacy=False)


def adds_a_token_in_its_config(base):
    edit_json(base / "tokenizer_config.json", added_tokens_decoder={"302": {"content": "<think>"}})


def was_not_resized(base):
    edit_json(base / "config.json", vocab_size=300)
    edit_json(base / "tokenizer_config.json", extra_special_tokens=["<|im_start|>"])
    (base / "chat_template.jinja").write_text("{{ bos_token }}" + CHATML)


def export_tokenizer(base):
    """Replace the files in ``base``, and return the ids that training gives the question."""
    pretrained = Pretrained.read(base)
    with closing(ModelEncoder(pretrained)) as encoder:
        for name, text in tokenizer_files(pretrained, encoder, chats=True).items():
            (base / name).write_text(text, encoding="utf-8")
        return encoder.prompt(Conversation((ChatMessage("user", QUESTION),)))


def ids_in_transformers(folder):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    messages = [{"role": "user", "content": QUESTION}]
    return tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]


@pytest.mark.parametrize(
    "change", [splits_digits, prepends_spaces, adds_a_token_in_its_config, was_not_resized]
)
def test_ids_equal_those_of_training(tmp_path, change):
    save_model(tmp_path, "llama", chat=CHATML)
    change(tmp_path)
    trained = export_tokenizer(tmp_path)
    assert ids_in_transformers(tmp_path) == trained


def test_defaults_of_the_original_class_are_kept(tmp_path):
    save_model(tmp_path, "llama", chat=CHATML)
    prepends_spaces(tmp_path)
    export_tokenizer(tmp_path)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path)
    assert (tokenizer.unk_token, tokenizer.padding_side) == ("<unk>", "left")
