"""The plan for continued pretraining with adapters, and the packed set of trained rows."""

import base64
import contextlib
import zlib
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.training.spec.adapter_pretraining import with_tuning_steps
from gossamer.training.spec.models import LoraSpec
from gossamer.training.spec.pretraining import is_pretraining
from gossamer.training.spec.run_spec import (
    canonical_bytes,
    parse_run_spec,
    spec_as_toml,
    spec_from_bytes,
)
from gossamer.training.spec.token_rows import BITMAP_BYTES_MAX, ROWS_MAX, pack_rows, unpack_rows
from tests.training.spec.teaching_plans import IDS, QWEN3_8B, planned


@pytest.mark.parametrize(
    ("tokens", "rank", "step_tokens"),
    [(3e6, 16, 2048), (2.5e7, 32, 4096), (2e8, 64, 16_384), (1e9, 128, 32_768), (1e11, 128, 32_768)],
)
def test_the_values_in_the_guide(tokens, rank, step_tokens):
    spec = planned(QWEN3_8B, tokens)
    assert (spec.lora.rank, spec.step_tokens) == (rank, step_tokens)
    assert set(spec.lora.row_ids) == set(IDS[: 64 * rank])
    assert (spec.model_shards, spec.sends_signs, is_pretraining(spec)) == (4, True, True)
    assert spec_from_bytes(canonical_bytes(spec)) == parse_run_spec(spec_as_toml(spec)) == spec


def test_narrow_and_very_large_models_get_a_lower_rank():
    narrow = planned(replace(QWEN3_8B, width=576, values_per_rank=305_280, values_per_row=576), 1e9)
    assert (narrow.lora.rank, narrow.model_shards, narrow.sends_signs) == (32, 1, False)
    assert planned(replace(QWEN3_8B, width=8192, values_per_rank=12_943_360), 1e9).lora.rank == 32


def test_the_highest_rank_fits_into_a_spec():
    spec = planned(replace(QWEN3_8B, rank=1024), 1e9)
    assert len(parse_run_spec(spec_as_toml(spec)).lora.row_ids) == ROWS_MAX


def test_conversations_continue_with_the_same_rows_in_small_steps():
    taught = planned(QWEN3_8B, 1e9)
    tuned = with_tuning_steps(taught)
    assert (tuned.lora, tuned.step_tokens, is_pretraining(tuned)) == (taught.lora, 2048, False)


@given(st.sets(st.integers(0, 300_000), min_size=1))
def test_packed_rows_come_back_in_order(ids):
    assert unpack_rows(pack_rows(ids)) == tuple(sorted(ids))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        zlib.compress(bytes(8)),
        zlib.compress(b"\x01" * 100)[:-1],
        zlib.compress(b"\xff" * (ROWS_MAX // 8 + 1)),
        zlib.compress(b"\x01" + bytes(100 * BITMAP_BYTES_MAX)),
    ],
    ids=["nothing", "no id", "cut", "too many", "bomb"],
)
def test_invalid_rows_are_refused(data):
    with pytest.raises(ValueError, match="train_rows"):
        LoraSpec(train_rows=base64.b64encode(data).decode())


@given(st.text() | st.binary().map(lambda data: base64.b64encode(zlib.compress(data)).decode()))
def test_any_text_is_a_set_of_rows_or_refused(text):
    with contextlib.suppress(ValueError):
        assert 0 < len(unpack_rows(text)) <= ROWS_MAX
