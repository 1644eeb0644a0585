"""Runs of version 0.6.0 go on holding out the same text, although their files are now read in another way.

``held_out.zip`` has what that version held out of each corpus as a ``Member``, and the pin in its notes.
"""

import json
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.migrate.held_out import with_stored_held_out
from gossamer.node.runs.past_runs import past_runs
from gossamer.node.runs.unfinished import last_reading
from gossamer.node.trainer.building import data_location
from gossamer.training.data.held_out_pin import INHERITED
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.splits.held_out import HeldOutSize
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec
from gossamer.training.spec.shared_data import SharedDataSpec
from gossamer.training.tokens.member_tokens import open_tokens
from gossamer.training.tokens.shards.reader import reader_of
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.compatibility.corpora import CORPORA, SCALES, write_corpus
from tests.compatibility.stored_homes import HOMES
from tests.compatibility.stored_homes import unpack as unpack
from tests.training.sharded_data import Member, shrink_shards

CASES = [(name, scale) for name in CORPORA for scale in SCALES]


class Run:
    def __init__(self, folder, name, scale):
        self.home, self.data, self.folder = folder / "home", folder / "data", folder / "run"
        self.source = write_corpus(self.data, name, scale)
        self.folder.mkdir()
        shutil.unpack_archive(HOMES / "held_out.zip", folder / "stored")
        self.stored = folder / "stored" / f"{name}-{scale}"
        self.held_out = set(json.loads((self.stored / "held-out.json").read_text()))

    def train(self):
        (self.folder / "checkpoints").mkdir(exist_ok=True)
        (self.folder / "checkpoints/1.safetensors").touch()

    def member(self, notes=None, **options):
        section = (JsonlDataSpec if self.source == "jsonl" else TextDataSpec)(**options)
        location = DataLocation(
            self.data, self.home / "tokens", may_shard=True, notes=notes, held_out=HeldOutSize(0.1, 500)
        )
        location = with_stored_held_out(location, replace(default_run("a"), data=section), self.folder)
        return Member(self.home, location, source=self.source)

    def check(self, **options):
        for member in (self.member(**options), self.member(**options)):
            trained = set(member.finish_epoch())
            assert trained
            assert not trained & self.held_out
            assert member.held_out
            assert member.held_out <= self.held_out


@pytest.fixture
def stored(tmp_path, monkeypatch):
    shrink_shards(monkeypatch)
    return lambda name, scale: Run(tmp_path, name, scale)


@pytest.mark.parametrize(("name", "scale"), CASES)
@pytest.mark.parametrize("place", ["", INHERITED])
def test_the_pin_of_own_data_holds_in_the_run_and_in_its_continuation(stored, name, scale, place):
    run = stored(name, scale)
    shutil.copytree(run.stored / "notes", run.home / "notes" / place)
    run.check(notes=run.home / "notes")


@pytest.mark.parametrize(("name", "scale"), CASES)
def test_a_run_without_a_pin_gets_one(stored, name, scale):
    run = stored(name, scale)
    run.train()
    run.check()


@pytest.mark.parametrize("scale", SCALES)
def test_a_newcomer_to_shared_files_holds_out_the_same_and_learns_of_the_leak(stored, scale):
    run = stored("reposts", scale)
    size = sum(file.stat().st_size for file in run.data.iterdir())
    shared = SharedDataSpec(size_bytes=size, listing="0" * 64, listing_bytes=1)
    run.check(shared=shared)
    if scale == "whole":  # Of large data, only a sample is measured.
        assert run.member(shared=shared).tokens.held_out.overlap.trained > 0


def test_a_new_run_is_never_taken_for_a_stored_one(stored):
    run = stored("languages", "whole")
    held_out = run.member().held_out
    assert held_out == set(range(80, 160)) != run.held_out
    run.train()
    assert run.member().held_out == held_out


@pytest.mark.parametrize("name", ["teach-a", "keyless-a"])
def test_a_stored_home_keeps_its_place_and_its_held_out_text(unpack, name):
    unpack("db3f5a56", name)
    home = Home.at(Path("home").absolute())
    (past,) = past_runs(home)
    (about,) = home.run_folder(past.id).glob("tokens/*/about.json")
    digest = json.loads(about.read_text())["about"]["held_out_digest"]
    encoder = ModelEncoder(Pretrained.read(Path("base")))
    location = data_location(home, NodeConfig(), past.spec)
    tokens = open_tokens(past.spec, location, encoder, part=None, seed=b"")
    encoder.close()
    assert tokens.held_out.held_out_digest.hex() == digest
    assert reader_of(tokens.sequences, run=past.id, peer="").digest == last_reading(home, past.id).digest
