"""A node does not store, and so never forwards, heartbeat fields that other members of its run may reject."""

from functools import partial
from types import SimpleNamespace

import cbor2
import pytest
from msgspec import UNSET

from gossamer.common.cbor import encode
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.membership.envelopes import OfferResult
from gossamer.gossip.membership.messages import DataClaim, MergePace
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.node.peers.heartbeat_fields import Signals, is_allowed_in
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec
from gossamer.training.spec.sections import OneByteSpec
from tests.gossip.world import IDENTITIES, RUN, heartbeat


@pytest.mark.parametrize(
    ("field", "key"),
    [
        (
            {"data": DataClaim(digest=bytes(32), sequences=1, read=0, positions=[0])},
            'train.sampling = "disjoint"',
        ),
        ({"pace": MergePace(interval_s=1.0, steps_skipped=0)}, 'schedule.preset = "adaptive"'),
        ({"finish_in_s": 60.0}, 'schedule.preset = "adaptive"'),
        ({"stop_or_idle": True}, 'train.patience = 5\nschedule.preset = "every"'),
    ],
)
def test_an_optional_field_is_accepted_only_with_its_key(field, key):
    table = partial(RegisterTable, run=RUN, incarnation=1, limits=DEFAULT_LIMITS)
    packed = encode(table(signer=IDENTITIES[0]).publish("heartbeat", heartbeat(**field), 0.0))
    with_key = parse_run_spec(f'name = "run"\n{key}')
    for spec, expected in ((RunSpec(name="run"), OfferResult.MALFORMED), (with_key, OfferResult.ACCEPTED)):
        assert (
            table(signer=IDENTITIES[1], is_allowed=partial(is_allowed_in, spec)).offer(packed, 0.0)
            is expected
        )


@pytest.mark.parametrize(
    ("one_byte", "is_custom", "signals", "wire"),
    [
        (UNSET, False, Signals(), {"records": 0}),
        (OneByteSpec(), False, Signals(probes=7), {"records": 7}),
        (UNSET, False, Signals(departure=7, votes_to_stop=True), {"records": 7, "wants_stop": True}),
        (UNSET, True, Signals(departure=7, idle=True), {"records": 7, "wants_stop": True}),
    ],
)
def test_signals_travel_in_their_shared_fields(one_byte, is_custom, signals, wire):
    beat = signals.write(heartbeat())
    sent = cbor2.loads(encode(beat))
    assert {key: sent[key] for key in ("records", "wants_stop") if key in sent} == wire
    assert Signals.read(SimpleNamespace(one_byte=one_byte, is_custom=is_custom), beat) == signals
