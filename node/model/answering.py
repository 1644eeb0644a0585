"""Answers ``chat`` and ``sample``. Shared by a running node and by models that the command line loads itself."""

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.common.system import shell
from gossamer.node.model.chat_request import SEED_MAX, Chat, ChatReply, Message, Sample
from gossamer.node.model.weights import ModelKind
from gossamer.training.chat.answer import Answer
from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.chat.lockstep import Lockstep, until
from gossamer.training.chat.many_answers import Writer, prompt_of
from gossamer.training.chat.prompts import ChatError, ChatFormat
from gossamer.training.chat.sampling import Sampling
from gossamer.training.data.documents import ChatMessage
from gossamer.training.inner.document_losses import HeldOutScorer, has_original_base
from gossamer.training.spec.models import GptSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec, needs_program

DEFAULT_QUESTION = "What can you help me with?"
WHOLE_TOKENS_MAX, CONTINUED_TOKENS_MAX = 2048, 256
"""A model that only continues text seldom ends it."""
OUT_OF_MEMORY_REMEDY = "shorten the conversation: gossamer chat --context 1024"


def check_model_kind(spec: RunSpec, must_chat: bool = True) -> None:
    """Raise ChatError if the run's model cannot write, or chat if it must, and SpecError if it is a user's."""
    if spec.is_custom:
        raise needs_program(spec, "has a model that Gossamer cannot chat with")
    if isinstance(spec.model, MlpSpec):
        raise ChatError(
            "this run's model cannot generate text",
            why="it is a classifier",
            fix="evaluate it instead: gossamer eval",
        )
    if must_chat and isinstance(spec.model, GptSpec):
        raise ChatError(
            "this run's model cannot chat",
            why="it is a byte-level GPT, which continues text and has no chat template",
            fix=[
                "let it continue a text: gossamer sample TEXT",
                "or fine-tune a pretrained model on conversations: gossamer run --model NAME --data FILE",
            ],
        )


def check_template(chat_format: ChatFormat, name: str | None = None) -> None:
    """Raise ChatError unless the model has a chat template, or learns the plain one in a run on conversations.

    ``name`` is that of a model that is not a run's.
    """
    if not (chat_format.knows_conversations or chat_format.continues_text):
        model = f"--model {shell.quote(name)} " if name else ""
        tune = f"run {model}" if name else "train continue chat.toml "
        raise ChatError(
            "this model has no chat template",
            why="it has learned to continue text, not to take turns in a conversation",
            fix=[
                f"let it continue a text: gossamer sample {model}TEXT",
                f"or fine-tune it on conversations: gossamer {tune}--data FILE",
            ],
        )


def decoder_of(model: Any, weights: Mapping[str, Tensor], judge: HeldOutScorer | None) -> Decoder:
    """Return one side of a comparison, on the base on which it is scored. Raises GossamerError."""
    return Decoder(with_weights(model, weights, has_original_base(model, weights, judge)))


def begin_answer(chat_format: ChatFormat, decoder: Decoder, request: Chat) -> Answer:
    """Build the prompt for ``request``, without running the model yet. Raises ChatError."""
    prompt = chat_format.prompt(
        [ChatMessage(message.role, message.content) for message in request.messages],
        context=chat_format.context(request.context),
        max_tokens=request.max_tokens,
        think=request.think,
        raw=request.raw,
    )
    given = {"temperature": request.temperature, "max_new_tokens": request.max_tokens}
    sampling = replace(chat_format.sampling, **{key: each for key, each in given.items() if each is not None})  # type: ignore[arg-type]
    seed = secrets.randbelow(SEED_MAX) if request.seed is None else request.seed
    return Answer(decoder, chat_format.tokenizer, prompt, sampling, seed=seed)


def reply_of(answer: Answer, which: ModelKind | None) -> ChatReply:
    assert answer.finish_reason is not None
    return ChatReply(
        text=answer.text,
        finish_reason=answer.finish_reason,
        tokens=answer.token_count,
        prompt_tokens=len(answer.prompt.tokens),
        dropped=answer.prompt.dropped,
        context=answer.prompt.context,
        which=which,
    )


def whole_answers(
    chat_format: ChatFormat, decoder: Decoder, questions: Sequence[str], progress: Callable[[str], None]
) -> list[str]:
    """Sample with the same settings for every model, whatever it recommends. Raises GossamerError."""
    prompts = [prompt_of(chat_format, each) for each in questions]
    sampling = Sampling(ends=prompts[0].stop_tokens, stop_strings=chat_format.sampling.stop_strings).varied()
    tokens_max = WHOLE_TOKENS_MAX if chat_format.knows_conversations else CONTINUED_TOKENS_MAX
    writer = Writer(chat_format.tokenizer, sampling, tokens_max)
    with explain_out_of_memory("answering", remedy="use the CPU: --device cpu"):
        answers = writer.answers(decoder, prompts, progress)
    return [writer.text(each).rstrip("\N{REPLACEMENT CHARACTER}") for each in answers]


def write_sample(
    chat_format: ChatFormat | None, decoder: Decoder, request: Sample, context: int, seed: int, *, chats: bool
) -> dict[str, Any]:
    """A byte-level model has no ``chat_format``. Raises GossamerError."""
    began_s, question, count = time.thread_time(), None, request.count
    with explain_out_of_memory("running the model", remedy="ask for less text: --count 100"):
        if chat_format and chats and not request.raw:
            messages = (Message(role="user", content=(question := request.prompt or DEFAULT_QUESTION)),)
            chat = Chat(messages=messages, temperature=request.temperature, max_tokens=count, seed=seed)
            answer = begin_answer(chat_format, decoder, chat)
            while answer.finish_reason is None and len(answer.text.encode()) < count:
                answer.step()
            text = answer.text.encode()[:count].decode(errors="ignore")
        else:
            text = _continuation(chat_format, decoder, request, context, seed)
    return {"text": text, "cpu_s": time.thread_time() - began_s, "question": question, "which": request.which}


def _continuation(chat: ChatFormat | None, decoder: Decoder, request: Sample, context: int, seed: int) -> str:
    """It has neither a chat template nor stop tokens, and is shorter than asked only if tokens decode to nothing."""
    prompt, count = request.prompt or "\n", request.count
    given = chat.beginning(prompt) if chat else [*prompt.encode()]
    own = replace(chat.sampling if chat else Sampling(), temperature=request.temperature)
    sampling = replace(own, ends=frozenset(), stop_strings=(), max_new_tokens=0, max_length=0)

    def as_bytes(tokens: list[int]) -> bytes:
        return chat.tokenizer.decode(tokens, skip_special_tokens=False).encode() if chat else bytes(tokens)

    start = len(as_bytes(given))
    script = until(given, sampling, None, count, lambda tokens: len(as_bytes(tokens)) >= start + count)
    texts = Lockstep(decoder, [script], sampling, seed)
    for _ in texts.passes(len(given) + count, context):
        pass
    return as_bytes(texts.writings[0].whole)[start:][:count].decode(errors="replace")
