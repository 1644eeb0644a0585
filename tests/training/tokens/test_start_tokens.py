"""Every sequence of a long text begins as a prompt does."""

from dataclasses import replace

import numpy as np
import pytest
from tokenizers.processors import TemplateProcessing

from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.splits.held_out import HeldOutSize
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.tokens.member_tokens import TokenRequest
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.training.tiny_models import tokenizer

CONTEXT = 16


@pytest.mark.parametrize("method", ["open", "open_shards"])
def test_the_start_token_is_repeated_and_the_targets_stay_the_same(tmp_path, method):
    bpe = tokenizer()
    bpe.add_special_tokens(["<s>"])
    start = bpe.token_to_id("<s>")
    bpe.post_processor = TemplateProcessing(single="<s> $A", special_tokens=[("<s>", start)])
    encoder = ModelEncoder(Pretrained("{}", bpe.to_str()))
    book = tmp_path / "book.txt"
    book.write_text("".join(f"file {number} line\n" for number in range(200)))
    location = DataLocation(book, tmp_path / "cache", context=CONTEXT, held_out=HeldOutSize(0, 4096))

    def read(context, part=None):
        request = TokenRequest(replace(location, context=context), 4096, part, CONTEXT, 1, b"")
        sequences = getattr(request, method)("text", encoder).sequences
        rows = sequences.select(np.arange(len(sequences)))
        return rows.tokens[:, 0] == start, sorted(rows.targets[rows.targets != IGNORE_INDEX])

    old_starts, old_targets = read(None)
    starts, targets = read(CONTEXT)
    assert old_starts.sum() == 1
    assert starts.all()
    assert targets == old_targets
    if method == "open":
        assert read(CONTEXT, part=(2, 3))[0].all()
