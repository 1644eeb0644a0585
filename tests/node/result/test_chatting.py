"""The result says whether a taught model still chats, and shows its answers to questions in the language."""

from contextlib import closing

import numpy as np
import pytest

from gossamer.node.result.comparison import compare
from gossamer.node.result.report import run_result
from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.examples import answer_held_out
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.inner.document_losses import ChatScores, DocumentLosses
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.tokens.dataset import PackedSequences
from tests.node.result.canned import history_of
from tests.node.result.tuned_runs import save_base, spec_with


def losses_of(loss, on_answers, ended):
    chat = ChatScores(DocumentLosses([10 * on_answers] * 24, [10] * 24), [at < ended for at in range(24)])
    return DocumentLosses([10 * loss] * 9, [10] * 9, chat=chat)


@pytest.mark.parametrize(
    ("on_answers", "ended", "ending"),
    [
        (0.75, 18, "it still chats"),
        (1.4, 20, "it chats worse than before"),
        (0.7, 2, "it chats worse than before"),
    ],
)
def test_the_verdict_says_whether_the_model_still_chats(on_answers, ended, ending):
    losses = compare(losses_of(3, 0.7, 20), losses_of(2, on_answers, ended))
    result = run_result(spec_with({}), losses, history_of())
    assert result.verdict_text.endswith(ending)
    assert (result.chat.ended_before, result.chat.ended_after) == (20, ended)
    assert dict(result.rows())["chat"] == (
        f"of 24 answers in English, 20 end before and {ended} after;"
        f" the loss on the untrained model's answers is 0.7000 before, {on_answers:.4f} after"
    )


@pytest.mark.parametrize(
    ("asked", "expected"), [((), "Ble mae'r orsaf drenau?"), (("Sut wyt ti?",), "Sut wyt ti?")]
)
def test_the_questions_are_the_founder_s_or_else_those_in_the_held_out_text(tmp_path, asked, expected):
    model = save_base(tmp_path, has_start=False)
    with closing(ChatFormat(Pretrained.read(tmp_path))) as chat_format:
        tokens = np.array([chat_format.tokenizer.encode("Bore da. Ble mae'r orsaf drenau? Yma.").ids])
        held_out = PackedSequences(tokens[:, :-1], np.arange(tokens.shape[1] - 1)[None], tokens[:, 1:])
        answer, continuation = answer_held_out(chat_format, Decoder(model), [held_out], lambda: 0.0, asked)
    assert (answer.question, answer.expected, answer.is_continuation) == (expected, "", False)
    assert answer.answer
    assert continuation.is_continuation
