"""The spec and the base model of a run on a Hugging Face model."""

import torch
from tokenizers import Tokenizer
from tokenizers.processors import TemplateProcessing

from gossamer.training.spec.run_spec import RECIPE, spec_from_fields
from tests.training.tiny_models import CHATML, edit_json, save_model

SHARED = {"listing": "1" * 64, "size_bytes": 1, "listing_bytes": 1}


def spec_with(data, **model):
    fields = {
        "name": "a",
        "recipe": RECIPE,
        "model": {"kind": "huggingface", **model},
        "data": {"source": "text", **data},
    }
    return spec_from_fields(fields, origin="")


def save_base(folder, *, has_start):
    """Save a model with an end token, whose losses depend strongly on the preceding tokens."""
    model = save_model(folder, "llama", chat=CHATML)
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.5)
    model.save_pretrained(folder)
    edit_json(folder / "config.json", max_position_embeddings=512)
    if has_start:
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        start = ("<|im_start|>", tokenizer.token_to_id("<|im_start|>"))
        tokenizer.post_processor = TemplateProcessing(single="<|im_start|> $A", special_tokens=[start])
        tokenizer.save(str(folder / "tokenizer.json"))
    return model
