"""Words what the chat check has found, and claims nothing that it has not. No I/O."""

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


def _counts(counts: AnswerCounts) -> dict[str, int]:
    return {name: getattr(counts, name) for name in Answers.__struct_fields__}


def chat_verdict(chat: ChatComparison) -> str:
    if chat.still_chats:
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
    answers = pluralize(counts.asked, "answer")
    text = f"of {answers} {language}, {counts.ended_before} end before and {counts.ended_after} after"
    has_loops = counts.looped_before or counts.looped_after
    return (
        f"{text}, and {counts.looped_before} loop before and {counts.looped_after} after"
        if has_loops
        else text
    )
