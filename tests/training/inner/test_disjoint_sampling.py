"""Trainers of runs with ``train.sampling = "disjoint"``."""

import msgspec
import numpy as np
import pytest
import torch
from msgspec.structs import replace

from gossamer.training.data.batches.corpus import TextBatches
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.serialization import read_safetensors, safetensors_parts


def disjoint(spec):
    return replace(spec, train=replace(spec.train, sampling="disjoint", accumulate=2))


@pytest.mark.parametrize("kind", ["spec", "labelled_spec"])
def test_resuming_after_skipped_steps_is_bit_identical(kind, request, make_trainer):
    spec = disjoint(request.getfixturevalue(kind))
    trainer, resumed = make_trainer(spec), make_trainer(spec)
    trainer.run_slice(3)
    trainer.skip_steps(5)
    resumed.load(trainer.save())
    assert trainer.run_slice(2) == resumed.run_slice(2)
    assert torch.equal(trainer.read(), resumed.read())
    assert (resumed.step, resumed.reader.read) == (10, 5 * 2 * spec.train.batch)


def test_checkpoints_of_other_runs_have_no_new_keys(spec, make_trainer):
    train = msgspec.structs.replace(spec.train, sampling=msgspec.UNSET)
    _, metadata = read_safetensors(make_trainer(msgspec.structs.replace(spec, train=train)).save())
    assert metadata.keys() == {"format", "run", "layout", "step", "tokens"}


@pytest.mark.parametrize("reading", ["{", "[]", '{"digest": "", "positions": [-1], "read": 0}'])
def test_a_damaged_data_position_is_refused(spec, make_trainer, reading):
    trainer = make_trainer(disjoint(spec))
    vectors, metadata = read_safetensors(trainer.save())
    with pytest.raises(CheckpointError):
        trainer.load(b"".join(map(bytes, safetensors_parts(vectors, metadata | {"reading": reading}))))


def test_an_epoch_of_text_predicts_each_byte_once_and_the_next_cuts_it_elsewhere():
    text = TextBatches(np.arange(1000), seed=b"", batch=1, context=16)
    first, second = (text.select(epoch * len(text) + np.arange(len(text))) for epoch in (0, 1))
    assert first[:, 1:].ravel().tolist() == list(range(1, 993))
    assert len(np.unique(second[:, 1:])) >= 1000 - 2 * 16
    assert len(set(first[:, 0]) & set(second[:, 0])) <= 1
