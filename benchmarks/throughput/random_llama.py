"""Writes a Llama with random bf16 weights, without holding it in memory, and text to train it on."""

import shutil
from pathlib import Path
from typing import NamedTuple

import torch
import transformers
from torch import Tensor

from benchmarks.quality.untrained_model import TINY, model_folder
from gossamer.training.publish.model_folder import FILE_BYTES
from gossamer.training.publish.shard_writer import write_shards

TEXT_LINES = 20_000


class LlamaShape(NamedTuple):
    vocabulary: int
    width: int
    mlp_width: int
    layers: int
    heads: int
    key_value_heads: int


LLAMA_3B = LlamaShape(vocabulary=32_000, width=3072, mlp_width=8192, layers=31, heads=24, key_value_heads=8)
TINY_LLAMA = LlamaShape(vocabulary=512, width=32, mlp_width=64, layers=4, heads=2, key_value_heads=1)


def write_llama(folder: Path, shape: LlamaShape) -> int:
    """Write the model and a tokenizer to the new ``folder``, and return the number of parameters."""
    transformers.logging.disable_progress_bar()
    shutil.copytree(model_folder(TINY, seed=0), folder, ignore=shutil.ignore_patterns("*.safetensors"))
    config = transformers.LlamaConfig(
        architectures=["LlamaForCausalLM"],
        vocab_size=shape.vocabulary,
        hidden_size=shape.width,
        intermediate_size=shape.mlp_width,
        num_hidden_layers=shape.layers,
        num_attention_heads=shape.heads,
        num_key_value_heads=shape.key_value_heads,
        tie_word_embeddings=True,
        bos_token_id=0,
        eos_token_id=0,
    )
    config.save_pretrained(folder)
    with torch.device("meta"):
        layout = dict(transformers.LlamaForCausalLM(config).bfloat16().named_parameters())
    generator = torch.Generator().manual_seed(0)

    def values_of(like: Tensor) -> Tensor:
        """Matrices are uniform in [-1/32, 1/32). Random bytes are several times faster to draw than floats."""
        if like.dim() == 1:
            return torch.ones(like.shape, dtype=like.dtype)
        words = torch.empty(like.numel() // 8, dtype=torch.int64).random_(-(2**63), None, generator=generator)
        return words.view(torch.int8).to(like.dtype).div_(4096)

    blocks = ((key, values_of(like)) for key, like in layout.items())
    write_shards(folder, layout, blocks, file_bytes=FILE_BYTES)
    return sum(like.numel() for like in layout.values())


def write_text(file: Path) -> Path:
    """Write one long document, so that every token has a target."""
    file.write_text("".join(f"{number} is one more than {number - 1}.\n" for number in range(TEXT_LINES)))
    return file
