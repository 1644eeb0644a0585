"""A record keeps its spent budget and its protection however its file is read."""

import contextlib
import csv
import gzip
import json
import random
from pathlib import Path

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest

from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import NO_COLUMNS, Columns
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.record_keys import RecordKeys, keys_to_search
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.privacy import protection
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.privacy.protection import first_protected, protected_keys
from gossamer.training.tokens.private_records import read_private_records
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.training.private_runs import charge

ROWS = [
    {"question": f"Where is box {n}?", "answer": f"Box {n}, upstairs.", "note": f"n{n}", "ok": "yes"}
    for n in range(30)
]
OTHER_ROWS = [row | {"question": f"Who has key {n}?", "answer": f"Ann {n}"} for n, row in enumerate(ROWS)]
FORMATS = ("csv", "tsv", "jsonl", "json", "parquet")


def write(path: Path, rows: list[dict]) -> Path:
    if ".parquet" in path.name:
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif ".json" in path.name:
        lines = "\n".join(map(json.dumps, rows))
        path.write_text(lines if ".jsonl" in path.name else json.dumps({"data": rows}, indent=1))
    else:
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]), delimiter="," if ".csv" in path.name else "\t")
            writer.writeheader()
            writer.writerows(rows)
    return path


def files_of(path: Path):
    return find_files(path, None, ReadReport())


@pytest.fixture
def read(run):
    spec = run.with_values("model", context=64).spec

    def read(path: Path, *columns: str):
        return read_private_records(spec, DataLocation(path, columns=Columns.parse(columns)), encoder)

    with contextlib.closing(ModelEncoder(Pretrained.read(run.base))) as encoder:
        yield read


@pytest.fixture
def ledger(tmp_path):
    return Ledger(tmp_path / "privacy")


def has_spent(ledger: Ledger, keys: RecordKeys) -> bool:
    return bool(list(ledger.accounts_with(keys.searched)))


@pytest.mark.parametrize("kind", FORMATS)
def test_no_choice_of_columns_or_format_renews_the_budget(read, ledger, tmp_path, kind):
    charge(ledger, read(write(tmp_path / f"first.{kind}", ROWS), "text=note").ledger_keys().stored)
    for other in FORMATS:
        for columns in ((), ("prompt=answer", "completion=question"), ("text=answer",)):
            assert has_spent(ledger, read(write(tmp_path / f"again.{other}", ROWS), *columns).ledger_keys())
        assert not has_spent(ledger, read(write(tmp_path / f"other.{other}", OTHER_ROWS)).ledger_keys())


def test_records_with_unused_nested_columns_of_parquet_are_protected(read, ledger, tmp_path):
    rows = [{"title": f"t{n}", "turns": [{"role": "assistant", "content": f"{n}"}]} for n in range(30)]
    file = write(tmp_path / "a.parquet", rows)
    charge(ledger, read(file, "text=title").ledger_keys().stored)
    assert first_protected(ledger, files_of(file), NO_COLUMNS)


@pytest.mark.parametrize("first", [(), ("prompt=question", "completion=answer")])
def test_a_ledger_with_only_the_keys_of_documents_knows_other_readings(read, ledger, tmp_path, first):
    file = write(tmp_path / "a.csv", ROWS)
    charge(ledger, read(file, *first).keys)
    assert has_spent(ledger, read(file, "text=note").ledger_keys())
    assert first_protected(ledger, files_of(file.rename(tmp_path / "a.txt")), NO_COLUMNS)


@pytest.mark.parametrize("name", ["a.csv.txt", "a.tsv.md", "a.jsonl.log", "a.json.bak", "a.csv.gz"])
def test_one_protected_record_is_found_among_others_under_any_name(read, ledger, tmp_path, name):
    charge(ledger, read(write(tmp_path / "first.csv", ROWS)).ledger_keys().stored)
    (folder := tmp_path / "data").mkdir()
    for rows, is_found in ((OTHER_ROWS * 10, False), (OTHER_ROWS * 10 + ROWS[:3], True)):
        renamed = [{key.upper() + "_": value for key, value in row.items()} for row in rows]
        content = write(tmp_path / name, renamed).read_bytes()
        (folder / "plain").write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
        assert bool(first_protected(ledger, files_of(folder), NO_COLUMNS)) == is_found


def test_a_record_is_found_as_a_line_of_text(read, ledger, tmp_path):
    texts = [f"On day {n}, the box was moved." for n in range(30)]
    charge(ledger, read(write(tmp_path / "a.jsonl", [{"text": each} for each in texts])).ledger_keys().stored)
    (tmp_path / "diary.txt").write_text("\n".join(texts))
    assert first_protected(ledger, files_of(tmp_path / "diary.txt"), NO_COLUMNS)


def test_a_release_concerns_only_its_records_and_the_runs_so_far(read, ledger, tmp_path):
    keys = read(whole := write(tmp_path / "a.csv", ROWS)).ledger_keys()
    charge(ledger, keys.stored)
    half = files_of(write(tmp_path / "half.csv", ROWS[:15]))
    ledger.release(protected_keys(ledger, half, NO_COLUMNS))
    assert not first_protected(ledger, half, NO_COLUMNS)
    assert first_protected(ledger, files_of(whole), NO_COLUMNS)
    assert has_spent(ledger, read(half[0].path).ledger_keys())
    charge(ledger, keys.stored, run=b"later")
    assert first_protected(ledger, half, NO_COLUMNS)


def test_unchanged_data_is_searched_once_and_never_without_a_ledger(ledger, tmp_path, monkeypatch):
    searched, file = [], write(tmp_path / "a.csv", ROWS)
    monkeypatch.setattr(protection, "keys_to_search", lambda file, _: searched.append(file) or iter(()))
    first_protected(ledger, files_of(file), NO_COLUMNS)
    assert not searched
    charge(ledger, np.array([1], np.uint64))
    for _ in range(2):
        first_protected(ledger, files_of(file), NO_COLUMNS)
    assert len(searched) == 1


@pytest.mark.parametrize("kind", FORMATS)
def test_damaged_files_can_be_searched(tmp_path, kind):
    rng, file = random.Random(0), write(tmp_path / f"a.{kind}", ROWS)
    content = file.read_bytes()
    for _ in range(40):
        damaged = bytearray(content)
        for _ in range(3):
            damaged[rng.randrange(len(damaged))] = rng.choice(b'"{[,\n\\\xff\0')
        file.write_bytes(damaged)
        assert all(0 <= key < 2**64 for key in keys_to_search(files_of(file)[0], NO_COLUMNS))
