"""The Modelfile from which Ollama imports a GGUF file."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

HEADER = "# Written by Gossamer. If you edit this file, later exports leave it unchanged."
ALWAYS_CHAT = ("gemma4",)
"""For these architectures, Ollama's built-in chat format overrides the template of a Modelfile."""
PLAIN_TEXT_TEMPLATE = "{{ .Prompt }}"


def modelfile_path(model: Path) -> Path:
    return model.with_suffix(".Modelfile")


def modelfile_text(
    model: Path,
    *,
    template: str,
    stops: Sequence[str],
    sampling: Mapping[str, float],
    licenses: Sequence[str],
) -> str:
    lines = [
        HEADER,
        f"FROM {_quoted(f'./{model.name}')}",
        f"TEMPLATE {_quoted(template)}",
        *(f"PARAMETER stop {_quoted(stop)}" for stop in stops),
        *(f"PARAMETER {name} {value}" for name, value in sampling.items()),
        *(f"LICENSE {_quoted(text)}" for text in licenses),
    ]
    return "\n".join(lines) + "\n"


def _quoted(text: str) -> str:
    """Quote untrusted text. A Modelfile has no escapes, so quotes that would end the value become apostrophes."""
    if not re.search(r'["\r\n]', text):
        return f'"{text}"'
    return '"""' + re.sub(r'"{3,}|\A"+|"+\Z', lambda quotes: "'" * len(quotes[0]), text) + '"""'
