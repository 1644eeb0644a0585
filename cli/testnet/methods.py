"""The methods of a supervisor's control socket."""

from gossamer.node.params import Params


class PickNode(Params, frozen=True):
    """Parameters of ``kill`` and ``start``, which return a NodeRow. Nodes are numbered from 1."""

    node: int


class NoParams(Params, frozen=True):
    """``nodes`` returns a list of NodeRow, ``page`` the ``url`` of the dashboard, and ``down`` stops everything."""


TESTNET_METHODS: dict[str, type[Params]] = {
    "kill": PickNode,
    "start": PickNode,
    **dict.fromkeys(("nodes", "page", "down", "status"), NoParams),
}
