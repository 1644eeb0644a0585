"""What people are shown of a node, as text."""

import io
from typing import Literal

import msgspec
import pytest
from rich.console import Console

from gossamer.cli.views.status import peers_table, status_text
from gossamer.node.status import Arrival, NodeStatus
from tests.cli.fake_node import MERGE, status_of


def test_a_rendezvous_shows_no_model() -> None:
    text = status_text(status_of(0, phase="rendezvous", parameters=0, device=""))
    assert "rendezvous[/]: holds no model, is no member" in text
    assert "1 connected" in text
    assert "parameters" not in text
    assert "checkpoint" not in text


@pytest.mark.parametrize(
    ("reach", "relays", "told"),
    [
        ("unknown", [], None),
        ("public", [], "others can dial this node"),
        ("private", [], "no relay was found yet"),
        ("private", ["12D3KooWabcdefgh"], "it is reached through abcdefgh"),
    ],
)
def test_whether_others_can_dial_the_node_is_told(
    reach: Literal["unknown", "public", "private"], relays: list[str], told: str | None
) -> None:
    text = status_text(status_of(0, reach=reach, relays=relays))
    assert ("reach" in text) == (told is not None)
    assert told is None or told in text


def test_weights_on_their_way_are_told_with_a_bar() -> None:
    arrival = Arrival(received=12_500_000, total=50_000_000, holders=["a", "b", "c"])
    text = status_text(status_of(0, arrival=arrival))
    assert "█████" + 15 * "░" + "  11.9 MiB of 47.7 MiB, from 3 members" in text
    assert "fetch" not in status_text(status_of(0))


def test_what_the_router_forwards_is_shown() -> None:
    assert "forwards /ip4/45.3.0.1/tcp/4101" in status_text(status_of(0, mapped=["/ip4/45.3.0.1/tcp/4101"]))


def test_who_is_connected_through_a_relay_is_shown_as_such() -> None:
    status = status_of(0)
    peers = [msgspec.structs.replace(peer, connected=True, relay="12D3KooWrelay") for peer in status.peers]
    console = Console(width=200, record=True, file=io.StringIO())
    console.print(peers_table(peers))
    assert console.export_text().count("by relay") == len(peers) > 0


def test_of_a_trained_model_status_tells_what_is_trained_and_how_much_better_it_has_become() -> None:
    status = status_of(
        0,
        unit="token",
        parameters=83_092_224,
        parameters_trained=1_179_648,
        data="1 file, 400 documents",
        loss_at_start=3.125,
    )
    text = status_text(status)
    assert "1,179,648 of 83,092,224 parameters" in text
    assert "1 file, 400 documents" in text
    assert "12,345 tokens/s" in text
    assert "held-out loss 3.1250 before training" in text
    merged = status_text(msgspec.structs.replace(status, last_merge=MERGE))
    assert "3.1250 before training, 2.5000 here before the last merge, 2.2500 merged" in merged


def test_a_status_of_an_earlier_version_is_understood() -> None:
    """A node goes on running while its command line is updated."""
    fields = msgspec.to_builtins(status_of(0))
    for new in ("parameters_trained", "data", "held_out_bytes", "held_out_digest", "loss_at_start"):
        del fields[new]
    assert msgspec.convert(fields, NodeStatus) == status_of(0)
