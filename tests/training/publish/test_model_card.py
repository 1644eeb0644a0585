"""The model card's account of the run."""

import dataclasses

import pytest
from markdown_it import MarkdownIt

from gossamer.training.publish.loss_chart import draw_losses
from gossamer.training.publish.model_card import (
    CURVE_ROWS_MAX,
    BaseModel,
    HeldOutPoint,
    MemberRow,
    ModelCard,
    TrainingCurve,
    TrainingRecord,
    private_card,
    write_card,
)
from gossamer.training.spec.earlier import EarlierRun, EarlierSpec
from gossamer.training.spec.models import HuggingFaceSpec

HOSTILE = "_![x](http://a.example) | <b>$\\y$</b> @all www.a.example 名前 (abcdefgh)"
POINTS = [HeldOutPoint(merge=merge, step=5 * merge, loss=2 + abs(merge - 33) / 100) for merge in range(101)]
RECORD = TrainingRecord(
    members=[
        MemberRow(label="Ada (12345678)", tokens=9000, merges=80, share=0.75),
        MemberRow(label=HOSTILE, tokens=None, merges=40, share=0.25),
    ],
    merges=100,
    merges_counted=80,
    tokens=9000,
    curves=[TrainingCurve(HOSTILE, [1, 500], [3.0, 1.0])],
    held_out=POINTS,
    best=POINTS[33],
    sample_tokens=2048,
    epochs=0.08,
)
CARD = ModelCard(run="poems", run_id="ab12", data="poems", tokens=5000, merge=100, record=RECORD)


def card_text(**changes):
    model = HuggingFaceSpec(name="org/model")
    return write_card(dataclasses.replace(CARD, **changes), model, BaseModel(), adapter=False, chats=False)


def test_card_reports_contributions_curve_and_data_read():
    text = card_text()
    assert "| Ada (12345678) | 9,000 | 80 | 75.0% |" in text
    assert "the 80 of 100 merges" in text
    assert "| Training tokens of all members | 9,000 |" in text
    assert "| Amount of that data read | 8% |" in text
    assert "| Best merge | 33, at step 165 (not the exported model) |" in text
    assert "| 33 (best) | 165 | 2.0000 |" in text
    assert "| 100 | 500 | 2.6700 |" in text
    assert text.partition("Held-out loss |\n")[2].partition("\n\n")[0].count("\n") == CURVE_ROWS_MAX


def test_card_of_the_best_merge_counts_tokens_up_to_it():
    text = card_text(merge=33)
    assert "| Exported merge | 33 of 100 |" in text
    assert "(the exported one)" in text
    assert "| Training tokens of all members | 5,000 |" in text


def test_card_counts_earlier_runs_and_no_rolled_back_merges():
    runs = (EarlierRun(name="first", id="ab" * 32, data=HOSTILE, tokens=700),)
    earlier = EarlierSpec(tokens=700, length=700, peak_rate=1, planned_rate=1, runs=runs, members=())
    record = dataclasses.replace(RECORD, tokens=4000, rollbacks=[(60, 40)], earlier=earlier)
    text = card_text(record=record, has_start=True)
    assert "| Training tokens of all members | 4,700 |" in text
    assert "| Rolled back, and not counted | merges 41 to 60 |" in text
    assert "* first (abababababababab): 700 tokens." in text
    assert "<b>" not in MarkdownIt().render(text)
    assert "of which it has no record" in card_text(has_start=True)


def test_card_with_a_result_has_no_second_pair_of_losses():
    text = card_text(loss_before=3.0, loss_after=2.5, sentences=["the model improved", "shares: <b>"])
    assert "* The model improved.\n* Shares: \\<b\\>." in text
    assert "2.6700" not in text


def test_display_names_stay_text():
    tokens = MarkdownIt("commonmark").enable("table").parse(card_text())
    (cell,) = [token for token in tokens if "abcdefgh" in token.content]
    assert [(child.type, child.content) for child in cell.children] == [("text", HOSTILE)]


def test_card_without_a_history_has_no_empty_sections():
    assert "##" not in card_text(record=TrainingRecord())


def test_chart_is_drawn_whatever_the_names():
    assert draw_losses(RECORD).startswith(b"\x89PNG")


@pytest.mark.parametrize("plain", [False, True])
def test_example_matches_how_completions_were_trained(plain):
    card = dataclasses.replace(CARD, plain_completions=plain)
    text = write_card(card, HuggingFaceSpec(), BaseModel(), adapter=False, chats=True)
    assert ("without the chat template" in text, '"role"' in text) == (plain, not plain)


def test_a_private_card_has_each_epsilon_and_nothing_that_depends_on_a_record():
    def text(**changes):
        members = [dataclasses.replace(RECORD.members[0], epsilon=2.991), RECORD.members[1]]
        record = dataclasses.replace(changes.pop("record", RECORD), members=members)
        card = private_card(dataclasses.replace(CARD, record=record, **changes), 8.0)
        return write_card(card, HuggingFaceSpec(), BaseModel(), adapter=True, chats=False)

    other = dataclasses.replace(
        RECORD, curves=[], held_out=POINTS[:5], best=None, sample_tokens=7, epochs=2.0
    )
    assert text() == text(
        record=other, data="12,345 tokens", loss_before=3.0, loss_after=1.0, sentences=["it fell"]
    )
    assert "| Ada (12345678) | 9,000 | 80 | 75.0% | 3.00 |" in text()
    assert "total ε of 8" in text()
