"""``gossamer ballot count`` on chats as messengers save them."""

import json
import random
import textwrap
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.cli.ballot import inputs
from gossamer.cli.ballot.ballots import Ballot, Item
from gossamer.cli.ballot.codes import MARKER, Code, codes_in
from gossamer.cli.ballot.tally import Tally
from gossamer.cli.exit_codes import ExitCode
from tests.cli.ballot.voters import code_of, kept_ballot, sealed

BALLOT = Ballot(
    id="00" * 5, number=1, models=("a", "b"), items=[Item("q", ("a", "b"), at % 2) for at in range(9)]
)


@pytest.fixture
def count(gossamer):
    def run(*texts, options=(), encoding="utf-8"):
        Path("chat.txt").write_text("\n".join(texts), encoding=encoding)
        done = gossamer("ballot", "count", "chat.txt", "--json", *options)
        assert done.code == ExitCode.OK, done.err
        return json.loads(done.out)

    return run


@pytest.mark.parametrize(
    "saved",
    [
        lambda code: textwrap.indent("\n".join(textwrap.wrap(code, 5)), "> > "),
        lambda code: json.dumps({"from": "ANA", "text": code.replace(" ", "\n")}),
        lambda code: f"<div>{code.replace(' ', '<br>&gt;')}</div>",
        lambda code: f"\u200f[9/1/27, 21:04] ANA: *{code.replace(' ', '\u200b')}*THANKS",
    ],
)
def test_a_code_survives_a_messenger(saved):
    (plain,), (found,) = codes_in(code := code_of(BALLOT, 1)), codes_in(saved(code))
    assert isinstance(found.code, Code)
    assert found.code == plain.code


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1252"])
def test_only_a_voter_s_latest_code_counts_in_any_order(home, count, encoding):
    ballot = kept_ballot(home)
    latest, first = code_of(ballot, 0, revision=9), code_of(ballot, 0, wins=False, count=4)
    others = code_of(ballot, 1), code_of(ballot, 2, wins=False, count=5)
    result = count(latest, "¡Gracias!", first, *others, f"> {latest}", f"> {latest[:40]}…", encoding=encoding)
    assert (result["voters"], result["votes"], result["repeats"], result["left_out"]) == (3, 21, 3, [])
    assert (result["language"]["won"], result["content"]["lost"]) == (16, 5)


def test_each_code_that_is_left_out_has_its_cause(home, count, monkeypatch):
    earlier, ballot = kept_ballot(home), kept_ballot(home, number=2)
    changed = code_of(ballot, 2)[:-12] + "A" + code_of(ballot, 2)[-11:].swapcase()
    codes = code_of(ballot, 0), changed, code_of(earlier, 3), code_of(BALLOT, 4), code_of(ballot, 5)[:20]
    monkeypatch.setattr(inputs, "VOTES_BYTES_MAX", 1024)
    Path("large.txt").write_text(code_of(ballot, 6) + " " * 1024)
    Path("chat.zip").write_bytes(b"PK\3\4")
    Path("empty.txt").touch()
    result = count(*codes, options=["large.txt", "chat.zip", "empty.txt"])
    reasons = {each["where"]: each["why"] for each in result["left_out"]}
    expected = {
        "large.txt": "larger than 1.0 KiB",
        "chat.zip": "unpack",
        "empty.txt": "no code",
        "chat.txt line 2": "damaged",
        "chat.txt line 3": f"--ballot {earlier.id}",
        "chat.txt line 4": "not made in this home",
        "chat.txt line 5": "its end is missing",
    }
    assert reasons.keys() == expected.keys()
    assert [where for where, cause in expected.items() if cause not in reasons[where]] == []
    assert (result["voters"], count(*codes, options=["--ballot", earlier.id])["ballot"]) == (1, earlier.id)


def test_too_few_votes_give_no_rate_and_another_home_none_at_all(home, gossamer):
    Path("chat.txt").write_text(code_of(BALLOT, 0))
    assert "has no ballot" in gossamer("ballot", "count", "chat.txt").err
    Path("chat.txt").write_text(code_of(kept_ballot(home), 0))
    out = gossamer("ballot", "count", "chat.txt").out
    assert ("too few" in out, "Elo" in out, "1 voter cast 8 votes" in out) == (True, False, True)


def test_a_later_code_keeps_the_corrections_of_a_file(home, count):
    ballot = kept_ballot(home)
    codes = code_of(ballot, 0, corrections=["", "Da iawn."]), code_of(ballot, 0, revision=2)
    count(*codes, options=["--corrections", "fixed.jsonl"])
    messages = json.loads(Path("fixed.jsonl").read_text())["messages"]
    assert [each["content"] for each in messages] == [ballot.items[1].question, "Da iawn."]


def test_a_damaged_code_is_never_read_as_another():
    rng, code = random.Random(0), code_of(BALLOT, 1, corrections=["é"])
    (whole,) = codes_in(code)
    for _ in range(3000):
        at = rng.randrange(len(code))
        damaged = (
            code[:at] + "".join(rng.choices("AZ27 a\n", k=rng.randrange(3))) + code[at + rng.randrange(4) :]
        )
        assert all(isinstance(each.code, str) or each.code == whole.code for each in codes_in(damaged))


@given(st.integers(0, 20), st.binary(max_size=12), st.binary(max_size=12), st.text(f"{MARKER}A2 \n>é"))
def test_any_code_is_counted_or_left_out(start, values, texts, noise):
    header = bytes(14) + start.to_bytes(2) + len(values).to_bytes(2) + len(texts).to_bytes(4)
    tally = Tally.of(
        BALLOT, (("chat", each) for each in codes_in(noise + sealed(header + values + texts))), ()
    )
    assert tally.left_out or len(tally.latest) == 1
    assert (tally.vote(), len(tally.votes) + len(tally.corrections()) <= 18) == (None, True)
