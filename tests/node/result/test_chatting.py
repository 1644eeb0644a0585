"""The result says whether a taught model still chats, and shows its answers to questions in the language."""

from contextlib import closing

import numpy as np
import pytest
import torch

from gossamer.node.result.comparison import compare
from gossamer.node.result.report import run_result
from gossamer.training.chat.chat_check import ANSWER_TOKENS_MAX, QUESTIONS, ChatCheck
from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.examples import answer_held_out
from gossamer.training.chat.language import Language
from gossamer.training.chat.loops import is_looping
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.chat.taught_questions import messages_in
from gossamer.training.inner.document_losses import ChatScores, DocumentLosses
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.tokens.dataset import PackedSequences
from tests.node.result.canned import history_of
from tests.node.result.tuned_runs import save_base, spec_with
from tests.training.tiny_models import edit_json


def outcomes(count, ended, looped=0):
    return ["loops"] * looped + ["ends"] * ended + ["goes on"] * (count - ended - looped)


def result_of(before, after, on_answers=0.7, founders=0):
    def losses_of(loss, on_answers, english, taught, in_language=None):
        former = DocumentLosses([10 * on_answers] * len(english), [10] * len(english))
        chat = ChatScores(former, english, taught, founders, in_language, "Welsh")
        return DocumentLosses([10 * loss] * 9, [10] * 9, chat=chat)

    losses = compare(losses_of(3, 0.7, *before), losses_of(2, on_answers, *after))
    return run_result(spec_with({}), losses, history_of())


SOUND = outcomes(24, 20), outcomes(16, 13)


@pytest.mark.parametrize(
    ("after", "options", "ending"),
    [
        ((outcomes(24, 18), outcomes(16, 12, 2)), {"on_answers": 0.75}, "it still chats"),
        (SOUND, {"on_answers": 1.4}, "it chats worse than before"),
        ((outcomes(24, 2), SOUND[1]), {}, "it chats worse than before"),
        ((SOUND[0], outcomes(16, 10, 6)), {}, "it chats worse than before in the taught language"),
        ((SOUND[0], outcomes(16, 12, 1)), {"founders": 1}, "it now loops on 1 of the founder's questions"),
        ((SOUND[0], outcomes(16, 8)), {}, "at most half of its answers in the taught language end"),
        ((SOUND[0], []), {}, "was not checked in the taught language"),
        (([], []), {}, "could not be checked"),
    ],
)
def test_the_verdict_says_whether_the_model_still_chats(after, options, ending):
    result = result_of(SOUND, after, **options)
    assert result.verdict_text.endswith(ending)
    assert (result.chat.still_chats, result.chat.is_damaged) == ("still" in ending, "worse" in ending)


@pytest.mark.parametrize(("count", "are_few"), [(8, True), (9, False)])
def test_the_result_counts_the_answers_in_the_taught_language_and_says_what_to_try(count, are_few):
    result = result_of((*SOUND, 2), (*SOUND, count))
    rows = dict(result.rows())
    assert (result.chat.taught.in_language_before, result.chat.taught.in_language_after) == (2, count)
    assert f"2 are in Welsh before and {count} after" in rows["chat"]
    assert ("seldom in Welsh" in rows["result"], "more text" in rows.get("to try", "")) == (are_few, are_few)


TEXTS = {
    "ca": "Ahir vam anar al mercat del poble amb els nens, i després vam dinar plegats a casa de l'àvia. ",
    "es": "Ayer fuimos al mercado del pueblo con los niños, y después comimos juntos en casa de la abuela. ",
    "uk": "Учора ми ходили з дітьми на сільський ринок, а потім разом обідали в бабусі. ",
    "ru": "Вчера мы ходили с детьми на деревенский рынок, а потом вместе обедали у бабушки. ",
    "sw": "Jana tulienda sokoni pamoja na watoto, kisha tukala chakula cha mchana nyumbani kwa bibi. ",
}


def pages(**counts):
    return [5 * TEXTS[code] for code, count in counts.items() for _ in range(count)]


