"""A GPT-2 with random weights, and a tokenizer trained on the sources of Python's standard library."""

import atexit
import shutil
import tempfile
from functools import cache
from pathlib import Path
from typing import NamedTuple

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from gossamer.training.data.batches.corpus import Corpus


class Shape(NamedTuple):
    """The dimensions of a model. It has as many attention heads as layers."""

    vocabulary: int
    context: int
    width: int
    layers: int
    tokenizer_bytes: int
    """The amount of text that the tokenizer is trained on."""


TINY = Shape(vocabulary=512, context=64, width=32, layers=2, tokenizer_bytes=64 << 10)
"""The model for the miniature runs that validate stored results."""


@cache
def model_folder(shape: Shape, seed: int) -> Path:
    """Save the model and its tokenizer to a temporary folder, which is removed at exit, and return it."""
    folder = Path(tempfile.mkdtemp(prefix="gossamer-untrained-model-"))
    atexit.register(shutil.rmtree, folder)
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    bpe_trainer = trainers.BpeTrainer(
        vocab_size=shape.vocabulary,
        special_tokens=["<|endoftext|>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    text = Corpus.load("stdlib", None).train[: shape.tokenizer_bytes].tobytes().decode(errors="replace")
    tokenizer.train_from_iterator(text.splitlines(keepends=True), bpe_trainer)
    end = "<|endoftext|>"
    saved = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=end, bos_token=end)
    saved.save_pretrained(folder)
    config = transformers.GPT2Config(
        vocab_size=shape.vocabulary,
        n_positions=shape.context,
        n_embd=shape.width,
        n_layer=shape.layers,
        n_head=shape.layers,
        resid_pdrop=0.0,
        embd_pdrop=0.0,
        attn_pdrop=0.0,
        bos_token_id=0,
        eos_token_id=0,
    )
    torch.manual_seed(seed)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    return folder
