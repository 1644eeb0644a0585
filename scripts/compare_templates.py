"""Compares Gossamer's tokens and loss masks with those of transformers and TRL, for a folder of chat templates.

    pip install trl
    python -m scripts.compare_templates FOLDER [NAME ...] [--verbose]

TRL's own package has a suitable folder, ``trl/chat_templates``. Every template is paired with one tokenizer, to
which its special tokens are added. Four things are compared for each conversation:

* ids: the token ids, with ``apply_chat_template``.
* markers: the mask, with TRL's ``assistant_only_loss``. Both use TRL's training template, which has markers.
* assistant: the same, but Gossamer uses the model's own template and has to find the answers itself.
* completion: the mask of the last answer, with TRL's ``completion_only_loss``.

The exit code is 1 if a difference has none of the explanations in ``explain``.
"""

# ruff: noqa: T201

import argparse
import contextlib
import copy
import json
import re
import sys
from collections import Counter
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import datasets
import transformers
from trl import SFTTrainer
from trl.chat_template_utils import get_training_chat_template

from gossamer.training.data.documents import ChatMessage, Conversation, RefusedDocument, ToolCall
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.templates.template_process import FixedDate
from gossamer.training.tokens.tokenization import ModelEncoder

SPECIAL = re.compile(
    r"<\|[\w:]+\|?>|<\w+\|>|<\uff5c[^<>\s]+\uff5c>|\[/?[A-Z_]{4,}\]|<\w+_of_turn>|<SPECIAL_\d+>"
)
ORDINARY = ["<think>", "</think>", "<tool_call>", "</tool_call>"]
"""Added tokens that are not special, as in Qwen's and GLM's tokenizers."""

PARAMETERS = {
    "type": "object",
    "properties": {"town": {"type": "string", "description": "A town."}},
    "required": ["town"],
}
TOOLS = json.dumps(
    [
        {
            "type": "function",
            "function": {"name": "weather", "description": "The weather.", "parameters": PARAMETERS},
        }
    ]
)


DIFFERENCES = {
    "after the end token": r"(?<=>)\n*(</s>)?\Z",
    "end token added": r"<\|(user|observation)\|>\Z",
    "leading tags or newlines": r"\A(\s|</?think>|<\|channel>thought)+",
}
"""What may differ between two answers. A later explanation includes the earlier ones."""


def user(text: str) -> ChatMessage:
    return ChatMessage("user", text)


def answer(text: str, reasoning: str | None = None) -> ChatMessage:
    return ChatMessage("assistant", text, reasoning=reasoning)


def call(*towns: str, reasoning: str | None = None) -> ChatMessage:
    calls = (ToolCall("weather", json.dumps({"town": town}), f"call{n}abcd") for n, town in enumerate(towns))
    return ChatMessage("assistant", "", tuple(calls), reasoning)


def result(text: str, number: int = 0) -> ChatMessage:
    return ChatMessage("tool", text, name="weather", tool_call_id=f"call{number}abcd")


RAIN, COLOUR = user("Is it raining in Oslo?"), user("Red or blue?")
CONVERSATIONS = {
    "one turn": Conversation((COLOUR, answer("Red"))),
    "system": Conversation((ChatMessage("system", "Be brief."), COLOUR, answer("Red"))),
    "three turns": Conversation(
        (COLOUR, answer("Red"), user("Sure?"), answer("No, blue."), user("Why?"), answer("It is calm."))
    ),
    "reasoning": Conversation((COLOUR, answer("Red", "I like it."))),
    "reasoning twice": Conversation(
        (COLOUR, answer("Red", "I like it."), user("Sure?"), answer("Yes.", "Still."))
    ),
    "inline reasoning": Conversation(
        (
            COLOUR,
            answer("<think>\nI like it.\n</think>\n\nRed"),
            user("Sure?"),
            answer("<think>\nStill.\n</think>\n\nYes."),
        )
    ),
    "final call": Conversation((RAIN, call("Oslo")), TOOLS),
    "call and result": Conversation((RAIN, call("Oslo"), result("dry"), answer("No.")), TOOLS),
    "two calls": Conversation(
        (RAIN, call("Oslo", "Bergen"), result("dry"), result("wet", 1), answer("No.")), TOOLS
    ),
    "agent": Conversation(
        (
            RAIN,
            call("Oslo", reasoning="Look it up."),
            result("dry"),
            answer("No.", "Dry means no."),
            user("Thanks."),
            answer("Welcome.", "Be polite."),
        ),
        TOOLS,
    ),
}


