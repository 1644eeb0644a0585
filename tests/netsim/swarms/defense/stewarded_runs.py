"""Public runs whose steward is machine 0, and the modified nodes of a visitor."""

from contextlib import suppress

import trio
from blake3 import blake3
from msgspec.structs import replace

from gossamer.gossip.membership.messages import DigestVote, NamedMerge, Votes
from gossamer.gossip.merge.rules.stewards import results_digest
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.gathering import starting_together
from gossamer.netsim.world.signer import machine_peer
from gossamer.netsim.world.trainer import trainer_of
from gossamer.training.spec.defaults import for_strangers
from tests.netsim.checked_world import SPEC, merging_every, simulate
from tests.netsim.waiting import until

SEED, STEP_S = 1, 2.0
PROBLEM = QuadraticProblem(heterogeneity=0.1, learning_rate=0.01)


def public_run(steps=100_000, **train):
    """A merge is due every four seconds."""
    spec = merging_every(4, replace(SPEC, train=replace(SPEC.train, steps=steps, **train)), step_s=STEP_S)
    return for_strangers(spec, [machine_peer(SEED, 0)])


def run(script, machines, spec=None, **options):
    options = {"step_s": STEP_S, "seed": SEED, "problem": PROBLEM, **options}
    failures = simulate(script, machines=machines, spec=spec or public_run(), **options)
    assert not failures, failures


async def found_together(world, count=None):
    """Members that are present at the first merge have a vote at once. Return their nodes after two more merges."""
    world.fault_free_since_s = None
    async with starting_together(world):
        nodes = [await world.start(0)]
        nodes += [await world.start(number, bootstrap=0) for number in range(1, count or len(world.machines))]
    await until(lambda: all(height(node) >= 3 for node in nodes), 90)
    assert len(head(nodes[0]).roster) == len(nodes)
    return nodes


async def admit(world, *numbers):
    """Start volunteers without a vote, and return them once they are in a merge."""
    nodes = [await world.start(number, bootstrap=0) for number in numbers]
    await until(lambda: all(is_merged(node, world.machines[0].node) for node in nodes), 90)
    return nodes


def head(node):
    return node.mode.merger.head_record.record


def height(node):
    return node.mode.merger.head_height


def records(node):
    return [committed.record for committed in node.mode.merger.chain.records()]


def is_merged(node, as_seen_by):
    record = as_seen_by.mode.merger.head_record
    return record is not None and any(each.peer == node.contact.local for each in record.record.contributors)


def rollbacks(node):
    """Return the heights of the merges to which the node's branch has returned."""
    reviews = [(record.height, record.review) for record in records(node)]
    return [review.restores for at, review in reviews if review.rollback_height == at]


def have_finished(*nodes):
    heads = {node.mode.merger.head for node in nodes}
    return len(heads) == 1 and all(node.phase == "finished" for node in nodes)


def loss(node):
    return trainer_of(node).learner.evaluate(node.mode.merge_host.global_weights)


async def merges(nodes, count, timeout_s=120):
    """Wait until all ``nodes`` have gone on together for ``count`` merges."""
    wanted = max(map(height, nodes)) + count
    await until(
        lambda: height(nodes[0]) >= wanted and len({node.mode.merger.head for node in nodes}) == 1, timeout_s
    )


# --- what a visitor can do with a modified program ----------------------------------------------------------------


def report(node, **fields):
    """Put false ``fields`` into the node's heartbeats."""
    override(node.mode.heartbeat, lambda honest, common: replace(honest(common), **fields))
    node.publish_heartbeat()


def vote_as_among_friends(node, against):
    """Ask to finish, to return to an early merge and to block the node ``against``."""
    first = records(node)[1]
    merge = NamedMerge(height=first.height, results=results_digest(first.results))
    rollback = DigestVote(merges=(merge,), after=0)
    blocked = blake3(against.contact.local.encode()).digest(16)
    report(node, finish=True, votes=Votes(blocked=[blocked], rollback=rollback))


def claim_last_step(node):
    node.mode.pace._skipped = node.spec.train.steps
    node.publish_heartbeat()


def ignore_stewards(node):
    """Forget all decisions, and learn no more. The node's records then carry only those of their parents."""
    stewardship = node.contact.stewardship
    stewardship.known = type(stewardship.known)(stewardship.known.run, stewardship.known.named)
    override(stewardship.learn, lambda honest, decisions: None)
    override(node.mode.merger.compliance.refusal, lambda honest, branch: "")
    override(node.mode.merger.compliance.allows, lambda honest, point: True)


def mark_as_faulty(world, nodes):
    """Exempt these nodes from the checkers."""
    for machine in world.machines:
        if machine.node in nodes:
            machine.corrupt = lambda node: None


async def stays(condition, seconds):
    with suppress(trio.TooSlowError), trio.fail_after(seconds):
        while True:
            assert condition()
            await trio.sleep(0.5)
