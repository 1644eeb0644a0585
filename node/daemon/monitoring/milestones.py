"""The few events that stay on a terminal: who comes and goes, notices, and about ten of the merges."""

from collections.abc import Sequence

from gossamer.common.formatting import percent, pluralize
from gossamer.gossip.presence.names import member_label
from gossamer.node.daemon.monitoring.terminal import Rows
from gossamer.node.description.texts import one_line
from gossamer.node.status import NodeStatus, number_text, steps_text

NAMES_MAX = 3


class Milestones:
    def __init__(self) -> None:
        self._members: dict[str, str] = {}
        self._height = 0
        self._tenth = -1
        self._notice = ""

    def since_last(self, status: NodeStatus) -> Rows:
        return [*self._member_rows(status), *self._merge_rows(status), *self._notice_rows(status)]

    def _notice_rows(self, status: NodeStatus) -> Rows:
        before, self._notice = self._notice, status.notice.text if status.notice else ""
        return [("notice", one_line(status.notice_text))] if self._notice not in ("", before) else []

    def _member_rows(self, status: NodeStatus) -> Rows:
        before = self._members
        # A suspect has only missed a few heartbeats, and usually returns.
        self._members = {
            peer.peer: member_label(peer.peer, peer.name)
            for peer in status.peers
            if peer.state == "alive" or (peer.state == "suspect" and peer.peer in before)
        }
        changes = {
            "online": [label for peer, label in self._members.items() if peer not in before],
            "offline": [label for peer, label in before.items() if peer not in self._members],
        }
        return [(change, _listed(labels)) for change, labels in changes.items() if labels]

    def _merge_rows(self, status: NodeStatus) -> Rows:
        """Return the first merge in each tenth of the run."""
        merge = status.last_merge
        if merge is None or merge.height == self._height or status.phase == "finished":
            return []
        self._height = merge.height
        if (tenth := percent(status.progress, status.steps_total) // 10) <= self._tenth:
            return []
        self._tenth = tenth
        facts = [pluralize(len(merge.contributors), "member")]
        if not status.is_keeper:
            facts.append(steps_text(status.progress, status.steps_total))
        if status.loss is not None:
            facts.append(f"loss {number_text(status.loss)}")
        return [(f"merge {merge.height}", ", ".join(facts))]


def _listed(labels: Sequence[str]) -> str:
    text = ", ".join(labels[:NAMES_MAX])
    return text if len(labels) <= NAMES_MAX else f"{text} and {len(labels) - NAMES_MAX} more"
