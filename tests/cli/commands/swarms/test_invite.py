"""``gossamer invite`` with a node that is still querying its router."""

import json

import pytest

from gossamer.cli.commands import invite as invite_command
from tests.cli.commands.canned import answer
from tests.cli.fake_node import running

WAITING = answer("local-network", ["the router"])


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([WAITING, WAITING, answer("anyone", ["public relays"])], "anyone on the internet"),
        ([WAITING, answer("local-network", [])], "this local network only"),
        ([WAITING] * (invite_command.POLLS_MAX + 1), "try again in a moment"),
    ],
)
def test_invite_waits_a_limited_time_for_the_router(gossamer, home, monkeypatch, answers, expected):
    monkeypatch.setattr(invite_command, "POLL_S", 0)
    remaining = list(answers)

    async def invite(_):
        return remaining.pop(0)

    with running(home, {"invite": invite}):
        shown = gossamer("invite", "--json")
    assert (shown.code, json.loads(shown.out), remaining) == (0, answers[-1], [])
    assert "waiting  for the router" in shown.err
    assert expected in shown.err
