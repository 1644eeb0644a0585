"""Words what the chat check has found, and claims nothing that it has not. No I/O."""

from typing import Any

from gossamer.common.formatting import pluralize
from gossamer.node.result.answer_counts import ASKED_MIN, AnswerCounts
from gossamer.node.result.comparison import ChatComparison
from gossamer.node.status import Answers, ChatResult

TAUGHT = "in the taught language"


def chat_result(chat: ChatComparison) -> ChatResult:
    return ChatResult(
        loss_before=chat.former_answers.before,
        loss_after=chat.former_answers.after,
        taught=Answers(**_counts(chat.taught)) if chat.taught else None,
        is_damaged=chat.is_damaged,
        still_chats=chat.still_chats,
        **_counts(chat),
    )


def _counts(counts: AnswerCounts) -> dict[str, Any]:
    return {name: getattr(counts, name) for name in Answers.__struct_fields__}


def chat_verdict(chat: ChatComparison) -> str:
    if chat.still_chats:
        if chat.taught and chat.taught.are_in_other_language:
            return f"it still chats, but seldom in {chat.taught.language or 'the taught language'}"
        return "it still chats"
    if chat.is_damaged:
        return f"it chats worse than before{'' if chat.is_damaged_in_english else f' {TAUGHT}'}"
    if chat.founders_loops:
        return f"it now loops on {chat.founders_loops} of the founder's questions"
    if not chat.asked:
        return "whether it chats could not be checked"
    if not chat.mostly_end:
        return "whether it chats could not be judged, because too few of its answers end"
    if not chat.taught or chat.taught.asked < ASKED_MIN:
        return f"it chats in English, but was not checked {TAUGHT}"
    return f"it chats in English, but at most half of its answers {TAUGHT} end"


def counts_text(counts: AnswerCounts, language: str) -> str:
    answers = pluralize(counts.asked, "question")
    text = f"to {answers} {language}, {counts.ended_before} answers end before and {counts.ended_after} after"
    has_loops = counts.looped_before or counts.looped_after
    if counts.in_language_after is not None:
        counted = counts.language or "that language"
        text += f", {counts.in_language_before} are in {counted} before and {counts.in_language_after} after"
    return (
        f"{text}, and {counts.looped_before} loop before and {counts.looped_after} after"
        if has_loops
        else text
    )
