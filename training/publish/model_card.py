"""The model card (README.md) of a trained model, in the format of the Hugging Face Hub.

User-supplied text, such as file names, is escaped in both the YAML front matter and the Markdown.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass

from msgspec import UNSET

from gossamer.training.spec.models import HuggingFaceSpec

TAG = "gossamer"

_SPECIAL = re.compile(r"([\\`*_{}\[\]<>#|~&$@]|:(?! ))")
"""Characters that are special in Markdown or HTML. A colon starts a link or an emoji only if no space follows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelCard:
    run: str
    run_id: str
    data: str
    tokens: int
    """Tokens trained on by all members."""
    loss_before: float | None = None
    """Held-out loss per token, or None if it was not measured."""
    loss_after: float | None = None


def write_card(card: ModelCard, model: HuggingFaceSpec, *, adapter: bool, chats: bool) -> str:
    example = _PEFT_EXAMPLE if adapter else _CHAT_EXAMPLE if chats else _TEXT_EXAMPLE
    front = "\n".join(_front_matter(model, adapter=adapter))
    rows = "\n".join(f"| {name} | {value} |" for name, value in _facts(card, model))
    return f"""---
{front}
---

# {_escaped(card.run)}

{"A LoRA adapter" if adapter else "A language model"}, trained by a swarm of Gossamer nodes.

| | |
|---|---|
{rows}

```python
{example}
```
"""


_CHAT_EXAMPLE = """from transformers import pipeline

chat = pipeline("text-generation", "PATH/OF/THIS/FOLDER")
print(chat([{"role": "user", "content": "Hello!"}])[0]["generated_text"][-1]["content"])"""

_TEXT_EXAMPLE = """from transformers import pipeline

write = pipeline("text-generation", "PATH/OF/THIS/FOLDER")
print(write("Once upon a time")[0]["generated_text"])"""

_PEFT_EXAMPLE = """from peft import PeftModel
from transformers import AutoModelForCausalLM

model = AutoModelForCausalLM.from_pretrained("BASE MODEL")
model = PeftModel.from_pretrained(model, "PATH/OF/THIS/FOLDER")"""


def _front_matter(model: HuggingFaceSpec, *, adapter: bool) -> Iterator[str]:
    if model.name is not UNSET:
        yield f"base_model: {json.dumps(_printable(model.name), ensure_ascii=False)}"  # YAML accepts JSON.
        yield f"base_model_relation: {'adapter' if adapter else 'finetune'}"
    yield f"library_name: {'peft' if adapter else 'transformers'}"
    yield "pipeline_tag: text-generation"
    yield "tags:"
    yield f"- {TAG}"
    if model.lora is not UNSET:
        yield "- lora"


def _facts(card: ModelCard, model: HuggingFaceSpec) -> Iterator[tuple[str, str]]:
    base = "a model from a folder" if model.name is UNSET else _escaped(model.name)
    yield "Base model", base if model.revision is UNSET else f"{base}, revision {model.revision}"
    if model.lora is not UNSET:
        yield "Adapters", f"rank {model.lora.rank}, alpha {model.lora.alpha:g}"
    yield "Run", f"{_escaped(card.run)}, {_escaped(card.run_id)}"
    yield "Data of the exporting member", _escaped(card.data)
    yield "Training tokens of all members", f"{card.tokens:,}"
    for name, loss in (("before", card.loss_before), ("after", card.loss_after)):
        if loss is not None:
            yield f"Held-out loss {name}", f"{loss:.4f} per token"


def _escaped(text: str) -> str:
    return _SPECIAL.sub(r"\\\1", _printable(text)).replace("www.", r"www\.")


def _printable(text: str) -> str:
    return " ".join("".join(letter if letter.isprintable() else " " for letter in text).split())
