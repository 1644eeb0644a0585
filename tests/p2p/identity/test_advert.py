"""Signing, parsing and verifying adverts."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.errors import AdvertError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.discovery.address_book import check_address
from gossamer.p2p.identity.advert import (
    ADVERTS_MAX,
    LIST_BYTES_MAX,
    AdvertClaim,
    adverts_named,
    read_list,
    sign_advert,
)
from gossamer.p2p.identity.keys import Identity

NOW_S = 1_700_000_000
ALICE, BOB = Identity.generate(), Identity.generate()


def claim_of(
    name: str = "stdlib-gpt", run: str = "ab" * 32, signer: Identity = ALICE, **more: object
) -> AdvertClaim:
    fields = {
        "name": name,
        "about": "a small model of Python",
        "run": run,
        "parameters": 1_550_160,
        "addresses": [f"/ip4/45.1.0.7/tcp/4100/p2p/{signer.peer}"],
        "expires_unix_s": NOW_S + 60,
    }
    return AdvertClaim(**fields | more)  # type: ignore[arg-type]


def read(*lines: str, now_s: float = NOW_S):  # type: ignore[no-untyped-def]
    return read_list("\n".join(lines).encode(), now_s, origin="here")


def test_signed_adverts_round_trip() -> None:
    first, second = sign_advert(ALICE, claim_of()), sign_advert(BOB, claim_of("other", "cd" * 32, BOB))
    adverts, unusable = read("# kept by hand", "", first.line(), second.line(), "")
    assert adverts == [first, second]
    assert unusable == []
    assert [advert.claim.run for advert in adverts_named(adverts, "other")] == ["cd" * 32]


def test_advert_accepts_longest_valid_address() -> None:
    longest = f"/dns/{'a' * 60}.{'b' * 60}.{'c' * 60}.{'d' * 59}/tcp/4100"
    assert len(check_address(longest, chars_max=256)) == DEFAULT_LIMITS.address_chars_max
    advert = sign_advert(ALICE, claim_of(addresses=[f"{longest}/p2p/{ALICE.peer}"]))
    assert read(advert.line()) == ([advert], [])


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (lambda text: text.replace("small", "large"), "signature"),
        (lambda text: text.replace(ALICE.peer, BOB.peer), "signature"),
        (lambda text: text.replace("ab" * 32, "ac" * 32), "signature"),
        (lambda text: text[:-5], "truncated"),
        (lambda text: "[]", "Expected `object`"),
        (lambda text: text.replace('"parameters"', '"paramaters"'), "unknown field"),
        (lambda text: text.replace("stdlib-gpt", "../../etc"), "matching regex"),
        (lambda text: text.replace("/ip4", "ip4"), "matching regex"),
        (lambda text: text.replace("a small", "a" * 201), "length <= 200"),
    ],
)
def test_modified_line_is_reported_and_skipped(change, why: str) -> None:  # type: ignore[no-untyped-def]
    good = sign_advert(BOB, claim_of("good"))
    adverts, (unusable,) = read(good.line(), change(sign_advert(ALICE, claim_of()).line()))
    assert adverts == [good]
    assert unusable.line == 2
    assert why in unusable.why


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_list_is_read_in_any_encoding_and_line_ending(encoding: str, line_end: str) -> None:
    adverts = [
        sign_advert(ALICE, claim_of(about="für alle")),
        sign_advert(BOB, claim_of("other", signer=BOB)),
    ]
    data = line_end.join([adverts[0].line(), adverts[1].line(), ""]).encode(encoding)
    assert read_list(data, NOW_S, origin="here") == (adverts, [])


@pytest.mark.parametrize(
    "change",
    [
        lambda line: line.replace('"', "“"),
        lambda line: f"> {line}",
        lambda line: f"  {line},",
        lambda line: f"[{line}]",
        lambda line: f"‘{line}’",
        lambda line: line.replace(",", ",\N{NO-BREAK SPACE}"),
    ],
)
def test_line_reformatted_by_mail_or_word_processor_is_read(change) -> None:  # type: ignore[no-untyped-def]
    advert = sign_advert(ALICE, claim_of())
    assert read(change(advert.line())) == ([advert], [])


def test_signature_broken_by_word_processor_is_explained() -> None:
    line = sign_advert(ALICE, claim_of(about="mine — and yours")).line()
    _, (unusable,) = read(line.replace('"', "”"))
    assert "quotes or dashes" in unusable.why


def test_damaged_line_does_not_affect_others() -> None:
    good = sign_advert(ALICE, claim_of())
    data = sign_advert(BOB, claim_of(about="für alle", signer=BOB)).line().encode("cp1252")
    adverts, (unusable,) = read_list(data + b"\n" + good.line().encode(), NOW_S, origin="here")
    assert (adverts, unusable.line) == ([good], 1)
    assert "UTF-8" in unusable.why


@pytest.mark.parametrize("between", [",", ",\n  "])
def test_a_list_may_be_one_json_array(between: str) -> None:
    adverts = [sign_advert(ALICE, claim_of()), sign_advert(BOB, claim_of("other", signer=BOB))]
    assert read(f"[{between.join(advert.line() for advert in adverts)}]") == (adverts, [])


def test_adverts_expire() -> None:
    assert read(sign_advert(ALICE, claim_of()).line(), now_s=NOW_S + 59)[1] == []
    adverts, (unusable,) = read(sign_advert(ALICE, claim_of()).line(), now_s=NOW_S + 60)
    assert (adverts, unusable.why) == ([], "it has expired")


def test_name_must_match_exactly_one_run() -> None:
    of_alice, of_bob = sign_advert(ALICE, claim_of()), sign_advert(BOB, claim_of(signer=BOB))
    assert adverts_named([of_alice, of_bob], "stdlib-gpt") == [of_alice, of_bob]
    with pytest.raises(AdvertError, match="no swarm called unknown"):
        adverts_named([of_alice], "unknown")
    with pytest.raises(AdvertError, match="2 swarms are called stdlib-gpt") as refused:
        adverts_named([of_alice, sign_advert(BOB, claim_of(run="cd" * 32))], "stdlib-gpt")
    assert "ab" * 32 in refused.value.fix


@pytest.mark.parametrize("data", [b"x" * (LIST_BYTES_MAX + 1), b"\n" * (ADVERTS_MAX + 1)])
def test_oversized_list_is_rejected(data: bytes) -> None:
    with pytest.raises(AdvertError, match="too long"):
        read_list(data, NOW_S, origin="here")


@given(st.binary(max_size=300))
def test_arbitrary_bytes_are_skipped(data: bytes) -> None:
    adverts, unusable = read_list(data, NOW_S, origin="here")
    assert adverts == []
    assert len(unusable) <= len(data.splitlines())


@given(st.text(max_size=200), st.integers(0, 2**53))
def test_arbitrary_description_round_trips(about: str, parameters: int) -> None:
    advert = sign_advert(ALICE, claim_of(about=about, parameters=parameters))
    assert read(advert.line()) == ([advert], [])
    assert msgspec.json.decode(advert.line())["claim"]["about"] == about