@pytest.mark.parametrize(("own", "neighbor", "name"), [("ca", "es", "Catalan"), ("uk", "ru", "Ukrainian")])
def test_a_neighbor_s_language_does_not_count_even_if_the_text_has_some(own, neighbor, name):
    language = Language.of(pages(**{neighbor: 2, own: 8}))
    assert (language.name, language.has(TEXTS[own]), language.has(TEXTS[own].upper())) == (name, True, True)
    assert not any(map(language.has, [TEXTS[neighbor], *QUESTIONS, "", "12 + 30 = 42"]))


def test_a_narrow_text_still_names_its_language():
    villages = (f"Borgo {at} è un comune di {37 * at} abitanti della provincia di Asti." for at in range(40))
    assert Language.of(villages).has("Non lo so, ma penso che sia meglio chiedere un consiglio agli amici.")


@pytest.mark.parametrize(
    ("texts", "named", "name"),
    [
        ([" ".join(QUESTIONS)] * 3, (), None),
        ([TEXTS["ca"]], (), None),
        (["12 + 30 = 42 " * 200], (), None),
        (pages(ca=5, es=5), (), None),
        (pages(es=5), ["ast"], None),
        (pages(es=5), ["es", "ast"], None),
        (pages(es=5), ["ca"], None),
        (pages(es=5), ["spa", "en"], "Spanish"),
        (pages(sw=5), ["swh"], "Swahili"),
    ],
)
def test_only_a_clear_language_that_the_library_knows_is_counted(texts, named, name):
    language = Language.of(texts, named)
    assert (language and language.name) == name


def test_answers_that_never_end_show_nothing():
    endless = outcomes(24, 0), outcomes(16, 0)
    assert "could not be judged" in result_of(endless, endless).verdict_text


def test_the_result_counts_both_languages():
    result = result_of(SOUND, (outcomes(24, 19), outcomes(16, 3, 12)), on_answers=0.75)
    assert dict(result.rows())["chat"] == (
        "to 24 questions in English, 20 answers end before and 19 after;"
        " to 16 questions in the taught language, 13 answers end before and 3 after, and 0 loop before and 12 after;"
        " the loss on the untrained model's answers is 0.7000 before, 0.7500 after"
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Kljení. " + "Jeden. " * 12, True),
        ("好的" * 40, True),
        ("It is a word for a word that is a word. " * 4, True),
        ("Ha, ha, ha, ha! Very good.", False),
        (
            "".join(
                f"{at}. The capital of {each} is a city.\n"
                for at, each in enumerate(("Peru", "Chad", "Laos"))
            ),
            False,
        ),
        (" ".join(QUESTIONS), False),
    ],
)
def test_a_loop_is_told_from_a_list(text, expected):
    assert is_looping(text) == expected


def test_questions_come_before_other_sentences_and_any_script_gives_some():
    texts = ["Mae'r gath yn cysgu. Ble mae'r orsaf drenau? 12345 67890 12345.", "Mae hi'n braf heddiw."]
    assert [*dict.fromkeys(messages_in(texts))][:3] == [
        "Ble mae'r orsaf drenau?",
        "Mae'r gath yn cysgu.",
        texts[1],
    ]
    assert len([*messages_in(["ฉันชอบกินข้าวผัดมากกว่าก๋วยเตี๋ยว" * 20])]) > 5


def test_a_model_that_repeats_one_token_is_seen_to_loop_in_both_languages(tmp_path):
    model = save_base(tmp_path, has_start=False)
    edit_json(tmp_path / "generation_config.json", repetition_penalty=1.0)
    with closing(ChatFormat(Pretrained.read(tmp_path))) as chat_format:
        model.lm_head = torch.nn.Linear(model.lm_head.in_features, model.lm_head.out_features)
        model.lm_head.bias.data[chat_format.tokenizer.token_to_id("a")] = 100
        check = ChatCheck(chat_format, model, QUESTIONS[:1], ["Sut wyt ti?", "Sut wyt ti?", "long " * 999])
    assert check.outcomes({}) == ["loops"] * 2
    (former,) = check.former_answers()
    assert former.tokens.size < ANSWER_TOKENS_MAX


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
