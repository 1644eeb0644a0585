"""``gossamer ballot count`` on chats as messengers save them."""

import email.message
import io
import json
import mailbox
import random
import textwrap
import zipfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.cli.ballot import replies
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
        str.lower,
        str.capitalize,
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
    monkeypatch.setattr(replies, "FILE_BYTES_MAX", 1024)
    Path("large.txt").write_text(code_of(ballot, 6) + " " * 1024)
    Path("chat.zip").write_bytes(b"PK\3\4")
    Path("empty.txt").touch()
    result = count(*codes, options=["large.txt", "chat.zip", "empty.txt"])
    reasons = {each["where"]: each["why"] for each in result["left_out"]}
    expected = {
        "large.txt": "larger than 1.0 KiB",
        "chat.zip": "cannot be unpacked",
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


def corrected(count, *codes):
    (file := Path("fixed.jsonl")).unlink(missing_ok=True)
    result = count(*codes, options=["--corrections", file.name])
    lines = file.read_bytes().splitlines() if file.exists() else []
    return result, [[each["content"] for each in json.loads(line)["messages"]] for line in lines]


def test_a_file_of_0_9_0_has_corrections_until_a_later_code_withdraws_them(home, count):
    ballot = kept_ballot(home, text=" ...")
    file = code_of(ballot, 0, corrections=["", "Da iawn. ..."])
    assert corrected(count, file, code_of(ballot, 0))[1] == [[ballot.items[1].question, "Da iawn."]]
    assert corrected(count, code_of(ballot, 0, revision=2), file)[1] == []


def test_corrections_need_all_their_parts_and_the_votes_only_one(home, count):
    ballot, text = kept_ballot(home), "\0\0\0é".encode()
    first, second = (
        code_of(ballot, 0, count=2, piece=bytes([255, 0, at, 0, 2]) + piece)
        for at, piece in enumerate((text[:-1], text[-1:]))
    )
    result, pairs = corrected(count, second, first, second)
    assert (pairs, result["repeats"], result["left_out"]) == ([[ballot.items[1].question, "é"]], 1, [])
    result, pairs = corrected(count, first, second[:-9])
    assert (pairs, result["votes"]) == ([], 2)
    assert ["lack part 2 of 2" in each["why"] for each in result["left_out"]] == [True]


def zipped(**files):
    with zipfile.ZipFile(data := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return data.getvalue()


def mail_with(text="", subject="Re: the vote", attached=b""):
    mail = email.message.EmailMessage()
    mail["From"], mail["Subject"] = "voter@example.org", subject
    mail.set_content(f"Сәлеметсіз бе!\nFrom me:\n{text}", cte="base64" if text else "quoted-printable")
    if attached:
        mail.add_attachment(attached, "application", "octet-stream", filename="votes")
    return mail


def test_mail_attachments_and_zipped_chats_are_read(home, count):
    ballot, box = kept_ballot(home), mailbox.mbox("Inbox")
    codes = [code_of(ballot, voter) for voter in range(7)]
    box.add(mail_with(codes[0]))
    box.add(mail_with(subject=f"Кодым {codes[1]}"))
    box.add(mail_with(attached=codes[2].encode("utf-16")))
    box.add(mail_with(attached=zipped(chat=codes[3])))
    box.close()
    Path("one.eml").write_bytes(mail_with(codes[4]).as_bytes().replace(b"\n", b"\r\n"))
    Path("chat.zip").write_bytes(zipped(photo=b"\x89PNG", chat=codes[5]))
    result = count(f"Ana: {codes[6]}", "Bo: hello", options=["Inbox", "one.eml", "chat.zip"])
    assert (result["voters"], result["repeats"], result["left_out"]) == (7, 0, [])


def test_unpacking_has_limits_and_keeps_what_it_has_found(home, count, monkeypatch):
    monkeypatch.setattr(replies, "FILE_BYTES_MAX", 1024)
    Path("grows.zip").write_bytes(zipped(chat=code_of(ballot := kept_ballot(home), 0), spaces=" " * 5000))
    Path("deep.zip").write_bytes(zipped(a=zipped(b=zipped(c=zipped(d=code_of(ballot, 1))))))
    result = count(code_of(ballot, 2), options=["grows.zip", "deep.zip"])
    assert (result["voters"], [each["where"] for each in result["left_out"]]) == (
        2,
        ["grows.zip", "deep.zip, a, b, c"],
    )


@pytest.mark.parametrize("pack", [lambda code: zipped(chat=code), lambda code: mail_with(code).as_bytes()])
def test_damaged_mail_and_zip_files_give_the_code_or_a_reason(tmp_path, pack):
    rng, data = random.Random(0), pack(code := code_of(BALLOT, 1))
    for _ in range(150):
        at = rng.randrange(len(data))
        (tmp_path / "saved").write_bytes(
            data[:at] + rng.randbytes(rng.randrange(3)) + data[at + rng.randrange(3) :]
        )
        read = replies.Replies.read([tmp_path])
        assert read.found or read.unread or read.without_code
        assert {each.code for _, each in read.found if isinstance(each.code, Code)} <= {
            next(codes_in(code)).code
        }


def test_a_damaged_code_is_listed_before_all_that_needs_no_action(home, gossamer):
    ballot = kept_ballot(home)
    Path("export").mkdir()
    for at in range(60):
        Path(f"export/icon{at}.png").write_bytes(b"\x89PNG")
    codes = [*(code_of(BALLOT, at) for at in range(60)), code_of(ballot, 0), code_of(ballot, 1)[:-12]]
    Path("export/messages.html").write_text("<br>".join(codes))
    lines = [
        each for each in gossamer("ballot", "count", "export").out.splitlines() if each.startswith("left out")
    ]
    assert ("damaged" in lines[0], "60 files without a code" in lines[-1]) == (True, True)


def test_a_damaged_code_is_never_read_as_another():
    rng, code = random.Random(0), code_of(BALLOT, 1, corrections=["é"])
    (whole,) = codes_in(code)
    for _ in range(3000):
        at = rng.randrange(len(code))
        damaged = (
            code[:at] + "".join(rng.choices("AZ27 a\n", k=rng.randrange(3))) + code[at + rng.randrange(4) :]
        )
        assert all(isinstance(each.code, str) or each.code == whole.code for each in codes_in(damaged))


PIECES = st.lists(st.sampled_from(b"\0\0\1\2a"), max_size=30).map(lambda each: bytes([255, *each]))


@given(
    st.integers(0, 20), st.binary(max_size=12), st.binary(max_size=12) | PIECES, st.text(f"{MARKER}A2 \n>é")
)
def test_any_code_is_counted_or_left_out(start, values, texts, noise):
    header = bytes(14) + start.to_bytes(2) + len(values).to_bytes(2) + len(texts).to_bytes(4)
    tally = Tally.of(
        BALLOT, (("chat", each) for each in codes_in(noise + sealed(header + values + texts))), ()
    )
    assert tally.left_out or len(tally.latest) == 1
    assert (tally.vote(), len(tally.votes) + len(tally.corrections()) <= 24) == (None, True)
