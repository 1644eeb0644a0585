"""Find the string literals in the source that users may see."""

import ast
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = (
    "cli",
    "node",
    "training",
    "gossip",
    "p2p",
    "netsim",
    "gossamer/common",
    "gossamer/installer",
    "gossamer/loop",
)


Role = Literal["fix", "explanation", "other"]
"""``fix``: the remedy of an error or finding. ``explanation``: its other parts, which are prose."""


@dataclass(frozen=True, slots=True)
class StringLiteral:
    """A string literal. Values that are only known at run time appear as ``{X}``."""

    place: str
    text: str
    role: Role


def all_messages() -> Iterator[StringLiteral]:
    """Yield every string literal in the package, except docstrings and the help of options and settings."""
    for file in (file for package in PACKAGES for file in sorted((ROOT / package).rglob("*.py"))):
        tree = ast.parse(file.read_text(encoding="utf-8"))
        yield from _messages(tree, str(file.relative_to(ROOT)), _constants(tree), "other")


def _messages(node: ast.AST, file: str, constants: Mapping[str, str], role: Role) -> Iterator[StringLiteral]:
    match node:
        case ast.Expr(value=ast.Constant()) | ast.arguments() | ast.keyword(arg="help"):
            return
        case ast.expr() if _is_string(node):
            yield StringLiteral(f"{file}:{node.lineno}", _text(node, constants), role)
            return
        case ast.Subscript(value=ast.Name(id="Annotated")):
            return
        case ast.keyword(arg="fix"):
            role = "fix"
        case ast.Raise() | ast.keyword(arg="found" | "why"):
            role = "explanation"
    for child in ast.iter_child_nodes(node):
        yield from _messages(child, file, constants, role)


def _constants(module: ast.Module) -> dict[str, str]:
    constants: dict[str, str] = {}
    for node in module.body:
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=value) if _is_string(value):
                constants[name] = _text(value, constants)
    return constants


def _is_string(node: ast.expr) -> bool:
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return _is_string(node.left) or _is_string(node.right)
    return isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str))


def _text(node: ast.expr, constants: Mapping[str, str]) -> str:
    match node:
        case ast.Constant(value=value):
            return str(value)
        case ast.JoinedStr(values=values):
            return "".join(_text(value, constants) for value in values)
        case ast.FormattedValue(value=value):
            return _text(value, constants)
        case ast.BinOp(left=left, right=right) if _is_string(node):
            return _text(left, constants) + _text(right, constants)
        case ast.Name(id=name) if name in constants:
            return constants[name]
    return "{X}"
