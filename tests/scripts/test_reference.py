"""The generated reference pages are current and describe every command, option, setting and spec key.

What must be on the pages comes from the compatibility listing, which walks the code independently of the generators.
"""

import dataclasses
import inspect
import re

import msgspec
import pytest
import typer

import gossamer
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.main import app
from gossamer.common.limits import Limits
from gossamer.node.daemon.control.socket import METHODS
from gossamer.node.home.config import NodeConfig
from gossamer.training.spec.run_spec import RECIPE, RunSpec, parse_run_spec
from scripts.reference import python_api
from scripts.reference.__main__ import DOCS, PAGES
from scripts.reference.rendering import prose, toml_value
from tests.compatibility import offered

HIDDEN = {
    "gossamer testnet up --prepared",
    "gossamer run --parent",
    "gossamer run --swarm-key",
    "gossamer run --for-program",
    "gossamer join --for-program",
}
"""An old alias and internal options, which ``--help`` omits too."""


def sections(name: str) -> dict[str, str]:
    """Return the text under each heading of a page."""
    _, *parts = re.split(r"^#+ (.+)\n", (DOCS / name).read_text("utf-8"), flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def described(text: str, page: str = "") -> set[str]:
    """Return the names in table rows that have a description, and those that refer to earlier rows of ``page``."""
    rows = [line[1:-1].split(" | ") for line in text.splitlines() if line.startswith("| ")]
    cells = [row[0] for row in rows if row[-1].strip()] + re.findall(r"(?:[Tt]akes|;) (`.+?`) as for `", text)
    names = {name for cell in cells for name in re.findall(r"`([^`]+)`", cell)}
    for first, last in re.findall(r"(`[^`]+`) through (`[^`]+`)", text):
        earlier = re.search(rf"^\| {first}(?:.*\n\|)+? {last}.*", page, re.MULTILINE)
        names |= described(earlier[0])
    return names


@pytest.mark.parametrize("name", PAGES)
def test_page_is_current(name: str) -> None:
    assert (DOCS / name).read_text("utf-8") == PAGES[name](), "run: python -m scripts.reference"


def test_python_reference_is_current() -> None:
    page = (DOCS / "API.md").read_text("utf-8")
    assert page == python_api.updated(page), "run: python -m scripts.reference"


def test_python_reference_describes_everything_that_the_package_exports() -> None:
    page = sections("API.md")
    assert {f"gossamer.{name}" for name in gossamer.__all__} <= page.keys()
    assert {f"Swarm.{name}" for name in dir(gossamer.Swarm) if not name.startswith("_")} <= page.keys()
    arguments = {name.lstrip("*") for name in described(page["gossamer.Swarm"])}
    assert inspect.signature(gossamer.Swarm).parameters.keys() <= arguments


def test_every_command_and_option_is_described() -> None:
    page, whole = sections("CLI.md"), (DOCS / "CLI.md").read_text("utf-8")
    shared = described(page["Global options"])
    commands = dict(offered.commands(typer.main.get_command(app), "gossamer"))
    assert commands.pop("gossamer")["options"].keys() <= shared
    missing = set()
    for path, command in commands.items():
        if not page.get(path, "").strip():
            missing.add(path)
            continue
        names = described(page[path], whole)
        missing |= {f"{path} {option}" for option in command["options"].keys() - shared - names}
        if sum(name[0].isupper() for name in names) < len(command["arguments"]):
            missing.add(f"{path} ARGUMENT")
    assert missing == HIDDEN


def test_every_exit_code_is_described() -> None:
    listed = re.findall(r"^\| (\d+) \| \S", sections("CLI.md")["Exit codes"], re.MULTILINE)
    assert listed == [str(code.value) for code in ExitCode]


def test_every_setting_and_limit_is_described() -> None:
    settings = offered.keys(NodeConfig)
    limits = [field.name for field in dataclasses.fields(Limits)]
    assert {*settings, *limits} - described((DOCS / "SETTINGS.md").read_text("utf-8")) == set()


def test_every_spec_key_of_every_kind_is_described() -> None:
    page = {
        re.sub(r'\.\w+ = "(\w+)"', r"[\1]", title): text for title, text in sections("RUN-SPEC.md").items()
    }
    keys, whole = offered.keys(RunSpec), (DOCS / "RUN-SPEC.md").read_text("utf-8")
    assert len(keys) > 90
    missing = []
    for path in keys:
        section = path.rpartition(".")[0] or "Top level"
        key = re.sub(r"\[\w+\]", "", path)
        text = page.get(section) or page[re.sub(r"\[\w+\]", "", section)]
        if key not in page and key.rpartition(".")[2] not in described(text, whole):
            missing.append(path)
    assert missing == []


def test_the_first_default_is_what_a_lora_run_of_the_latest_recipe_gets() -> None:
    spec = parse_run_spec(f'name = "run"\nrecipe = {RECIPE}\n[model]\nkind = "huggingface"\n[model.lora]')
    page = sections("RUN-SPEC.md")
    for name in ("optimizer", "train", "exchange", "merge", "outer"):
        values = msgspec.to_builtins(getattr(spec, name))
        heading = f'{name}.kind = "{values.pop("kind")}"' if "kind" in values else name
        listed = re.findall(r"^\| `(\w+)` \| [^|]+ \| (`[^`]+`)", page[heading], re.MULTILINE)
        assert dict(listed) == {key: toml_value(value) for key, value in values.items()}


def test_api_page_lists_every_control_method_with_its_parameters() -> None:
    rows = re.findall(r"^\| `(\w+)` \|(.*?)\|", sections("API.md")["Control socket"], re.MULTILINE)
    listed = {method: set(re.findall(r"`([\w.]+)`", parameters)) for method, parameters in rows}
    assert listed == {method: set(offered.keys(parameters)) for method, parameters in METHODS.items()}


def test_every_page_is_linked_from_the_readme_and_the_site() -> None:
    readme = (DOCS.parent / "README.md").read_text("utf-8")
    navigation = (DOCS.parent / "mkdocs.yml").read_text("utf-8")
    names = {page.name for page in DOCS.glob("*.md")}
    assert set(re.findall(r"\(docs/([\w-]+\.md)", readme)) == names
    assert set(re.findall(r": ([A-Z-]+\.md)", navigation)) == names | {
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
    }


def test_docstrings_become_markdown_that_fits_a_table_cell() -> None:
    docstring = (
        "Use ``*.bias`` or --base (``training.models.gpt``):\n    a | b, k <= n. See docs/PROTOCOL.md."
    )
    expected = r"Use `*.bias` or `--base`: a \| b, k &lt;= n. See [PROTOCOL.md](PROTOCOL.md)."
    assert prose(docstring) == expected
