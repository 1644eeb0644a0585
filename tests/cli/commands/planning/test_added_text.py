"""``train continue`` with more text reads the new part first, and never trains what the earlier run has held out."""

import json
import random
import re
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.gossip.blobs.manifests import FOLDER as BLOBS
from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.base.base import pack_model, spec_based_on
from gossamer.node.downloads.files import ModelFolder
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE
from gossamer.node.runs.past_runs import copy_base_from_past_runs
from gossamer.node.runs.unfinished import continue_reading, inherit_data_notes
from gossamer.node.shared_data.source import DataSource
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.trainer.building import data_location
from gossamer.training.data.documents import DataError
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import canonical_bytes, load_run_spec, run_id
from tests.cli.commands.planning.new_models import starts as starts
from tests.training.tiny_models import tokenizer

MODEL = Path("model")
OLD, NEW, NEWER = range(1000, 1600), range(2000, 2300), range(3000, 3300)


def text_of(numbers, letters="aeilnf"):
    """Each line has a unique number."""
    return "".join(
        f"[{number}] {''.join(random.Random(number).choices(letters, k=40))}.\n" for number in numbers
    )


def write(name, text):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)


def numbers_in(batches):
    rows = (row for inputs, _ in batches for row in inputs[0].tolist())
    decode = tokenizer().decode
    return {int(each) for row in rows for each in re.findall(r"\[(\d{4})\]", decode(row))}


@dataclass
class Run:
    trainer: Trainer

    def read(self, epochs):
        """Return the lines that the member reads next."""
        reader = self.trainer.reader
        return numbers_in([self.trainer.task.batch_of(reader.take(round(epochs * reader.count)))])

    def held_out(self):
        return numbers_in(self.trainer.task.held_out(None))

    def held_out_of_second_source(self):
        return numbers_in(next(self.trainer.task.mixed_held_out())[0])


def started(home, file, data="text", epochs=0):
    """Do what a node does with the spec in ``file``, but take a single step."""
    config = NodeConfig(data_path=Path(data).absolute())

    async def start():
        spec = await spec_based_on(load_run_spec(Path(file)), MODEL)
        run, packed = run_id(spec), await pack_model(MODEL, Pretrained.read(MODEL))
        (folder := home.run_folder(run)).mkdir(parents=True)
        copy_base_from_past_runs(home, spec, folder / BLOBS)
        store = BlobStore(disk := LocalDisk(folder), quota_bytes=1 << 30)
        await store.load()
        await ModelFolder(folder, store).fill_from_local(packed, own=MODEL, elsewhere=[])
        await store.put(packed.to_bytes(), owner="base", sync=True)
        for number, (shared, _) in enumerate(spec.shared_sources):
            path = None if number else config.data_path
            source = DataSource(
                spec=spec,
                shared=shared,
                path=path,
                run_folder=folder,
                store=store,
                providers=None,
                config=config,
            )
            await source.download(await source.listing())
        inherit_data_notes(spec, home)
        location, cpu = data_location(home.data_folder, config, spec), torch.device("cpu")
        task = LanguageTask(spec, packed, location, part=None, seed=b"s", device=cpu, folder=MODEL)
        trainer = Trainer(spec, task, run=run, peer="me")
        continue_reading(trainer.reader, spec, home)
        if epochs:
            Run(trainer).read(epochs)
            trainer.run_slice(1)
        await disk.write_atomic(SPEC_FILE, canonical_bytes(spec))
        await Checkpoints(disk).save(trainer.step, trainer.save())
        home.remember_run(run)
        return Run(trainer)

    return trio.run(start)


def first_run(gossamer, home, *options):
    write("text/old.txt", text_of(OLD))
    done = gossamer("train", "new", "first.toml", "--model=model", "--lora", "--data=text", *options)
    assert done.code == ExitCode.OK, done.err
    return started(home, "first.toml", epochs=1.1)


def continued(gossamer, file, *options):
    done = gossamer("train", "continue", file, *options, "--json")
    assert done.code == ExitCode.OK, done.err
    return json.loads(done.out)


ADDITIONS = {
    "a file": ("text/new.txt", text_of(NEW)),
    "at the end": ("text/old.txt", text_of([*OLD, *NEW])),
    "at the start": ("text/old.txt", text_of([*NEW, *OLD])),
    "with a repost": ("text/new.txt", text_of([*NEW, *OLD[7:]])),
}