class Labelled(NamedTuple):
    ids: list[int]
    mask: list[bool]
    answers: list[str]
    """The text of each run of trained tokens."""
    has_beginnings: bool = False
    ignores_reasoning: bool = False


class Model:
    """One template and a tokenizer for it, as transformers, TRL and Gossamer see them."""

    def __init__(self, template: str, base: Any) -> None:
        self.tokenizer = copy.deepcopy(base)
        self.tokenizer.add_special_tokens({"bos_token": "<s>", "eos_token": "</s>"})
        self.tokenizer.add_tokens(sorted(set(SPECIAL.findall(template))), special_tokens=True)
        self.tokenizer.add_tokens(ORDINARY)
        self.tokenizer.chat_template = template

    def labelled(self, ids: list[int], mask: list[bool]) -> Labelled:
        runs = groupby(zip(ids, mask, strict=True), key=lambda pair: pair[1])
        return Labelled(
            ids,
            mask,
            [self.tokenizer.decode([token for token, _ in run]) for trained, run in runs if trained],
        )

    def ours(self, template: str, conversations: list[Conversation]) -> list[Labelled | None]:
        """Return the tokens of each whole conversation. ``answers`` includes those trained in its beginnings."""
        files = {
            "chat_template.jinja": template,
            "tokenizer_config.json": json.dumps(self.tokenizer.special_tokens_map),
        }
        pretrained = Pretrained("{}", self.tokenizer.backend_tokenizer.to_str(), files)
        results: list[Labelled | None] = []
        with contextlib.closing(ModelEncoder(pretrained)) as encoder:
            for document in encoder.try_encode(conversations):
                if isinstance(document, RefusedDocument):
                    results.append(None)
                    continue
                parts = [
                    self.labelled(part.tokens.tolist(), part.loss_mask.tolist())
                    for part in (*document.earlier, document)
                ]
                results.append(
                    parts[-1]._replace(
                        answers=[text for part in parts for text in part.answers],
                        has_beginnings=bool(document.earlier),
                        ignores_reasoning="reasoning" in document.ignored,
                    )
                )
        return results

    def trl(self, example: dict[str, Any], *, template: str | None) -> Labelled | None:
        """Run SFTTrainer's preprocessing: assistant_only_loss with a ``template``, else completion_only_loss."""
        trainer = SimpleNamespace(
            chat_template=template, completion_only_loss=not template, _tokenizer=self.tokenizer
        )
        settings = SimpleNamespace(
            assistant_only_loss=bool(template),
            dataset_text_field="text",
            max_length=None,
            shuffle_dataset=False,
        )
        dataset = datasets.IterableDataset.from_generator(lambda: iter([example]))
        try:
            [row] = SFTTrainer._prepare_dataset(
                trainer, dataset, self.tokenizer, settings, False, None, "train"
            )
        except Exception:  # A template can raise anything.
            return None
        return self.labelled(row["input_ids"], [label != -100 for label in row["labels"]])

    def reference_ids(self, messages: list[dict[str, Any]], tools: Any) -> list[int] | None:
        try:
            return self.tokenizer.apply_chat_template(messages, tools=tools, return_dict=False)
        except Exception:  # A template can raise anything.
            return None

    def training_template(self) -> str | None:
        with contextlib.suppress(ValueError):
            return (
                get_training_chat_template(self.tokenizer, require_prefix_preservation=False)
                or self.tokenizer.chat_template
            )
        return None


