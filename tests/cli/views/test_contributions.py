"""Contributions in ``status`` and ``peers``."""

import io

from msgspec.structs import replace
from rich.console import Console

from gossamer.cli.views.contributions import contributions_table
from gossamer.cli.views.status import status_text
from tests.cli.fake_node import status_of
from tests.node.daemon.dashboard.canned import CONTRIBUTIONS


def test_status_shows_this_nodes_share_first():
    text = status_text(status_of(0, contributions=CONTRIBUTIONS))
    assert "this node 30%, Bo (BBBBBBBB) 60%, CCCCCCCC 10% of the training in 12 merges" in text


def test_late_joiner_says_how_many_merges_it_counted():
    text = status_text(status_of(0, contributions=replace(CONTRIBUTIONS, merges=2000, member_count=40)))
    assert "(and 37 more) in the 12 of 2,000 merges that this node has seen" in text


def test_status_shows_a_tensorboard_command_that_can_be_pasted():
    assert "tensorboard --logdir '/my runs/tb'" in status_text(status_of(0, tensorboard_dir="/my runs/tb"))


def test_table_lists_tokens_merges_and_share():
    output = io.StringIO()
    Console(file=output, width=80).print(contributions_table(status_of(0), CONTRIBUTIONS))
    assert [" ".join(line.split()) for line in output.getvalue().splitlines()] == [
        "member bytes trained merges share",
        "Bo (BBBBBBBB) 6,000 12 60.0%",
        "this node 3,000 11 30.0%",
        "CCCCCCCC - 2 10.0%",
    ]
