"""Generate data for benchmarks: questions about Python's standard library, answered by its docstrings.

    python -m benchmarks.quality.python_questions FILE.jsonl

The docstrings come from the running interpreter and yield about 2,200 conversations.
"""

import importlib
import inspect
import json
import os
import random
import re
import sys
import tempfile
import types
import warnings
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from blake3 import blake3

MODULES = """
    abc argparse array ast base64 bisect calendar cmath codecs collections configparser contextlib copy csv dataclasses
    datetime decimal difflib dis email.message email.utils enum filecmp fnmatch fractions functools gettext glob gzip
    hashlib heapq hmac html html.parser http.client http.cookies importlib.util inspect io ipaddress itertools json
    linecache locale logging logging.handlers mailbox math mimetypes numbers operator os os.path pathlib pickle platform
    plistlib pprint queue random re sched secrets selectors shelve shlex shutil signal smtplib socket socketserver
    sqlite3 ssl stat statistics string struct subprocess tarfile tempfile textwrap threading time timeit tokenize
    traceback types typing unittest unittest.mock urllib.parse urllib.request uuid wave weakref xml.dom.minidom
    xml.etree.ElementTree zipfile zlib zoneinfo
"""
QUESTIONS = ("What does {} do?", "Explain {}.", "How would you describe {}?", "Tell me about {}.")
ANSWER_CHARS_MIN, ANSWER_CHARS_MAX = 40, 600
WHOLE_PARAGRAPHS_CHARS = 420
"""Further paragraphs are added to an answer only while it stays below this length."""


def conversations() -> list[list[dict[str, str]]]:
    """Return the conversations as lists of messages, in a deterministic order."""
    answers: dict[str, str] = {}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for name, doc in _documented():
            answer = _shortened(doc)
            if len(answer) >= ANSWER_CHARS_MIN:
                answers.setdefault(answer, name)
    rng = random.Random(1)
    chats = [
        [
            {"role": "user", "content": rng.choice(QUESTIONS).format(name)},
            {"role": "assistant", "content": answer},
        ]
        for answer, name in answers.items()
    ]
    rng.shuffle(chats)
    return chats


def _documented() -> Iterator[tuple[str, str]]:
    """Yield the name and docstring of each module and of its public classes, functions and methods."""
    for module_name in MODULES.split():
        module = importlib.import_module(module_name)
        yield f"the module {module_name}", module.__doc__ or ""
        for name, value in sorted(vars(module).items()):
            if name.startswith("_"):
                continue
            if inspect.isclass(value) and value.__module__.startswith(module_name.split(".")[0]):
                yield f"the class {module_name}.{name}", value.__doc__ or ""
                yield from _methods(f"{module_name}.{name}", value)
            elif inspect.isroutine(value):
                yield f"{module_name}.{name}", value.__doc__ or ""


def _methods(owner: str, kind: type) -> Iterator[tuple[str, str]]:
    for name, value in sorted(vars(kind).items()):
        if not name.startswith("_") and isinstance(value, types.FunctionType | types.MethodDescriptorType):
            yield f"{owner}.{name}", value.__doc__ or ""


def _shortened(doc: str) -> str:
    """Return the first paragraphs of ``doc``, each on one line."""
    paragraphs = [" ".join(part.split()) for part in re.split(r"\n\s*\n", inspect.cleandoc(doc))]
    answer = paragraphs[0]
    for paragraph in paragraphs[1:]:
        if len(answer) + len(paragraph) > WHOLE_PARAGRAPHS_CHARS:
            break
        answer += "\n" + paragraph
    return answer[:ANSWER_CHARS_MAX]


@cache
def cached_file() -> Path:
    """Return a JSON Lines file of the conversations, which is written to the temporary folder on first use."""
    text = _as_json_lines(conversations())
    file = (
        Path(tempfile.gettempdir()) / f"gossamer-questions-{blake3(text.encode()).hexdigest(length=8)}.jsonl"
    )
    if not file.exists():
        temporary = file.with_suffix(f".{os.getpid()}")
        temporary.write_text(text)
        temporary.replace(file)
    return file


def _as_json_lines(chats: list[list[dict[str, str]]]) -> str:
    return "".join(json.dumps({"messages": messages}) + "\n" for messages in chats)


def main(file: Path) -> None:
    """Write the conversations to ``file`` as JSON Lines."""
    chats = conversations()
    file.write_text(_as_json_lines(chats))
    print(f"{file}: {len(chats):,} conversations")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        raise SystemExit("usage: python -m benchmarks.quality.python_questions FILE.jsonl")
    main(Path(sys.argv[1]))