def explain(ours: Labelled | None, theirs: Labelled | None) -> str:
    """Classify the difference between two masks."""
    if theirs is None:
        return "no reference"
    if ours is None:
        return "skipped"
    if ours[:2] == theirs[:2]:
        return "equal"
    if ours.answers == theirs.answers:
        return "other context"
    if len(ours.answers) != len(theirs.answers):
        return "UNEXPLAINED"
    mine, other = ours.answers, theirs.answers
    for explanation, pattern in DIFFERENCES.items():
        mine, other = ([re.sub(pattern, "", text) for text in texts] for texts in (mine, other))
        if mine == other:
            return explanation
    if ours.has_beginnings and mine[-1] == other[-1]:
        return "earlier reasoning"
    if ours.ignores_reasoning and mine == [text.rpartition("</think>")[2].lstrip() for text in other]:
        return "ignored reasoning"
    return "UNEXPLAINED"


def explain_ids(ours: Labelled | None, ids: list[int] | None) -> str:
    if ids is None:
        return "no reference"
    if ours is None:
        return "skipped"
    return "equal" if ours.ids == ids else "end token added" if ours.ids[:-1] == ids else "UNEXPLAINED"


def last_answer_only(conversation: Conversation) -> Conversation:
    *prompt, last = conversation.messages
    return Conversation((*(message._replace(train=False) for message in prompt), last), conversation.tools)


def compare(name: str, model: Model, *, verbose: bool) -> dict[str, Counter[str]]:
    conversations = list(CONVERSATIONS.values())
    own = model.ours(
        model.tokenizer.chat_template, conversations + list(map(last_answer_only, conversations))
    )
    training = model.training_template()
    marked = model.ours(training, conversations) if training else [None] * len(conversations)
    counts: dict[str, Counter[str]] = {
        check: Counter() for check in ("ids", "markers", "assistant", "completion")
    }
    for number, (title, conversation) in enumerate(CONVERSATIONS.items()):
        messages = [message.as_dict() for message in conversation.messages]
        tools = json.loads(conversation.tools or "null")
        counts["ids"][verdict := explain_ids(own[number], model.reference_ids(messages, tools))] += 1
        if verdict == "UNEXPLAINED":
            print(f"  {name}, {title}, ids: {verdict}")
        assistant = (
            model.trl({"messages": messages, "tools": conversation.tools}, template=training)
            if training
            else None
        )
        completion = model.trl(
            {"prompt": messages[:-1], "completion": messages[-1:], "tools": conversation.tools}, template=None
        )
        pairs = {
            "markers": (marked[number], assistant),
            "assistant": (own[number], assistant),
            "completion": (own[len(conversations) + number], completion),
        }
        for check, (ours, theirs) in pairs.items():
            counts[check][verdict := explain(ours, theirs)] += 1
            if ours and theirs and (verdict == "UNEXPLAINED" or (verbose and verdict != "equal")):
                print(
                    f"  {name}, {title}, {check}: {verdict}\n    ours {ours.answers}\n    TRL  {theirs.answers}"
                )
    return counts


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("names", nargs="*", help="templates in the folder, without .jinja; by default all")
    parser.add_argument("--tokenizer", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument(
        "--verbose", action="store_true", help="also print the differences that are explained"
    )
    arguments = parser.parse_args()
    transformers.utils.chat_template_utils.datetime = FixedDate
    transformers.logging.set_verbosity_error()
    base = transformers.AutoTokenizer.from_pretrained(arguments.tokenizer)
    names = arguments.names or sorted(
        file.stem for file in arguments.folder.glob("*.jinja") if not file.stem.endswith("_training")
    )
    totals: dict[str, Counter[str]] = {}
    for name in names:
        model = Model((arguments.folder / f"{name}.jinja").read_text(encoding="utf-8"), base)
        for check, counts in compare(name, model, verbose=arguments.verbose).items():
            totals.setdefault(check, Counter()).update(counts)
            print(f"{name:<24}{check:<12}{describe(counts)}")
    for check, counts in totals.items():
        print(f"{f'all {len(names)}':<24}{check:<12}{describe(counts)}")
    return int(any(counts["UNEXPLAINED"] for counts in totals.values()))


def describe(counts: Counter[str]) -> str:
    return "; ".join(f"{count} {verdict}" for verdict, count in counts.most_common())


if __name__ == "__main__":
    sys.exit(main())
