"""A node that is too old learns which version it needs, and a peer can make it suggest nothing else."""

import pytest

from gossamer.gossip.discovery import versions
from gossamer.gossip.discovery.messages import PROTOCOL_VERSION, Hello

OURS = "gossamer/0.8.0"


def test_only_the_earlier_side_is_told_to_update(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as later:
        later.setattr(versions, "PROTOCOL_VERSION", PROTOCOL_VERSION + 1)
        hello = Hello(run=bytes(32), version=PROTOCOL_VERSION, agent=OURS, addresses=[])
        refusal = versions.mismatch(hello, "gossamer/0.10.0")
        assert versions.mismatch_advice("P", refusal, "gossamer/0.10.0").endswith("there: gossamer update")
    assert versions.mismatch_advice("P", refusal, OURS).endswith(": gossamer update --to 0.10.0")


@pytest.mark.parametrize(
    "agent", ["gossamer/0.7.0", "gossamer/https://example.org/a.whl", "gossamer/٩.٩.٩", ""]
)
def test_a_peer_cannot_suggest_an_earlier_version_or_another_source(agent: str) -> None:
    assert versions.update_command(agent, OURS) == "gossamer update"
