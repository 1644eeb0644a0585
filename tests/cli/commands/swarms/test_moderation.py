"""The commands that block a member and roll back find the right peer, and say what happens next."""

import pytest
from msgspec.structs import replace
from rich.console import Console

from gossamer.cli.commands.moderation import find_peer
from gossamer.cli.views.moderation import block_text, held_against_lines, newcomer_lines, rollback_text
from gossamer.cli.views.status import machines_table
from gossamer.common.errors import GossamerError
from gossamer.node.status import EMPTY_STATUS, KeptMerge, MemberStanding, PeerStatus, RollbackStatus
from tests.texts.commands import command_problem

ANN, BOB = (f"12D3KooW{letter * 44}" for letter in "AB")
CLEAN = MemberStanding(
    agreement=0.9, accepted=9, rejected=0, accepted_to_vote=None, blocks=0, blocks_needed=2
)


def member(peer, name, **changes):
    fields = {
        "state": "alive",
        "connected": True,
        "addresses": [],
        "step": 1,
        "loss": None,
        "heard_s_ago": 0.0,
    }
    fields |= {"head_height": 1, "standing": 100.0, "last_problem": "", "bytes_pulled": 0, "in_merges": CLEAN}
    return PeerStatus(peer=peer, name=name, **fields | changes)


STATUS = replace(EMPTY_STATUS, peer="me", peers=[member(ANN, "ann"), member(BOB, "bob")], in_merges=CLEAN)


@pytest.mark.parametrize("name", ["bob", "BBBBBB", BOB])
def test_a_peer_is_found_by_its_name_or_its_id(name):
    assert find_peer(STATUS, name) == BOB


@pytest.mark.parametrize(
    ("name", "message"), [("ann", "2 members match"), ("eve", "no known"), ("", "no known")]
)
def test_an_unknown_or_shared_name_is_refused(name, message):
    with pytest.raises(GossamerError, match=message):
        find_peer(replace(STATUS, peers=[member(ANN, "ann"), member(BOB, "ann")]), name)


def test_only_members_with_something_against_them_are_listed():
    assert held_against_lines(STATUS) == []
    standing = replace(CLEAN, agreement=-0.8, accepted=1, rejected=8, blocks=1)
    peers = [member(ANN, "ann"), member(BOB, "bob", in_merges=standing, offences={"norm": 2})]
    (line,) = held_against_lines(
        replace(STATUS, peers=peers, blocked={BOB: "it signed a wrong sum in merge 4"})
    )
    for fact in ("bob", "wrong sum in merge 4", "blocked by 1 member", "8 of 9 contributions", "norm (2)"):
        assert fact in line


@pytest.mark.parametrize(("accepted", "state"), [(3, "3 of 32"), (34, "waits for its turn")])
def test_a_member_that_earns_its_vote_is_no_suspect(accepted, state):
    earning = replace(CLEAN, accepted=accepted, accepted_to_vote=32, full_weight=False)
    status = replace(STATUS, peers=[member(ANN, "ann"), member(BOB, "bob", in_merges=earning)])
    assert held_against_lines(status) == []
    (line,) = newcomer_lines(status)
    assert all(fact in line for fact in ("bob", "reduced weight", state))


def test_machines_are_listed_as_text_with_the_fastest_first():
    peers = [
        member(ANN, "ann", version="0.7.0"),
        member(BOB, "bob", device="[red]RTX 4090", version="0.8.0", tokens_per_s=4200.0),
    ]
    (console := Console(record=True, width=80)).print(
        machines_table(replace(STATUS, peers=peers, unit="token"))
    )
    assert [" ".join(line.split()) for line in console.export_text().splitlines()[1:]] == [
        "bob (BBBBBBBB) [red]RTX 4090 4,200 tokens/s 0.8.0",
        "ann (AAAAAAAA) - - 0.7.0",
    ]


def test_a_block_without_a_majority_says_what_the_others_must_run():
    peers = [member(BOB, "bob", in_merges=replace(CLEAN, blocks=1))]
    text = block_text(replace(STATUS, peers=peers, blocked={BOB: ""}), BOB)
    assert command_problem(text[text.index("gossamer") :]) == ""
    assert "refuses its connections" in block_text(replace(STATUS, in_merges=None, blocked={BOB: ""}), BOB)
    assert "does not block" in block_text(STATUS, BOB)


@pytest.mark.parametrize(
    ("voters", "advice"),
    [([], "To vote for one"), (["me"], "merge rollback 8"), (["me", ANN], "returning to merge 8")],
)
def test_the_list_of_kept_merges_ends_with_the_next_step(voters, advice):
    rollback = RollbackStatus(
        merges=[KeptMerge(height=8, step=40, voters=voters)], votes_needed=2, last_height=0
    )
    assert advice in rollback_text(STATUS, rollback).splitlines()[-1]
