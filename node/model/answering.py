"""Answers chat requests. Shared by a running node and by models that the command line loads itself."""

import secrets
from dataclasses import replace

from gossamer.common.system import shell
from gossamer.node.model.chat_request import SEED_MAX, Chat, ChatReply
from gossamer.node.model.weights import ModelKind
from gossamer.training.chat.answer import Answer
from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.prompts import ChatError, ChatFormat
from gossamer.training.data.documents import ChatMessage
from gossamer.training.spec.models import GptSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec, needs_program

OUT_OF_MEMORY_REMEDY = "shorten the conversation: gossamer chat --context 1024"


def check_model_kind(spec: RunSpec) -> None:
    """Raise ChatError if the run trains a built-in model, and SpecError if it trains a user's."""
    if spec.is_custom:
        raise needs_program(spec, "has a model that Gossamer cannot chat with")
    if isinstance(spec.model, MlpSpec):
        raise cannot_generate()
    if isinstance(spec.model, GptSpec):
        raise ChatError(
            "this run's model cannot chat",
            why="it is a byte-level GPT, which continues text and has no chat template",
            fix=[
                "let it continue a text: gossamer sample TEXT",
                "or fine-tune a pretrained model on conversations: gossamer run --model NAME --data FILE",
            ],
        )


def cannot_generate() -> ChatError:
    return ChatError(
        "this run's model cannot generate text",
        why="it is a classifier",
        fix="evaluate it instead: gossamer eval",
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
