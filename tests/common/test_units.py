"""Sizes and rates are read as people mean them, or refused with advice that is right."""

import contextlib
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.coverage import epoch_limit_text
from gossamer.common.units import Period, parse_bytes


@pytest.mark.parametrize(
    ("per", "count", "texts"),
    [
        (None, 7, ["7", " 7 B ", "7 bytes"]),
        (None, 20 << 30, ["20 GiB", "20gib", "20Gi"]),
        (None, 1_100_000_000, ["1.1GB", "1.1 gb", "1.1 G", "1100 MB", "8.8 Gbit"]),
        ("second", 10**6, ["8 Mbit/s", "8 Mbps", "8mbps", "8 Mb/s", "8 MBit", "8000 kbit per second"]),
        ("second", 10**6, ["1 MB/s", "1 MBps", "1 MB", "1M", "1000000", "1 MByte/sec"]),
        ("day", 40 * 10**9, ["40 GB", "40 gb/day", "40 GB a day", "40GB / d"]),
        ("month", 12 * 10**11, ["1.2 TB", "1.2 TB per month", "1200 GB/mo"]),
        ("day", 0, ["0", "0 GB"]),
    ],
)
def test_usual_units(per: Period | None, count: int, texts: list[str]) -> None:
    assert [parse_bytes(text, per) for text in texts] == [count] * len(texts)


@pytest.mark.parametrize(
    ("text", "per"), [("8 mb/s", "second"), ("8 Mb", "second"), ("8 MBPS", "second"), ("8 Mb", "day")]
)
def test_an_unclear_unit_is_refused_with_both_meanings(text: str, per: Period) -> None:
    with pytest.raises(ValueError, match="bits or bytes") as refusal:
        parse_bytes(text, per)
    advice = re.findall(r"8 M[\w/]+", str(refusal.value).partition(";")[2])
    assert [parse_bytes(each, per) for each in advice] == [10**6, 8 * 10**6]


@pytest.mark.parametrize(
    ("text", "per"),
    [("1 TB/month", "day"), ("8 Mbps", "month"), ("1 GB/h", None), ("1,5 GB", "day"), ("4 bit/s", "second")],
)
def test_another_period_or_a_rounding_to_unlimited_is_refused(text: str, per: Period | None) -> None:
    with pytest.raises(ValueError, match="write for example"):
        parse_bytes(text, per)


@given(st.text("0123456789. /kKMgGiIbBtyepsda\u212a", max_size=12), st.sampled_from([None, "second", "day"]))
def test_any_text_is_a_count_or_a_value_error(text: str, per: Period | None) -> None:
    with contextlib.suppress(ValueError):
        assert parse_bytes(text, per) >= 0


@pytest.mark.parametrize(
    ("epochs", "text"),
    [(1.02117, "1.02 epochs"), (1.0004, "1 epoch"), (4, "4 epochs"), (1500, "1,500 epochs")],
)
def test_a_limit_of_epochs_is_rounded(epochs, text):
    assert epoch_limit_text(epochs) == text
