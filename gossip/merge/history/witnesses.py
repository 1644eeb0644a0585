"""What the merge protocol asks a node about members that do not train, or that were away."""

from typing import Protocol

from gossamer.p2p.transport import PeerId


class Witnesses(Protocol):
    """The members that follow the merges without training, and pass them on to members that were away."""

    def not_training(self) -> frozenset[PeerId]:
        """Return all that are known, except this node."""

    def witnesses(self) -> frozenset[PeerId]:
        """Return those of them that are alive and on this node's branch."""

    def stale(self) -> frozenset[PeerId]:
        """Return the members that say that they may lack the latest merges."""

    def is_stale(self) -> bool:
        """Return whether this node was away, and has not yet found out whether the run went on without it."""

    def may_decide(self) -> bool:
        """Return False while this node must neither propose nor commit, as when they may have later merges."""

    def awaits_company(self) -> bool:
        """Return whether this node has stopped training until it meets a member. A merge would only start a branch."""


class NoWitnesses:
    def not_training(self) -> frozenset[PeerId]:
        return frozenset()

    def witnesses(self) -> frozenset[PeerId]:
        return frozenset()

    def stale(self) -> frozenset[PeerId]:
        return frozenset()

    def is_stale(self) -> bool:
        return False

    def may_decide(self) -> bool:
        return True

    def awaits_company(self) -> bool:
        return False
