"""A chat model whose words are a few digits, and data for TRL's trainers."""

from pathlib import Path

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

WORDS = ["<pad>", "<end>", "=", *"0123"]
TEMPLATE = (
    "{% for turn in messages %}{{ turn.content }} {{ '=' if turn.role == 'user' else '<end>' }} {% endfor %}"
)
QUESTIONS = [f"{first} {second}" for first in "0123" for second in "0123"]
PROBLEMS = [{"question": question, "answer": "#### 1"} for question in QUESTIONS]
PAIRS = [{"prompt": question, "chosen": " 1 1", "rejected": " 2 3"} for question in QUESTIONS]


def save_model(folder: Path) -> str:
    words = Tokenizer(models.WordLevel({word: index for index, word in enumerate(WORDS)}, "<pad>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="<pad>", eos_token="<end>", chat_template=TEMPLATE
    )
    tokenizer.save_pretrained(folder)
    config = LlamaConfig(
        vocab_size=len(WORDS),
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        pad_token_id=0,
        bos_token_id=None,
        eos_token_id=1,
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(folder)
    return str(folder)
