"""The plan for teaching changes smoothly with the size of the text."""

from itertools import pairwise

import pytest

from gossamer.node.planning.epoch import Epoch
from gossamer.node.planning.length import Length
from gossamer.node.planning.pretraining import fit_pretraining
from gossamer.node.planning.request import LengthRequest
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.training.spec.adapter_pretraining import USUAL_TOKENS
from gossamer.training.spec.shared_data import SharedDataSpec
from tests.training.spec.teaching_plans import QWEN3_8B, planned

BYTES_PER_TOKEN = 2.4
SPEC = planned(QWEN3_8B, USUAL_TOKENS)
SHARED = SharedDataSpec(size_bytes=1, listing="a" * 64, listing_bytes=1)


def length_for(megabytes, spec=SPEC):
    epoch = Epoch(megabytes * 1e6 / BYTES_PER_TOKEN / SPEC.model.context, held_out_bytes=1000)
    return fit_pretraining(QWEN3_8B, LengthRequest(), Length(spec, 1, epoch, None))


def test_a_little_more_text_gives_a_little_more_of_the_same_plan():
    lengths = [length_for(0.1 * 1.8**power) for power in range(18)]
    assert all(1 <= each.epochs < 4.05 and each.spec.lora.row_ids for each in lengths)
    for less, more in pairwise(lengths):
        assert 0.99 < more.tokens / less.tokens < 2.05
        assert more.spec.lora.rank / less.spec.lora.rank in (1, 2)
        assert more.spec.step_tokens / less.spec.step_tokens in (1, 2)


@pytest.mark.parametrize(("megabytes", "epochs"), [(0.1, 2), (24, 3), (600, 4), (1200, 2), (4800, 0.5)])
def test_only_a_run_that_repeats_its_text_may_stop_early(megabytes, epochs):
    length = length_for(megabytes)
    assert length.epochs == pytest.approx(epochs, rel=0.02)
    assert bool(length.spec.train.patience) == (epochs > 1)


@pytest.mark.parametrize(("megabytes", "epochs"), [(0.1, 2), (24, 3), (600, 4), (1200, 4)])
def test_a_swarm_repeats_a_text_only_as_often_as_its_size_allows(megabytes, epochs):
    spec = length_for(megabytes, with_shared_data(SPEC, SHARED)).spec
    assert spec.epochs_for(16) == pytest.approx(epochs, rel=0.02)
