"""The status of a simulated node."""

from gossamer.node.daemon.control.describe import describe
from gossamer.node.model.requests import ModelFacts
from gossamer.node.node import Node
from gossamer.node.status import NodeStatus


def status_of(node: Node) -> NodeStatus:
    return describe(node, ModelFacts(device="cpu", parameters=1, unit="byte"), name="node")
