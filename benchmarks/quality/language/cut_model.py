"""A copy of a pretrained model whose vocabulary is cut to the tokens that some texts use most.

In a small model, the whole output head would be most of a step. The copy is an ordinary model folder, so the
production planner and trainer run on it unchanged. Its tokenizer splits the removed tokens into smaller ones.
"""

import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer


def write_cut_model(source: str, texts: Sequence[Sequence[str]], tokens: int, folder: Path) -> None:
    """Keep the ``tokens`` most frequent tokens of each of ``texts``, for a model with a BPE tokenizer."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(source)
    fields = json.loads(tokenizer.backend_tokenizer.to_str())
    wanted = set[str]()
    for documents in texts:
        counts = Counter(token for document in documents for token in tokenizer.tokenize(document))
        wanted.update(token for token, _ in counts.most_common(tokens))
    old_ids = _cut(fields, wanted, tokenizer.eos_token)

    model: Any = transformers.AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
    embeddings = model.get_input_embeddings().weight[old_ids]
    head = model.get_output_embeddings().weight[old_ids]
    model.resize_token_embeddings(len(old_ids))
    model.get_input_embeddings().weight.data.copy_(embeddings)
    model.get_output_embeddings().weight.data.copy_(head)
    for config in (model.config, model.generation_config):
        config.bos_token_id = config.eos_token_id = 0
        config.pad_token_id = None
    cut = Tokenizer.from_str(json.dumps(fields))
    transformers.PreTrainedTokenizerFast(tokenizer_object=cut, eos_token=tokenizer.eos_token).save_pretrained(
        folder
    )
    model.save_pretrained(folder)


def _cut(fields: dict[str, Any], wanted: set[str], end: str) -> list[int]:
    """Cut the tokenizer in ``fields``, and return the old id of each remaining token. ``end`` gets the id 0."""
    vocabulary, merges = fields["model"]["vocab"], fields["model"]["merges"]
    kept = {token for token in vocabulary if token in wanted or len(token) == 1} - {end}
    for left, right in reversed(merges):
        if left + right in kept:
            kept |= {left, right}
    end_entry = next(each for each in fields["added_tokens"] if each["content"] == end)
    old_ids = {end: end_entry["id"]} | {
        token: vocabulary[token] for token in sorted(kept, key=vocabulary.get)
    }
    fields["model"]["vocab"] = {token: number for number, token in enumerate(old_ids)}
    fields["model"]["merges"] = [pair for pair in merges if "".join(pair) in kept]
    fields["added_tokens"] = [end_entry | {"id": 0}]
    fields["post_processor"] = None
    return list(old_ids.values())
