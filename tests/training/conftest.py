"""Fixtures for the training tests: a single thread, tiny text and classification runs, and their data."""

from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import settings

from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.batches.labelled import Examples, LabelledData
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models import huggingface
from gossamer.training.spec.models import MlpSpec
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id

# Example sizes vary and the first ones warm up torch, so a per-example deadline would only measure the machine.
settings.register_profile("training", derandomize=True, deadline=None, max_examples=50)
settings.load_profile("training")

TINY = """
name = "tiny"
[model]
layers = 2
width = 16
heads = 2
context = 16
[train]
steps = 40
batch = 4
[exchange]
fragments = 2
"""

TINY_LABELLED = """
name = "tiny-labelled"
[model]
kind = "mlp"
inputs = 6
hidden = [16]
classes = 4
[data]
source = "npz"
[optimizer]
kind = "sgd"
learning_rate = 0.1
weight_decay = 0.01
[train]
steps = 40
batch = 16
[exchange]
fragments = 2
"""


@pytest.fixture(scope="session")
def corpus() -> Corpus:
    return Corpus.of(
        [b"".join(b"file %d line %d\n" % (file, line) for line in range(200)) for file in range(40)]
    )


@pytest.fixture(scope="session")
def labelled() -> LabelledData:
    """Points in four clusters, labelled by cluster."""
    rng = np.random.default_rng(0)
    y = np.arange(600) % 4
    return LabelledData.of(
        Examples((rng.standard_normal((4, 6))[y] + rng.standard_normal((600, 6)) / 2).astype(np.float32), y)
    )


@pytest.fixture
def spec() -> RunSpec:
    return parse_run_spec(TINY)


@pytest.fixture
def labelled_spec() -> RunSpec:
    return parse_run_spec(TINY_LABELLED)


@pytest.fixture
def make_trainer(corpus: Corpus, labelled: LabelledData) -> Callable[..., Trainer]:
    """A factory for trainers. It uses the same peer id unless given another."""

    def make(spec: RunSpec, peer: str = "peer-a", device: str = "cpu") -> Trainer:
        data = labelled if isinstance(spec.model, MlpSpec) else corpus
        return Trainer.build(spec, data, run=run_id(spec), peer=peer, device=device)

    return make


@pytest.fixture
def trainer(make_trainer: Callable[..., Trainer], spec: RunSpec) -> Trainer:
    return make_trainer(spec)


@pytest.fixture
def unshared_skeletons(monkeypatch):
    """For a test that changes how models are built."""
    monkeypatch.setattr(huggingface, "skeleton_of", huggingface.skeleton_of.__wrapped__)
