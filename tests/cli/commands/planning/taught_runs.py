"""Starts the runs that teach a tiny model numbered lines, without a node."""

import random
import re
from dataclasses import dataclass
from pathlib import Path

import torch
import trio

from gossamer.gossip.blobs.manifests import FOLDER as BLOBS
from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.base.base import pack_model, spec_based_on
from gossamer.node.changes.entering import enter_plan
from gossamer.node.downloads.files import ModelFolder
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE
from gossamer.node.runs.past_runs import copy_base_from_past_runs
from gossamer.node.runs.unfinished import continue_reading, inherit_data_notes
from gossamer.node.shared_data.source import DataSource
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.trainer.building import data_location
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import load_run_spec, run_bytes, run_id
from tests.training.tiny_models import tokenizer

MODEL = Path("model")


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
    """Do what a node does with the spec in ``file``, or with a later plan, but take a single step."""
    config = NodeConfig(data_path=Path(data).absolute())

    async def start():
        spec = await spec_based_on(load_run_spec(Path(file)), MODEL) if isinstance(file, str) else file
        run, packed = run_id(spec), await pack_model(MODEL, Pretrained.read(MODEL))
        (folder := home.run_folder(run)).mkdir(parents=True, exist_ok=bool(spec.plan))
        if spec.plan:
            enter_plan(home, spec)
        copy_base_from_past_runs(home, spec, folder / BLOBS)
        store = BlobStore(disk := LocalDisk(folder), quota_bytes=1 << 30)
        await store.load()
        await ModelFolder(folder, store).fill_from_local(packed, own=MODEL, elsewhere=[])
        await store.put(packed.to_bytes(), owner="base", sync=True)
        for number, (shared, _) in enumerate(spec.shared_sources):
            path = None if number or spec.plan else config.data_path
            source = DataSource(
                spec=spec,
                shared=shared,
                path=path,
                home=home,
                store=store,
                providers=None,
                config=config,
            )
            await source.download(await source.listing())
        inherit_data_notes(spec, home)
        location, cpu = data_location(home, config, spec), torch.device("cpu")
        task = LanguageTask(spec, packed, location, part=None, seed=b"s", device=cpu, folder=MODEL)
        trainer = Trainer(spec, task, run=run, peer="me")
        continue_reading(trainer.reader, spec, home)
        if epochs:
            Run(trainer).read(epochs)
            trainer.run_slice(1)
        await disk.write_atomic(SPEC_FILE, run_bytes(spec))
        await Checkpoints(disk).save(trainer.step, trainer.save())
        home.remember_run(run)
        return Run(trainer)

    return trio.run(start)
