"""Every trained token sees its question and system message, or its record is counted and reported."""

import contextlib
import json
import random
import re
from collections import Counter
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest

from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.documents import ChatMessage, Completion, Conversation, DataError, ToolCall
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.records import record_of
from gossamer.training.data.splits.held_out import HeldOutSize
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.tokens.dataset import TokenData
from gossamer.training.tokens.long_records import fit_record
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.training.data_files import ByteEncoder
from tests.training.tiny_models import save_model

TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}"
    "{% for m in messages %}<|im_start|>{{ m.role[0] }}\n{{ m.content }}"
    "{% for call in m.tool_calls or [] %}{{ call.function.name }}{% endfor %}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>a\n{% endif %}"
)
MESSAGE = re.compile(r"\[.*?\]")


@pytest.fixture(scope="module")
def encoder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    save_model(folder, chat=TEMPLATE)
    with contextlib.closing(ModelEncoder(Pretrained.read(folder))) as result:
        yield result


def prepare(folder, documents, encoder, context):
    (folder / "a.jsonl").write_text("".join(json.dumps(record_of(each)) + "\n" for each in documents))
    location = DataLocation(
        folder / "a.jsonl", folder / "cache", held_out=HeldOutSize(0.3, 1 << 20), context=context
    )
    return TokenData.prepare("jsonl", location, encoder, held_out_bytes=1 << 20)


def random_conversation(rng, number):
    """Return a conversation, and for each trained answer the shortest conversation that may train it."""
    messages, needs = [], {}
    tools = json.dumps([{"function": {"name": "[tools]"}}]) if rng.random() < 0.4 else None

    def say(role, **fields):
        filler = "x" * rng.choice([0, 0, 1, 3, 9, rng.randrange(150)])
        messages.append(ChatMessage(role, f"[{number}.{len(messages)}{filler}]", **fields))
        if messages[-1].is_trained:
            system = [message for message in messages[:asked] if message.role == "system"]
            needs[messages[-1].content] = Conversation((*system, *messages[asked:]), tools)

    for turn in range(rng.randint(1, 6)):
        if rng.random() < (0.1 if turn else 0.7):
            say("system")
        asked = len(messages)
        for _ in range(rng.choice([1, 1, 2])):
            say("user")
        while tools and rng.random() < 0.4:
            say("assistant", tool_calls=(ToolCall("f", "{}"),))
            say("tool")
        say("assistant", train=not turn or rng.random() < 0.8)
    return Conversation(tuple(messages), tools), needs


def trained_spans(batches, encoder):
    """Yield the text that the model sees before each run of targets, and the text of those targets."""
    for packed in batches:
        for tokens, positions, targets in zip(*packed, strict=True):
            for start, end in pairwise([*np.flatnonzero(positions == 0), len(tokens)]):
                edges = start + np.flatnonzero(
                    np.diff(targets[start:end] != IGNORE_INDEX, prepend=0, append=0)
                )
                for low, high in edges.reshape(-1, 2):
                    parts = [tokens[start : low + 1].tolist(), targets[low:high].tolist()]
                    yield encoder.tokenizer.decode_batch(parts, skip_special_tokens=False)


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize("seed", range(8))
def test_answers_see_their_question_and_system_message_or_are_reported(tmp_path, encoder, seed):
    rng = random.Random(seed)
    context, parts = rng.randrange(50, 300), rng.choice([1, 4])
    records = [random_conversation(rng, number) for number in range(25)]
    needs = {answer: least for _, answers in records for answer, least in answers.items()}
    data = prepare(tmp_path, [conversation for conversation, _ in records], encoder, context)
    batches = [*data.held_out(context=context, rows=3)]
    for part in range(1, parts + 1):
        batches += data.batches(part=(part, parts), context=context, batch=3, seed=b"").once()

    trained = Counter()
    for before, text in trained_spans(batches, encoder):
        answer = re.fullmatch(r"(\[.*\])f?<\|im_end\|>", text)[1]
        least, seen = needs[answer], iter(MESSAGE.findall(before))
        assert all(message.content in seen for message in least.messages[:-1])
        assert before.startswith("[tools]") == bool(least.tools)
        trained[answer] += 1
    assert trained == {
        answer: 1 for answer, least in needs.items() if encoder.encode([least])[0].length <= context
    }

    long = [set(answers) for whole, answers in records if encoder.encode([whole])[0].length > context]
    split = [answers for answers in long if answers & set(trained)]
    counts = data.counts(context)
    assert (counts.split, counts.left_out, counts.truncated) == (len(split), len(long) - len(split), 0)
    assert counts.incomplete == sum(not answers <= set(trained) for answers in split)
    what, fix = data.length_warning(context)
    assert f"{counts.split} split" in what
    assert f"{counts.left_out} left out" in what
    assert f"--context {counts.longest}" in fix


def test_spare_room_holds_earlier_turns():
    turns = [ChatMessage(role, f"{role[0]}{n}") for n in range(3) for role in ("user", "assistant")]
    conversation, encoder = Conversation((ChatMessage("system", "S"), *turns)), ByteEncoder()
    fitted = fit_record(conversation, encoder.try_encode([conversation])[0], encoder, 10)
    assert [bytes(piece.tokens[:-1].tolist()) for piece in fitted.sequences] == [b"Su0a0u1a1", b"Su1a1u2a2"]


def test_counts_are_cached_for_each_context(tmp_path):
    documents = [Completion(f"{n}?" + "x" * 100 * (n < 3), "yes") for n in range(20)]
    prepare(tmp_path, documents, ByteEncoder(), 50)
    location = DataLocation(
        tmp_path / "a.jsonl", tmp_path / "cache", held_out=HeldOutSize(0.3, 1 << 20), context=50
    )
    encoder = ByteEncoder()
    cached = TokenData.prepare("jsonl", location, encoder, held_out_bytes=1 << 20)
    assert "3 left out" in cached.length_warning(50)[0]
    assert not encoder.documents
    longer = TokenData.prepare("jsonl", replace(location, context=106), encoder, held_out_bytes=1 << 20)
    assert longer.length_warning(106) is None


def test_data_of_which_nothing_fits_is_refused(tmp_path):
    with pytest.raises(DataError, match="longer than the context") as caught:
        prepare(tmp_path, [Completion(f"{n}" * 100, "yes") for n in range(9)], ByteEncoder(), 50)
    assert "--context 104" in caught.value.fix
