"""Generates signed probe logs, and computes which of their entries count."""

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from hypothesis import strategies as st

from gossamer.gossip.probes.batches import (
    InvalidBatch,
    LogRules,
    ProbeBatch,
    batch_hash,
    check_batch,
    log_name,
    make_batch,
    parse_batch,
)
from gossamer.gossip.probes.logs import ProbeLogs
from gossamer.gossip.probes.messages import FirstBatch
from tests.gossip.merge.world import CheapSigner, peer_named

RUN = bytes(32)
RULES = LogRules(probes_max=8, allowance=12, share_percent=100, reach=6, opening_cost=5)
SIGNERS = [CheapSigner(peer_named(number)) for number in range(3)]


def logs(rules: LogRules = RULES) -> ProbeLogs:
    return ProbeLogs(run=RUN, signer=CheapSigner(peer_named(99)), rules=rules)


@dataclass(frozen=True)
class Made:
    """A batch to sign. Its parent is ``back`` batches before its log's end; if there is none, it is a first batch."""

    author: int
    incarnation: int
    back: int
    clock_step: int
    probes: bytes


made = st.builds(
    Made,
    author=st.integers(0, 2),
    incarnation=st.sampled_from([0, 0, 0, 1, 2]),
    back=st.sampled_from([0] * 12 + [1, 2, 5]),
    clock_step=st.sampled_from([0, 1, 2, 3, 4, 5, 8, 14, 60, -1]),
    probes=st.binary(min_size=1, max_size=6),
)
histories = st.lists(made, min_size=1, max_size=24)


def signed(history: Sequence[Made]) -> list[bytes]:
    """Sign the batches of ``history``, valid or not, with parents before their children."""
    packed: list[bytes] = []
    chains: dict[tuple[int, int], list[ProbeBatch]] = {}
    for item in history:
        chain = chains.setdefault((item.author, item.incarnation), [])
        parents = [None, *chain]
        before = parents[-1 - item.back] if item.back < len(parents) else None
        clock = max(0, (before.clock if before else 0) + item.clock_step)
        signer = SIGNERS[item.author]
        batch = make_batch(RUN, signer, before, item.incarnation, clock, item.probes)
        packed.append(batch)
        with contextlib.suppress(InvalidBatch):
            chain.append(check_batch(RUN, batch, parse_batch(batch), before, RULES, signer))
    return packed


def what_counts(packed: Iterable[bytes], rules: LogRules = RULES) -> set[bytes]:
    """Compute the counted batches from scratch: a direct reference implementation of docs/PROTOCOL.md."""
    children: dict[bytes, dict[bytes, bytes]] = {}
    roots: dict[bytes, dict[bytes, bytes]] = {}
    for item in packed:
        message = parse_batch(item)
        if isinstance(message, FirstBatch):
            log = log_name(RUN, peer_named(int(message.author[5:7])), message.incarnation)
            roots.setdefault(log, {})[batch_hash(RUN, message)] = item
        else:
            children.setdefault(message.previous, {})[batch_hash(RUN, message)] = item

    def valid(candidates: dict[bytes, bytes], before: ProbeBatch | None) -> list[ProbeBatch]:
        batches = []
        for item in candidates.values():
            with contextlib.suppress(InvalidBatch):
                batches.append(check_batch(RUN, item, parse_batch(item), before, rules, SIGNERS[0]))
        return batches

    chains: dict[bytes, list[ProbeBatch]] = {}
    opened: dict[str, list[tuple[int, bytes]]] = {}
    for log, candidates in roots.items():
        chain: list[ProbeBatch] = []
        following = valid(candidates, None)
        if not following:
            continue
        author, incarnation = following[0].author, following[0].incarnation
        while len(following) == 1:
            chain.append(following[0])
            following = valid(children.get(chain[-1].name, {}), chain[-1])
        chains[log] = chain
        opened.setdefault(author, []).append((incarnation, log))
    ranks = {log: rank for by in opened.values() for rank, (_, log) in enumerate(sorted(by))}

    counting = dict.fromkeys(chains, 0)
    grew = True
    while grew:
        grew = False
        for log, chain in chains.items():
            probes = sum(len(b.probes) for other, n in counting.items() for b in chains[other][:n])
            if counting[log] < len(chain):
                need = max(chain[counting[log]].clock, ranks[log] * rules.opening_cost) - rules.reach
                if need <= probes:
                    counting[log] += 1
                    grew = True
    return {batch.name for log, n in counting.items() for batch in chains[log][:n]}
