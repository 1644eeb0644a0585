"""The founder's card limits the rank of continued pretraining, and the text selects the rows."""

import json
from collections import Counter

import pytest

from benchmarks.memory.cards import card
from benchmarks.memory.models import MODELS
from gossamer.node.base import execution_plan
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.pretraining import adapter_pretraining, with_rank_in_memory
from gossamer.node.planning.teaching.token_counts import TokenCounts
from gossamer.training.models.huggingface import inspect_config
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.defaults import fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec

QWEN3_8B = Pretrained(json.dumps(MODELS["Qwen3-8B"]), tokenizer="")


def rules_for(counts):
    return adapter_pretraining(inspect_config(QWEN3_8B.config, 2048), counts, for_gpus=True)


@pytest.mark.parametrize(("size_gb", "rank"), [(12, 128), (10, 64)])
def test_the_rank_is_the_highest_that_needs_no_streaming(monkeypatch, size_gb, rank):
    monkeypatch.setattr(execution_plan, "detect_capabilities", lambda _: card(size_gb))
    model = HuggingFaceSpec(lora=LoraSpec(), context=2048)
    draft = fine_tuning_run("a", model=model, source="text", parameters=1, accelerated=True)
    rules = rules_for(TokenCounts(Counter(2 * list(range(20_000))), 1, frozenset()))
    assert (
        with_rank_in_memory(rules, draft, QWEN3_8B, NodeConfig(device="cpu")).applied_to(draft).lora.rank
        == rank
    )


def test_special_tokens_rare_tokens_and_tokens_without_a_row_are_left_out():
    counts = TokenCounts(Counter({5: 2, 6: 1, 7: 9, 8: 50, 10**6: 4}), 132, special_ids=frozenset({8}))
    assert rules_for(counts).frequent_ids == (7, 5)
    assert (counts.bytes_per_token, counts.share_of([7, 5])) == (2, 11 / 66)
