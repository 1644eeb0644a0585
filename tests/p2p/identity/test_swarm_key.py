"""The swarm key's file format, text form and secrecy."""

import contextlib
import stat
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.errors import SwarmKeyError
from gossamer.p2p.identity.swarm_key import SwarmKey

KEY = SwarmKey(bytes(range(32)))


def test_a_key_is_private_and_survives_a_reload(tmp_path: Path) -> None:
    file = tmp_path / "runs" / "swarm.key"
    assert SwarmKey.load(file) is None
    SwarmKey.generate().store(file)
    KEY.store(file)
    assert SwarmKey.load(file) == KEY
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert [each.name for each in file.parent.iterdir()] == ["swarm.key"]
    assert file.read_text().splitlines() == ["/key/swarm/psk/1.0.0/", "/base16/", KEY.secret.hex()]


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o666])
def test_a_key_that_others_can_read_is_refused(tmp_path: Path, mode: int) -> None:
    file = tmp_path / "swarm.key"
    KEY.store(file)
    file.chmod(mode)
    with pytest.raises(SwarmKeyError, match="other users") as refused:
        SwarmKey.load(file)
    assert refused.value.fix == f"chmod 600 {file}"


@pytest.mark.parametrize(
    "content", [b"", b"\xff" * 90, KEY.secret, b"/key/swarm/psk/1.0.0/\n/base16/\n" + b"0" * 63]
)
def test_a_file_that_holds_no_key_is_explained(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "swarm.key"
    file.write_bytes(content)
    file.chmod(0o600)
    with pytest.raises(SwarmKeyError, match="holds no swarm key") as refused:
        SwarmKey.load(file)
    assert "gossamer join" in refused.value.fix


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_key_file_resaved_by_editor_is_read(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "swarm.key"
    text = f"/key/swarm/psk/1.0.0/\r\n/base16/\r\n{KEY.secret.hex().upper()}\r\n\r\n"
    file.write_bytes(text.encode(encoding))
    file.chmod(0o600)
    assert SwarmKey.load(file) == KEY


def test_unwritable_path_is_explained(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(SwarmKeyError, match="cannot write"):
        KEY.store(tmp_path / "file" / "swarm.key")


@given(st.binary(min_size=32, max_size=32))
def test_text_round_trips_and_repr_hides_key(secret: bytes) -> None:
    key = SwarmKey(secret)
    assert SwarmKey.from_text(key.text) == key
    assert repr(key) == "SwarmKey()"


@given(st.text(max_size=60) | st.text("abcdefghijklmnopqrstuvwxyz234567", min_size=52, max_size=52))
def test_only_canonical_text_is_accepted(text: str) -> None:
    with contextlib.suppress(ValueError):
        assert SwarmKey.from_text(text).text == text


def test_derived_keys_are_distinct() -> None:
    derived = {KEY.derive("one"), KEY.derive("other"), SwarmKey(bytes(32)).derive("one")}
    assert len(derived) == 3
    assert KEY.secret not in derived
