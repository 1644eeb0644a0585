"""The text rendering of a node's status."""

import io
from typing import Literal

import msgspec
import pytest
from rich.console import Console

from gossamer.cli.views.status import peers_table, status_lines, status_text
from gossamer.node.status import DataReading, NodeStatus, PaceStatus, WeightsDownload
from tests.cli.fake_node import MERGE, status_of


def test_a_rendezvous_shows_no_model() -> None:
    text = status_text(status_of(0, phase="rendezvous", parameters=0, device=""))
    assert "rendezvous[/]: introduces members" in text
    assert "1 connected" in text
    assert "parameters" not in text
    assert "checkpoint" not in text


@pytest.mark.parametrize(
    ("reach", "relays", "expected"),
    [
        ("unknown", [], None),
        ("public", [], "others can dial this node"),
        ("private", [], "no relay"),
        ("private", ["12D3KooWabcdefgh"], "it is reached through abcdefgh"),
    ],
)
def test_reachability_is_shown(
    reach: Literal["unknown", "public", "private"], relays: list[str], expected: str | None
) -> None:
    text = status_text(status_of(0, reach=reach, relays=relays))
    assert ("reach" in text) == (expected is not None)
    assert expected is None or expected in text


def test_what_has_been_read_is_shown() -> None:
    shared = DataReading(sequences=100, tokens=12_800, epochs=0.416, members=3, step_share=1.0)
    small = msgspec.structs.replace(shared, members=1, step_share=1 / 30)
    shared_text, small_text = (
        status_text(status_of(0, reading=each, unit="token")) for each in (shared, small)
    )
    assert "41.6% of 12,800 tokens, divided among 3 members\n" in shared_text
    assert "41.6% of 12,800 tokens  trains on 3.3% of its steps" in small_text
    assert "epochs" not in status_text(status_of(0))


def test_weight_download_is_shown_as_a_bar() -> None:
    arrival = WeightsDownload(received=12_500_000, total=50_000_000, holders=["a", "b", "c"])
    text = status_text(status_of(0, arrival=arrival))
    assert "█████" + 15 * "░" + "  11.9 MiB of 47.7 MiB, from 3 members" in text
    assert "fetch" not in status_text(status_of(0))


def test_port_mapping_is_shown() -> None:
    assert "forwards /ip4/45.3.0.1/tcp/4101" in status_text(status_of(0, mapped=["/ip4/45.3.0.1/tcp/4101"]))


def test_relayed_peers_are_marked() -> None:
    status = status_of(0)
    peers = [msgspec.structs.replace(peer, connected=True, relay="12D3KooWrelay") for peer in status.peers]
    console = Console(width=200, record=True, file=io.StringIO())
    console.print(peers_table(peers))
    assert console.export_text().count("by relay") == len(peers) > 0


def test_fine_tuning_shows_trained_parameters_and_losses() -> None:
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
    assert "3.1250 before training, 2.5000 on this node before the last merge, 2.2500 merged" in merged


def test_status_of_an_earlier_version_is_parsed() -> None:
    """An old node may keep running after the CLI is upgraded."""
    fields = msgspec.to_builtins(status_of(0))
    for new in ("parameters_trained", "data", "held_out_bytes", "held_out_digest", "loss_at_start"):
        del fields[new]
    assert msgspec.convert(fields, NodeStatus) == status_of(0)


def test_status_names_the_member_for_which_this_node_pauses():
    slow = status_of(0).peers[0].peer
    pace = PaceStatus(
        interval_steps=2, interval_s=1, own_interval_s=1, own_limit="steps", is_slow=False, waits_for=slow
    )
    assert slow[-8:] in dict(status_lines(status_of(0, pace=pace)))["pauses"]
