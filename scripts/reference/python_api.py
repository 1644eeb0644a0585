"""The Python section of docs/API.md, generated from the docstrings of the public classes.

It parses the sources instead of importing them, so it needs neither transformers nor Lightning.
"""

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

from scripts.reference.rendering import COMMAND, prose, table_without_repeats

ROOT = Path(__file__).parents[2]
BEGIN = f"<!-- Generated from the code by `{COMMAND}`. Do not edit this section. -->"
END = "<!-- End of the generated section. -->"
PUBLIC = {
    "gossamer.Swarm": "gossamer.loop.swarm",
    "gossamer.SwarmError": "gossamer.loop.errors",
    "gossamer.WhitenedLoRA": "gossamer.loop.whitened_lora",
    "gossamer.transformers.SwarmCallback": "gossamer.transformers",
    "gossamer.lightning.SwarmCallback": "gossamer.lightning",
}
"""Each public class, and the module that defines it."""
SECTIONS = {"Args": "Argument", "Attributes": "Attribute", "Raises": "Raises"}
LINE_MAX = 100


def updated(document: str) -> str:
    """Return ``document`` with the current reference between its markers."""
    before, _, rest = document.partition(BEGIN)
    _, marker, after = rest.partition(END)
    assert marker, "the document lacks the markers of the Python reference"
    seen: dict[str, str] = {}
    blocks = (block for name in PUBLIC for block in _blocks(name, seen))
    return "\n\n".join([before + BEGIN, *blocks, END + after])


def members(name: str) -> dict[str, ast.FunctionDef]:
    """Return the constructor of the public class ``name``, and its documented methods and properties, by full name."""
    module, definition = _find_class(PUBLIC[name], name.rpartition(".")[2])
    found = {
        f"{name}.{each.name}": each
        for each in definition.body
        if isinstance(each, ast.FunctionDef) and not each.name.startswith("_") and ast.get_docstring(each)
    }
    # A callback's methods are hooks that only its trainer calls, and an error is created only by Gossamer.
    if name.endswith("Error"):
        return {}
    return {name: _constructor(module, definition)} | ({} if name.endswith("Callback") else found)


def is_property(function: ast.FunctionDef) -> bool:
    return any(ast.unparse(each) == "property" for each in function.decorator_list)


def parameters(function: ast.FunctionDef) -> Iterator[tuple[str, ast.arg, ast.expr | None]]:
    """Yield the kind (``positional``, ``keyword`` or ``**``), node and default of each parameter except ``self``."""
    arguments = function.args
    defaults = [None] * (len(arguments.args) - len(arguments.defaults)) + arguments.defaults
    for each, default in zip(arguments.args[1:], defaults[1:], strict=True):
        yield "positional", each, default
    for each, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        yield "keyword", each, default
    if arguments.kwarg is not None:
        yield "**", arguments.kwarg, None


def _find_class(module_name: str, name: str) -> tuple[ast.Module, ast.ClassDef]:
    module = ast.parse(ROOT.joinpath(*module_name.split(".")).with_suffix(".py").read_text("utf-8"))
    (definition,) = (each for each in module.body if isinstance(each, ast.ClassDef) and each.name == name)
    return module, definition


def _constructor(module: ast.Module, definition: ast.ClassDef) -> ast.FunctionDef:
    """Return the ``__init__`` of the class, or else that of its first base class."""
    for each in definition.body:
        if isinstance(each, ast.FunctionDef) and each.name == "__init__":
            return each
    base = ast.unparse(definition.bases[0])
    imports = (each for each in module.body if isinstance(each, ast.ImportFrom))
    (source,) = (each.module for each in imports if base in [alias.name for alias in each.names])
    return _constructor(*_find_class(str(source), base))


def _blocks(name: str, seen: dict[str, str]) -> Iterator[str]:
    functions = members(name)
    yield f"### {name}"
    if constructor := functions.pop(name, None):
        yield _signature(name, constructor, returns="")
    yield from _docstring(_find_class(PUBLIC[name], name.rpartition(".")[2])[1], name, seen)
    for function in functions.values():
        yield f"#### {name.rpartition('.')[2]}.{function.name}"
        returns = ast.unparse(function.returns) if function.returns else ""
        if is_property(function):
            yield f"A read-only property of type `{returns}`."
        else:
            yield _signature(function.name, function, returns=f" -> {returns}")
        yield from _docstring(function, f"{name}.{function.name}", seen)


def _signature(name: str, function: ast.FunctionDef, *, returns: str) -> str:
    parts: list[str] = []
    for kind, each, default in parameters(function):
        parts += ["*"] if kind == "keyword" and "*" not in parts else []
        text = ("**" if kind == "**" else "") + ast.unparse(each)
        parts.append(text if default is None else f"{text} = {ast.unparse(default)}")
    line = f"{name}({', '.join(parts)}){returns}"
    if len(line) > LINE_MAX:
        line = "\n".join([f"{name}(", *(f"    {part}," for part in parts), f"){returns}"])
    return f"```text\n{line}\n```"


def _docstring(node: ast.ClassDef | ast.FunctionDef, name: str, seen: dict[str, str]) -> Iterator[str]:
    """Yield the text of a Google-style docstring, and a table for each of its sections."""
    text, *sections = re.split(
        rf"^({'|'.join(SECTIONS)}):\n", ast.get_docstring(node) or "", flags=re.MULTILINE
    )
    yield text.strip()
    for title, body in zip(sections[::2], sections[1::2], strict=True):
        _, *entries = re.split(r"^([\w*]+): ", textwrap.dedent(body), flags=re.MULTILINE)
        rows = [[f"`{key}`", prose(about)] for key, about in zip(entries[::2], entries[1::2], strict=True)]
        if title == "Args":
            yield table_without_repeats(("Argument", "Description"), rows, name, seen)
        else:
            yield from (f"**{SECTIONS[title]}** {key}: {about}" for key, about in rows)
