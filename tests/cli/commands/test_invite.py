"""``gossamer invite`` against a node that is still asking its router."""

from __future__ import annotations

import json

import pytest

from gossamer.cli.commands import invite as invite_command
from tests.cli.fake_node import running


def answer(audience, pending):
    line = "gossamer:join/1/abc?peer=/ip4/192.168.1.5/tcp/4100/p2p/X&check=00"
    return {"invite": line, "secret": False, "expires_unix_s": None, "audience": audience, "pending": pending}


WAITING = answer("local-network", ["the router"])


@pytest.mark.parametrize(
    ("answers", "said"),
    [
        ([WAITING, WAITING, answer("anyone", ["public relays"])], "anyone on the internet"),
        ([WAITING, answer("local-network", [])], "this local network only"),
        ([WAITING] * (invite_command.POLLS_MAX + 1), "try again in a moment"),
    ],
)
def test_it_waits_for_the_router_but_not_for_ever(gossamer, home, monkeypatch, answers, said):
    monkeypatch.setattr(invite_command, "POLL_S", 0)
    left = list(answers)

    async def invite(_):
        return left.pop(0)

    with running(home, {"invite": invite}):
        shown = gossamer("invite", "--json")
    assert (shown.code, json.loads(shown.out), left) == (0, answers[-1], [])
    assert "waiting  for the router" in shown.err
    assert said in shown.err
