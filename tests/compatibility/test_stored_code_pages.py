"""Runs of version 0.6.0 on files in Windows-1252 go on with the same data. The homes keep only what concerns it.

* ``folder`` fine-tunes on a training and a validation file, and ``shared`` on a file that it shares.
* ``private`` trains with ``--epsilon 3``, and ``gpt`` is a byte-level model. Neither has a token cache.
"""

import shutil
from pathlib import Path

import pytest

from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import past_runs
from gossamer.node.runs.unfinished import last_reading
from gossamer.node.trainer.building import check_data, data_location
from gossamer.training.data.batches.corpus import TextBatches
from gossamer.training.data.files.undecodable import UndecodableData
from gossamer.training.inner.tasks import load_data
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.tokens.member_tokens import open_tokens
from gossamer.training.tokens.shards.reader import reader_of
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.compatibility.stored_homes import unpack as unpack

DATA = {"folder": "splits", "shared": "sheet.csv", "private": "sheet.csv", "gpt": "notes.txt"}


class StoredRun:
    def __init__(self, name):
        self.home = Home.at(Path("home").absolute())
        (past,) = past_runs(self.home)
        self.id, self.spec = past.id, past.spec
        self._config = NodeConfig(data_path=Path(DATA[name]).absolute())

    def data(self):
        check_data(self.home, self._config, self.spec)
        return load_data(self.spec, data_location(self.home, self._config, self.spec))

    def tokens(self):
        encoder = ModelEncoder(Pretrained.read(Path("base")))
        try:
            return open_tokens(self.spec, self.data(), encoder, part=None, seed=b"")
        finally:
            encoder.close()

    def keeps_its_place(self):
        if self.spec.name == "gpt":
            sequences = TextBatches(self.data().train, seed=b"", batch=1, context=self.spec.model.context)
        else:
            sequences = self.tokens().sequences
        reader, stored = reader_of(sequences, run=self.id, peer=""), last_reading(self.home, self.id)
        reader.resume(stored)
        return reader.digest == stored.digest and reader.positions.tolist() == stored.positions


@pytest.fixture
def stored(unpack):
    def run(name):
        unpack("code_pages", name)
        return StoredRun(name)

    return run


def convert(*names, to="utf-8"):
    for path in map(Path, names):
        path.write_bytes(path.read_bytes().decode("cp1252").encode(to, "replace"))


@pytest.mark.parametrize("name", ["folder", "gpt"])
def test_a_run_keeps_its_place_before_and_after_a_conversion(stored, name):
    run = stored(name)
    assert run.keeps_its_place()
    convert("notes.txt", "splits/train.csv", "splits/valid.csv")
    assert run.keeps_its_place()


def test_shared_files_need_no_cache(stored):
    run = stored("shared")
    assert run.keeps_its_place()
    shutil.rmtree(run.home.run_folder(run.id) / "tokens")
    assert run.keeps_its_place()


def test_a_private_run_keeps_the_records_of_its_ledger(stored):
    run = stored("private")
    keys = Ledger(run.home.privacy_folder).protected().tolist()
    assert run.tokens().private.keys.tolist() == keys
    convert("sheet.csv")
    assert run.tokens().private.keys.tolist() == keys


def test_a_private_run_names_a_file_that_it_has_never_read(stored):
    run = stored("private")
    Path("sheet.csv").rename("a.csv")
    Path("sheet.csv").mkdir()
    Path("a.csv").rename("sheet.csv/a.csv")
    Path("sheet.csv/b.csv").write_text("question;answer\nГде?;Тут.\n", "cp1251")
    tokens = run.tokens()
    assert tokens.private.keys.tolist() == Ledger(run.home.privacy_folder).protected().tolist()
    assert "b.csv: line 2 is not UTF-8" in tokens.summary


@pytest.mark.parametrize("name", ["folder", "gpt", "private"])
def test_other_text_is_not_taken_for_the_stored_one(stored, name):
    run = stored(name)
    convert("notes.txt", "sheet.csv", "splits/train.csv", to="mac-roman")
    with pytest.raises(UndecodableData):
        run.data() if name == "gpt" else run.tokens()
