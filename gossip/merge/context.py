"""What the parts of one node's ``Merger`` share."""

from dataclasses import dataclass

from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.history.catch_up import MergeCatchUp
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.compliance import Compliance
from gossamer.gossip.merge.history.non_voters import NonVoters
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.merge.host import MergeHost
from gossamer.gossip.merge.paxos.departures import Departures
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.timeouts import MergeTimeouts
from gossamer.gossip.merge.transfer.all_reduce import AllReduce


@dataclass(frozen=True, slots=True)
class MergeContext:
    swarm: Swarm
    shape: MergeShape
    host: MergeHost
    chain: MergeChain
    departures: Departures
    all_reduce: AllReduce
    catch_up: MergeCatchUp
    rivals: Rivals
    non_voters: NonVoters
    timeouts: MergeTimeouts
    compliance: Compliance
