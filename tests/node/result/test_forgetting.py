"""A run with ``data.measure_forgetting`` also reports its loss on the sample of general text."""

import math

import pytest
import torch
import transformers
from msgspec.structs import replace

from gossamer.node.result.comparison import Comparison, compare
from gossamer.node.result.report import run_result
from gossamer.training.data.general_text import general_passages
from gossamer.training.inner.batch_runner import BatchRunner
from gossamer.training.inner.document_losses import DocumentLosses, HeldOutScorer
from gossamer.training.inner.precision import MixedPrecision
from gossamer.training.inner.tasks import load_data, member_task
from tests.node.result.canned import history_of
from tests.node.result.tuned_runs import SHARED, save_base, spec_with

MIXTURE = {
    "shared": SHARED | {"label": "welsh"},
    "mixed": [SHARED | {"listing": "2" * 64, "label": "web", "source": "text", "share": 0.1}],
}


def task_of(folder, model, context, **data):
    text = folder / "new.txt"
    text.write_text("".join(f"file {number} line {number}\n\n" for number in range(2000)))
    files = {"files": "0" * 64, "files_bytes": 1, "parameters": model.num_parameters()}
    spec = spec_with({"held_out_bytes": 4096, **data}, context=context, **files)
    return member_task(spec, load_data(spec, text), device="cpu", run=b"", peer="", folder=folder / "base")


def token_losses(model, tokens, *, start_tokens, context):
    """Score a passage with transformers, in pieces that each begin with its start tokens."""
    start, text = tokens[:start_tokens], tokens[start_tokens:]
    step, losses = context - start_tokens, []
    for first in range(0, len(text), step):
        # Without a start token, a piece's first token is predicted at the end of the previous piece.
        piece = torch.tensor(start + text[first : first + step + (not start)])
        logits = model(piece[None]).logits[0]
        losses += torch.nn.functional.cross_entropy(logits[:-1], piece[1:], reduction="none").tolist()
    return losses


@pytest.mark.parametrize("has_start", [False, True])
@pytest.mark.parametrize("context", [16, 512])
def test_each_passage_has_the_loss_that_transformers_computes(tmp_path, context, has_start):
    model = save_base(tmp_path / "base", has_start=has_start)
    task = task_of(tmp_path, model, context, measure_forgetting=True)
    runner = BatchRunner(
        task.model, MixedPrecision(task.model, task.device, None), None, batch=4, accumulate=1
    )
    scorer = HeldOutScorer(task, runner)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "base")
    passages = tokenizer(general_passages()).input_ids

    for scale in (1, 0.5):
        model.lm_head.weight.data *= scale
        (general,) = scorer.losses({"lm_head.weight": model.lm_head.weight.data}).mixed
        expected = [
            token_losses(model, each, start_tokens=int(has_start), context=context) for each in passages[::8]
        ]
        assert general.counts == [len(each) - 1 for each in passages]
        assert general.sums[::8] == pytest.approx([sum(each) for each in expected], rel=1e-4)


def test_the_general_text_changes_neither_the_training_data_nor_its_held_out_loss(tmp_path):
    model = save_base(tmp_path / "base", has_start=False)
    plain = task_of(tmp_path, model, 16)
    measuring = task_of(tmp_path, model, 16, measure_forgetting=True)
    assert measuring.sequences.digest() == plain.sequences.digest()
    assert measuring.held_out_digest == plain.held_out_digest
    expected, losses = HeldOutScorer(plain).losses({}), HeldOutScorer(measuring).losses({})
    assert (len(expected.mixed), len(losses.mixed)) == (0, 1)
    assert losses.sums == pytest.approx(expected.sums)
    assert HeldOutScorer(measuring).losses({}, bytes_max=100).mixed == []


def changed_by(change):
    return compare(DocumentLosses([30.0] * 9, [10] * 9), DocumentLosses([30 + 10 * change] * 9, [10] * 9))


def result_of(data, *further_changes):
    losses = replace(changed_by(-1), mixed=[changed_by(change) for change in further_changes])
    return run_result(spec_with({"measure_forgetting": True, **data}), losses, history_of())


@pytest.mark.parametrize(
    ("data", "shares", "remedy"),
    [
        ({}, {"the new text": 1}, "--data folders"),
        ({"shared": SHARED}, {"the new text": 1}, "--mix 90,10"),
        (MIXTURE, {"welsh": 0.9, "web": 0.1}, "larger weight in --mix"),
    ],
)
def test_a_rise_is_a_note_with_a_remedy_and_leaves_the_verdict(data, shares, remedy):
    result = result_of(data, *[-0.5] * (len(shares) - 1), 0.25)
    assert {each.label: each.share for each in result.sources} == shares | {"general text": 0}
    general = result.sources[-1]
    assert (general.loss_before, general.loss_after, general.verdict) == (3, 3.25, "worse")
    assert "model-written English" in general.text
    assert (result.verdict, result.loss_after) == ("improved", 2)
    assert result.verdict_text.endswith("it got worse on general text")
    assert remedy in dict(result.rows())["note"]


@pytest.mark.parametrize("change", [-0.25, 0, math.inf])
def test_no_remedy_is_given_unless_the_general_loss_rose_by_a_finite_amount(change):
    assert "note" not in dict(result_of(MIXTURE, 0.5, change).rows())


def test_a_result_without_measurements_has_no_sources():
    result = run_result(spec_with({"measure_forgetting": True}), Comparison(), history_of())
    assert (result.sources, result.forgetting_text) == ([], "")
