"""docs/PROTOCOL.md lists every message and protocol, and its tables are current."""

from pathlib import Path

from gossamer.gossip.messages import GossipMessage
from scripts.reference.protocol import EXPLAINED, MODULES, table, updated

DOCUMENT = Path(__file__).parents[2] / "docs" / "PROTOCOL.md"


def test_the_message_table_is_up_to_date():
    document = DOCUMENT.read_text()
    assert updated(document) == document, "run: python -m scripts.reference"


def messages() -> list[type[GossipMessage]]:
    """Return every message class."""
    classes, pending = [], [GossipMessage]
    while pending:
        children = [kind for kind in pending.pop().__subclasses__() if kind.__module__.endswith(".messages")]
        classes += children
        pending += children
    return classes


def test_every_message_is_in_the_table():
    rows = table()
    assert len(messages()) > 70
    assert [kind for kind in messages() if f"| `{kind.__struct_config__.tag}`" not in rows] == []


def test_only_existing_messages_are_listed_as_explained():
    assert set(EXPLAINED) <= {kind.__struct_config__.tag for kind in messages()}


def test_bounds_are_not_rounded():
    assert f"`finish_in_s`?: float above 0 to {366 * 86400:,}" in table()


def test_every_message_is_frozen_and_refuses_unknown_fields():
    for kind in messages():
        assert kind.__struct_config__.frozen, kind
        assert kind.__struct_config__.forbid_unknown_fields, kind


def test_every_protocol_is_described():
    document = DOCUMENT.read_text()
    names = {
        value for module in MODULES for name, value in vars(module).items() if name.endswith("_PROTOCOL")
    }
    assert len(names) == 21
    assert all(f"`{name}`" in document for name in names)
