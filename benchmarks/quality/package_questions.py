"""Fine-tuning data: questions about PyTorch and its dependencies, answered by their docstrings."""

import contextlib
import importlib.metadata
import importlib.util
import inspect
import json
import random
import re
import tempfile
from collections.abc import Iterator
from functools import cache
from itertools import islice
from pathlib import Path

from blake3 import blake3
from tokenizers import Tokenizer

from benchmarks.quality.python_questions import QUESTIONS

PACKAGES = ("networkx", "numpy", "sympy", "torch")
ANSWER_CHARS_MIN, ANSWER_CHARS_MAX = 280, 460
DISTINCT_CHARS = 100
"""Of the answers that begin with the same characters, only one is kept."""
TOKENS_MAX = 480
"""With its template, a conversation then fits into 512 tokens."""
HELD_OUT = 100

_DOCUMENTED = re.compile(r'^ *(?:class|def) (\w+)\b[^"]{0,500}?:\n +r?"""(.+?)"""', re.DOTALL | re.MULTILINE)


@cache
def cached_folder(count: int, tokenizer: Path) -> Path:
    """Return a folder with ``count`` conversations in train.jsonl, and a valid.jsonl that is the same for any count.

    It is written to the temporary folder on first use. Its name changes with whatever determines its contents.
    """
    versions = [importlib.metadata.version(package).partition("+")[0] for package in PACKAGES]
    limits = (ANSWER_CHARS_MIN, ANSWER_CHARS_MAX, DISTINCT_CHARS, TOKENS_MAX, HELD_OUT)
    digest = blake3(f"{versions}{limits}".encode() + tokenizer.read_bytes()).hexdigest(length=8)
    folder = Path(tempfile.gettempdir()) / f"gossamer-package-questions-{count}-{digest}"
    if not folder.exists():
        lines = list(islice(_conversations(Tokenizer.from_file(str(tokenizer))), HELD_OUT + count))
        if len(lines) < HELD_OUT + count:
            raise RuntimeError(f"the installed packages yield only {len(lines):,} conversations")
        temporary = Path(tempfile.mkdtemp())
        (temporary / "valid.jsonl").write_text("".join(lines[:HELD_OUT]))
        (temporary / "train.jsonl").write_text("".join(lines[HELD_OUT:]))
        with contextlib.suppress(OSError):  # Another process was first.
            temporary.rename(folder)
    return folder


@cache
def as_plain_text(source: Path) -> Path:
    """Return a folder with the conversations of ``source`` as text, so that no time goes into templates and padding."""
    folder = source.with_name(f"{source.name}-plain")
    folder.mkdir(exist_ok=True)
    for file in source.glob("*.jsonl"):
        conversations = (json.loads(line)["messages"] for line in file.read_text().splitlines())
        texts = ("\n".join(message["content"] for message in messages) for messages in conversations)
        (folder / file.name).write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return folder


def _conversations(tokenizer: Tokenizer) -> Iterator[str]:
    """Yield JSON lines in a deterministic order."""
    pairs = list({answer[:DISTINCT_CHARS]: (name, answer) for name, answer in _documented()}.values())
    rng = random.Random(1)
    rng.shuffle(pairs)
    for name, answer in pairs:
        question = rng.choice(QUESTIONS).format(name)
        if len(tokenizer.encode(question + answer)) <= TOKENS_MAX:
            yield _line(question, answer)


def _line(question: str, answer: str) -> str:
    messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
    return json.dumps({"messages": messages}) + "\n"


def _documented() -> Iterator[tuple[str, str]]:
    """Yield the names and docstrings of classes and functions. The packages are read, not imported."""
    for package in PACKAGES:
        found = importlib.util.find_spec(package)
        assert found is not None
        assert found.origin is not None
        for file in sorted(Path(found.origin).parent.rglob("*.py")):
            for name, doc in _DOCUMENTED.findall(file.read_text("utf-8", "replace")):
                if len(answer := inspect.cleandoc(doc)) >= ANSWER_CHARS_MIN:
                    yield f"{name} in {package}", answer[:ANSWER_CHARS_MAX]
