"""Homes that contain stopped runs, for the commands that read them."""

import msgspec
import pytest
import torch
import trio

from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.base.base import pack_model, spec_based_on
from gossamer.node.downloads.files import ModelFolder
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.runs.trained_precision import remember_precision
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.state.persistent_state import STATE_FILE, NodeState
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import RESIDENT_FP32
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, parse_run_spec, run_id
from gossamer.training.spec.sections import AdamWSpec, StdlibDataSpec, TrainSpec
from tests.cli.fake_node import MERGE
from tests.training.tiny_models import TUNED, save_model

ROWS = '[model.lora]\nrank = 2\ntrain_tokens = ["e"]\n'
FAST = '[optimizer]\nkind = "adamw"\nlearning_rate = 0.01\nwarmup_steps = 0\n'
FP32 = '[train]\nprecision = "fp32"\n'
"""Otherwise an export scores in bf16 on the CPUs that multiply it."""


def save_spoiled_by_rounding(folder, kind="llama"):
    model = save_model(folder, kind)
    for parameter in model.parameters():
        parameter.data += 0.3 * torch.randn_like(parameter)
    model.save_pretrained(folder)


def store_text_run(home, base, sections="[model.lora]\nrank = 2\n", *, steps=1, frozen=RESIDENT_FP32):
    """Return the trainer, which has read the folder ``texts`` next to ``base``."""
    data = base.with_name("texts")
    data.mkdir()
    for number in range(20):
        (data / f"{number}.txt").write_text(f"file {number} line {number}\n" * 20)

    async def store_run():
        spec = await spec_based_on(parse_run_spec(TUNED + sections), base)
        run, packed = run_id(spec), await pack_model(base, Pretrained.read(base))
        home.run_folder(run).mkdir(parents=True)
        disk = LocalDisk(home.run_folder(run))
        store = BlobStore(disk, quota_bytes=1 << 30)
        await ModelFolder(home.run_folder(run), store).fill_from_local(packed, own=base, elsewhere=[])
        await store.put(packed.to_bytes(), owner="base", sync=True)
        location, cpu = DataLocation(data), torch.device("cpu")
        task = LanguageTask(
            spec, packed, location, part=None, seed=b"s", device=cpu, folder=base, frozen=frozen
        )
        learner = Trainer(spec, task, run=run, peer="me")
        learner.run_slice(steps)
        remember_precision(home.run_folder(run), "cpu", frozen.dtype)
        await disk.write_atomic(SPEC_FILE, canonical_bytes(spec))
        await Checkpoints(disk).save(learner.step, learner.save())
        home.remember_run(run)
        return learner

    return trio.run(store_run)


OLD = RunSpec(name="notes", train=TrainSpec(steps=20))


def store_run(home: Home, spec: RunSpec, *steps: int) -> None:
    """Create the files of a run of ``spec``, with checkpoints at ``steps``."""
    folder = home.run_folder(run_id(spec))
    (folder / "checkpoints").mkdir(parents=True)
    (folder / SPEC_FILE).write_bytes(canonical_bytes(spec))
    for serial, step in enumerate(steps, 1):
        (folder / "checkpoints" / f"{serial:012d}-{step}-{'ab' * 32}.safetensors").touch()
    home.remember_run(run_id(spec))


SPEC = RunSpec(
    name="notes",
    model=GptSpec(layers=1, width=8, heads=1, context=8),
    data=StdlibDataSpec(held_out_bytes=4096),
    optimizer=AdamWSpec(),
    train=TrainSpec(steps=4, batch=1),
)


@pytest.fixture(scope="module")
def trainer() -> Trainer:
    """A trainer that has taken two of its four steps."""
    corpus = Corpus.of([b"Once upon a time there was a river.\n" * 4000])
    trainer = Trainer.build(SPEC, corpus, run=run_id(SPEC), peer="me", device="cpu")
    trainer.run_slice(2)
    return trainer


@pytest.fixture
def stored_weights(home: Home, trainer: Trainer) -> torch.Tensor:
    """Store a merged and measured run in ``home``, and return its weights."""
    weights = trainer.read()
    disk = LocalDisk(home.run_folder(run_id(SPEC)))
    merge = msgspec.structs.replace(MERGE, weights_hash=weights_hash(weights).hex())

    async def store_run() -> None:
        await disk.write_atomic(SPEC_FILE, canonical_bytes(SPEC))
        await Checkpoints(disk).save(trainer.step, trainer.save())
        await STATE_FILE.write(disk, NodeState(incarnation=3, last_merge=merge))

    trio.run(store_run)
    home.remember_run(run_id(SPEC))
    return weights