@pytest.mark.parametrize(("name", "text"), ADDITIONS.values(), ids=ADDITIONS)
def test_shared_text_keeps_its_held_out_part_and_reads_the_new_one(gossamer, home, name, text):
    held = first_run(gossamer, home, "--share-data").held_out()
    write(name, text)
    facts = continued(gossamer, "more.toml", "--data=text", "--share-data")
    assert [(each["label"], each["share"]) for each in facts["mix"]] == [
        ("new text", 0.9),
        ("earlier text", 0.1),
    ]
    assert facts["mix"][0]["epochs"] == pytest.approx(2, rel=0.05)

    run = started(home, "more.toml")
    first = run.read(1)
    assert len(first & set(NEW)) > 0.7 * len(NEW) > 4 * len(first & set(OLD)) > 0
    assert len(held & run.held_out_of_second_source()) > 0.8 * len(held) > 20
    assert set() < run.held_out() <= set(NEW)
    assert not (first | run.read(40)) & (held | run.held_out())


def test_the_evidence_outlasts_two_additions(gossamer, home):
    held = first_run(gossamer, home, "--share-data").held_out()
    write("text/new.txt", text_of(NEW))
    continued(gossamer, "more.toml", "--data=text", "--share-data")
    held |= started(home, "more.toml", epochs=1).held_out()
    continued(gossamer, "longer.toml")
    assert not started(home, "longer.toml", epochs=1).read(40) & held

    write("text/newer.txt", text_of(NEWER))
    facts = continued(gossamer, "last.toml", "--data=text", "--share-data")
    assert facts["added_text"]["new_bytes"] == len(text_of(NEWER))
    assert not started(home, "last.toml").read(60) & held


def test_the_plan_says_how_much_of_the_new_text_the_rows_cover(gossamer, home):
    first_run(gossamer, home, "--share-data")
    write("text/new.txt", text_of(NEW, letters="qwxz"))
    out = gossamer("train", "continue", "more.toml", "--data=text", "--share-data").out
    assert 10 < int(re.search(r"make up (\d+)% of the new text", out)[1]) < 30
    assert "held-out text untrained" in out
    assert "chosen anew" not in out


def test_removed_text_is_no_longer_shared_and_later_edits_are_noticed(gossamer, home):
    held = first_run(gossamer, home, "--share-data").held_out()
    write("text/old.txt", text_of(OLD[:300]))
    assert "mix" not in continued(gossamer, "less.toml", "--data=text", "--share-data")
    continued(gossamer, "stale.toml", "--data=text", "--share-data", "--steps=9")
    assert set() < started(home, "less.toml").read(2) <= set(OLD[:300]) - held

    write("text/old.txt", text_of(OLD[:200]))
    with pytest.raises(DataError, match="differs"):
        started(home, "stale.toml")


def test_other_text_is_shared_as_it_is(gossamer, home):
    first_run(gossamer, home, "--share-data")
    write("other/new.txt", text_of(NEW))
    assert {"mix", "added_text"}.isdisjoint(continued(gossamer, "more.toml", "--data=other", "--share-data"))


def test_general_text_stays_in_the_mixture(gossamer, home):
    write("general.txt", text_of(NEWER))
    first_run(gossamer, home, "--share-data", "--data=general.txt", "--mix=80,20")
    write("text/new.txt", text_of(NEW))
    facts = continued(gossamer, "more.toml", "--data=text", "--share-data")
    assert [each["share"] for each in facts["mix"]] == [0.72, 0.08, 0.2]
    assert started(home, "more.toml").read(1) & set(NEWER)


@pytest.mark.parametrize("folder", ["text", "bigger"])
def test_a_members_own_new_text_comes_first_after_a_whole_epoch(gossamer, home, folder):
    held = first_run(gossamer, home).held_out()
    write(f"{folder}/old.txt", text_of(OLD))
    write(f"{folder}/new.txt", text_of(NEW))
    assert continued(gossamer, "more.toml", f"--data={folder}")["row_share"] > 0.9
    run = started(home, "more.toml", folder)
    assert set() < run.read(0.3) <= set(NEW)
    assert run.held_out() == held
    assert not run.read(2) & held
