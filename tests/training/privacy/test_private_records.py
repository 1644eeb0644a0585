"""Each record is one sequence, and its fate does not depend on the others."""

import contextlib
import itertools
import threading

import numpy as np
import pytest

from gossamer.training.data.documents import DataError, Text
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.record_keys import key_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import SpecError, parse_run_spec
from gossamer.training.tokens import cache_builder, private_records
from gossamer.training.tokens.private_records import (
    estimated_length_warning,
    read_private_records,
    survey_records,
)
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.training.private_runs import RECORDS, SPEC, write_records
from tests.training.tiny_models import CHATML, save_model


@pytest.fixture
def read(run, tmp_path):
    def read(records, part=None):
        file = write_records(tmp_path / "data" / "train.jsonl", records)
        return read_private_records(run.spec, DataLocation(file.parent), encoder, part)

    with contextlib.closing(ModelEncoder(Pretrained.read(run.base))) as encoder:
        yield read


def rows_of(records):
    return {tuple(row) for row in records.rows.select(np.arange(len(records.rows))).tokens.tolist()}


def test_changing_a_record_changes_no_other_row_and_not_the_public_count(read):
    usual = read(RECORDS)
    assert 0 < len(usual.rows) < len(RECORDS)
    for number, text in enumerate(["secret " * 3000, "x y", RECORDS[50], "file 1 line 7\n" * 40]):
        changed = read([*RECORDS[:number], text, *RECORDS[number + 1 :]])
        assert len(rows_of(changed) - rows_of(usual)) <= 1
        assert len(rows_of(usual) - rows_of(changed)) <= 1
        assert changed.public_count == usual.public_count == 90


def test_records_that_are_all_too_long_need_a_longer_context(read):
    with pytest.raises(DataError) as raised:
        read([{"prompt": f"file {number} " * 200, "completion": "line"} for number in range(20)])
    assert "--context" in raised.value.fix


def test_a_long_conversation_is_one_sequence_and_the_user_is_warned(read):
    turns = [{"role": role, "content": f"{number}"} for number in range(12) for role in ("user", "assistant")]
    records = read([{"messages": [{"role": "user", "content": f"{n}"}, *turns[1:]]} for n in range(20)])
    assert len(records.rows) == len(set(records.keys)) <= 20
    assert f"{len(records.rows)} shortened" in records.length_warning[0]


def test_a_template_that_refuses_a_record_does_not_stop_the_member(run, tmp_path):
    template = "{% if 'secret' in messages[0].content %}{{ raise_exception('no') }}{% endif %}" + CHATML
    save_model(tmp_path / "base", "llama", chat=template)
    chats = [
        {"messages": [{"role": "user", "content": text}, {"role": "assistant", "content": "a"}]}
        for text in ("secret", "b", "c")
    ]
    spec = run.with_values("data", held_out_share=0.0).spec
    with contextlib.closing(ModelEncoder(Pretrained.read(tmp_path / "base"))) as encoder:
        records = read_private_records(
            spec, DataLocation(write_records(tmp_path / "a.jsonl", chats)), encoder
        )
    assert len(records.rows) == 2
    assert "refuses" in records.data.summary


def test_a_duplicate_counts_once(read):
    records = read(RECORDS * 3)
    assert len(records.rows) == len(read(RECORDS).rows)
    assert "200 duplicates" in records.data.summary


def test_parts_divide_the_records(read):
    first, second = (rows_of(read(RECORDS, (k, 2))) for k in (1, 2))
    assert first
    assert second
    assert first.isdisjoint(second)
    assert first | second == rows_of(read(RECORDS))


def test_a_validation_file_replaces_the_held_out_share(read, tmp_path):
    write_records(tmp_path / "data" / "valid.jsonl", ["file 1000 line 1"])
    records = read(RECORDS)
    assert (len(records.rows), records.public_count, records.data.held_out_bytes) == (100, 100, 16)


def test_the_public_count_has_two_digits(run, tmp_path):
    files = [write_records(tmp_path / f"{n}.jsonl", [f"a {each}" for each in range(n)]) for n in (1190, 1230)]
    assert {survey_records(run.spec, DataLocation(file)).public_count for file in files} == {1080}


def test_the_held_out_records_do_not_depend_on_their_order(read, monkeypatch):
    monkeypatch.setattr(private_records, "HELD_OUT_RECORDS", 10)
    texts = [f"file {number} line 1" for number in range(400)]
    trained = sorted(key for text in texts if (key := key_of(text.encode())) >= 2**64 / 40)
    assert 380 < len(trained) < 400
    assert read(texts).keys.tolist() == read(texts[::-1]).keys.tolist() == trained


def test_a_survey_samples_all_of_the_records_and_agrees_with_the_member(run, read, tmp_path, monkeypatch):
    monkeypatch.setattr(private_records, "SURVEYED_MAX", 20)
    for texts in (RECORDS, RECORDS[:50]):
        records, survey = read(texts), survey_records(run.spec, DataLocation(tmp_path / "data"))
        assert survey.public_count == records.public_count
        assert [each.text for each in survey.sample] == texts[:: 8 * len(texts) // 100]
        assert np.array_equal(survey.searched_keys(), records.ledger_keys().searched())


def test_long_records_are_estimated_from_a_weighted_sample(run):
    sample = [(Text("long " * 500), 1), (Text("longer " * 500), 7), (Text("a b"), 7)]
    with contextlib.closing(ModelEncoder(Pretrained.read(run.base))) as encoder:
        assert "about 8 shortened" in estimated_length_warning(sample, encoder, 32)[0]
        assert estimated_length_warning(sample[2:], encoder, 32) is None


def test_plain_text_is_refused(run, tmp_path):
    (tmp_path / "diary.txt").write_text("Dear diary, today it rained.\n" * 100)
    with pytest.raises(DataError):
        survey_records(run.spec, DataLocation(tmp_path / "diary.txt"))


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        (", lora = { rank = 2 }", "", "model.lora"),
        ('"jsonl"', '"text"', "jsonl"),
        ("train.batch", "train.patience = 5\ntrain.batch", "train.patience"),
        ("train.steps = 10", "train.steps = 30000", "20,000"),
        ("epsilon = 8", "epsilon = 1000", "epsilon"),
    ],
)
def test_a_spec_that_cannot_keep_the_guarantee_is_refused(old, new, named):
    with pytest.raises(SpecError) as refused:
        parse_run_spec(SPEC.replace(old, new))
    assert named in f"{refused.value.what} {refused.value.why} {refused.value.fix}"


def test_batches_are_tokenized_together_and_keep_their_order(read, monkeypatch):
    records = [
        {"messages": [{"role": "user", "content": text}, {"role": "assistant", "content": f"{number}"}]}
        for number, text in enumerate(["file", "line"] * 20)
    ]
    whole = read(records)
    try_encode, calls, second_has_ended = ModelEncoder.try_encode, itertools.count(), threading.Event()

    def out_of_order(encoder, documents):
        number = next(calls)
        assert number or second_has_ended.wait(60)
        results = try_encode(encoder, documents)
        second_has_ended.set()
        return results

    monkeypatch.setattr(ModelEncoder, "try_encode", out_of_order)
    monkeypatch.setattr(cache_builder, "DOCUMENTS_AT_ONCE", 4)
    batched, numbers = read(records), np.arange(len(whole.rows))
    assert len(batched.rows) == len(whole.rows) > 20
    assert np.array_equal(batched.rows.select(numbers).tokens, whole.rows.select(numbers).tokens)
    assert np.array_equal(batched.keys, whole.keys)
