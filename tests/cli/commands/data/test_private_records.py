"""``gossamer data show`` for a run with differential privacy, and ``gossamer data unprotect``."""

import contextlib
import json
from pathlib import Path

import numpy as np

from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.record_keys import key_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.tokens.private_records import read_private_records
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.training.private_runs import RECORDS, SPEC, charge, write_records
from tests.training.tiny_models import save_model


def test_the_preview_shows_and_counts_what_a_private_run_trains(gossamer):
    save_model(Path("base"), "llama")
    Path("run.toml").write_text(SPEC)
    file = write_records(Path("a.jsonl"), [f"{each} " * (1 + n % 20) for n, each in enumerate(RECORDS)] * 2)
    options = ("--run", "run.toml", "--base", "base", "--data", "a.jsonl", "--examples", "100", "--json")
    shown = json.loads(gossamer("data", "show", *options).out)
    with contextlib.closing(ModelEncoder(Pretrained.read(Path("base")))) as encoder:
        records = read_private_records(parse_run_spec(SPEC), DataLocation(file), encoder)
    trained = int((records.rows.select(np.arange(len(records.rows))).targets != IGNORE_INDEX).sum())
    assert (shown["counts"]["tokens"], shown["counts"]["trained_tokens"]) == (records.rows.tokens, trained)
    assert {len(each["sequences"]) for each in shown["examples"]} == {1}
    learned = [
        each for each in shown["examples"] if each["record"] not in shown["counts"]["held_out_records"]
    ]
    pieces = [piece for each in learned for piece in each["sequences"][0]["pieces"]]
    assert sum(len(piece["ids"]) for piece in pieces if piece["trained"]) == trained


def test_the_protection_ends_only_with_confirmation(gossamer, home):
    write_records(Path("a.jsonl"), RECORDS)
    charge(ledger := Ledger(home.privacy_folder), np.array([key_of(RECORDS[0].encode())], np.uint64))
    assert "--yes" in gossamer("data", "unprotect", "--data", "a.jsonl").err
    assert ledger.protected().size
    assert gossamer("data", "unprotect", "--data", "a.jsonl", "--yes").code == 0
    assert not ledger.protected().size
    assert ledger.spent(b"run").epsilon == 1
