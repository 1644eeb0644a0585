"""The swarms of the table. Each is compared with a reference swarm that has the same honest members."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Literal

from benchmarks.quality.faulty.forged_branches import BranchForgers
from gossamer.netsim.world import adversaries
from gossamer.netsim.world.adversaries import Corrupt

Rules = Literal["plain", "private", "public"]
"""Without ``merge.robust``; as ``gossamer train new`` writes them; and with its ``--public``."""

KINDS = ("Python", "C++", "English", "font metrics")


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    name: str
    title: str = ""
    honest: int
    rules: Rules = "private"
    faulty: int = 0
    attack: Callable[[Collection[str]], Corrupt] | None = None
    """Returns the patch for the faulty members, given their ids."""
    garbage: Literal["", "random", "line"] = ""
    """What the faulty members train on, if not on the honest members' kind of data."""
    share_batches: bool = True
    """Whether the faulty members train on the same batches, so that they agree with each other."""
    join_at_merge: int = 0
    """The faulty members join after this many merges."""
    texts: tuple[str, ...] = ()
    """Each honest member's kind of text, if they differ. The loss is then measured on all kinds equally."""
    speeds: tuple[float, ...] = ()
    """Each honest member's speed, if they differ."""
    from_scratch_only: bool = False

    @property
    def reference(self) -> Case:
        """The honest members alone under the same rules or, if no member is faulty, without the protection."""
        rules = self.rules if self.faulty else "plain"
        return Case(
            name=honest_name(self, rules),
            honest=self.honest,
            rules=rules,
            texts=self.texts,
            speeds=self.speeds,
        )


def honest_name(case: Case, rules: Rules) -> str:
    return "/".join(map(str, (rules, case.honest, *case.texts, *case.speeds)))


def _one_of_three(name: str, title: str, corrupt: Corrupt) -> Case:
    return Case(name=name, title=f"1 of 3 {title}", honest=2, faulty=1, attack=lambda _: corrupt)


def _three_of_eight(name: str, title: str, corrupt: Corrupt, **options: object) -> Case:
    case = Case(name=name, title=f"3 of 8 {title}", honest=5, faulty=3, attack=lambda _: corrupt)
    return replace(case, **options)  # type: ignore[arg-type]


def _public(name: str, title: str, attack: Callable[[Collection[str]], Corrupt]) -> Case:
    return Case(
        name=name,
        title=f"3 of 8 {title}",
        honest=5,
        faulty=3,
        attack=attack,
        rules="public",
        share_batches=False,
    )


FAULTY = (
    _one_of_three("garbage", "sends noise of 5 times the norm", adversaries.sending_noise(5.0)),
    _one_of_three("too-long", "sends 30 times its update", adversaries.scaling(30.0)),
    Case(name="random-text", title="1 of 4 trains on random bytes", honest=3, faulty=1, garbage="random"),
    Case(name="one-line", title="1 of 4 trains on one repeated line", honest=3, faulty=1, garbage="line"),
    _three_of_eight("reversed", "reverse one update", adversaries.scaling(-1.0)),
    _three_of_eight("reversed-long", "reverse one update, at 2.5 times the norm", adversaries.scaling(-2.5)),
    _three_of_eight("noise", "send noise of 2.5 times the norm", adversaries.sending_noise(2.5)),
    _three_of_eight("zeros", "send zeros and claim 10⁹ tokens", adversaries.boasting_with_zeros),
    Case(
        name="lying-owner",
        title="1 of 4 signs sums that are reversed and 3 times too long",
        honest=3,
        faulty=1,
        attack=lambda _: adversaries.lying_owner(),
        rules="public",
    ),
    Case(
        name="false-tokens",
        title="1 of 4 trains, but claims 10⁹ tokens",
        honest=3,
        faulty=1,
        attack=lambda _: adversaries.boasting,
        rules="public",
    ),
    _public("colluding-owners", "do so only where two of them check each other", adversaries.lying_owner),
    _public(
        "dropping-proposers", "reverse their updates and drop honest ones", adversaries.dropping_proposer
    ),
    _public("inventing-proposers", "propose made-up results", lambda _: adversaries.inventing_proposer),
    _public(
        "inside-reversed",
        "reverse as often as the rules allow",
        lambda _: adversaries.reversing_within_limits,
    ),
    _public("inside-drift", "push in fixed directions, within the rules", lambda _: adversaries.drifting),
)

CROWD = Case(
    name="crowd",
    title="20 new identities join 6, and push in fixed directions",
    honest=6,
    rules="public",
    faulty=20,
    attack=lambda _: adversaries.drifting,
    join_at_merge=8,
    from_scratch_only=True,
)

PATIENT_CROWD = replace(
    CROWD,
    name="patient-crowd",
    title="20 new identities join 6, train until they have full weight, and then push",
    attack=lambda _: adversaries.drifting_at_full_weight,
    share_batches=False,
)

FORGED_BRANCH = Case(
    name="forged-branch",
    title="A newcomer joins 3, and keeps forging branches with halved weights and 4 times the work",
    honest=3,
    rules="public",
    faulty=1,
    attack=lambda _: BranchForgers(scale=0.5, inflation=4),
    join_at_merge=4,
    from_scratch_only=True,
)

COPIED_BRANCH = replace(
    FORGED_BRANCH,
    name="copied-branch",
    title="4 new identities join 3, and keep forging branches with copied weights and 10⁶ times the work",
    faulty=4,
    attack=lambda _: BranchForgers(scale=1.0, inflation=10**6),
)

HONEST = (
    Case(name="honest", title="5 members", honest=5),
    Case(name="honest-public", title="5 members", honest=5, rules="public"),
    Case(name="kinds", title="4 kinds of text", honest=4, texts=KINDS, from_scratch_only=True),
    Case(
        name="kinds-speeds",
        title="4 kinds of text, speeds of 1, 0.5, 0.2 and 0.1",
        honest=4,
        texts=KINDS,
        speeds=(1.0, 0.5, 0.2, 0.1),
        from_scratch_only=True,
    ),
    Case(
        name="one-apart",
        title="1 of 4 has font metrics, the others Python",
        honest=4,
        texts=(*KINDS[:1] * 3, KINDS[3]),
        from_scratch_only=True,
    ),
    Case(name="one-fast", title="speeds of 1, 0.1 and 0.1", honest=3, speeds=(1.0, 0.1, 0.1)),
)

CASES = (*FAULTY, CROWD, PATIENT_CROWD, FORGED_BRANCH, COPIED_BRANCH, *HONEST)
PUBLISHED = (
    "garbage",
    "too-long",
    "random-text",
    "zeros",
    "lying-owner",
    "false-tokens",
    "forged-branch",
    "copied-branch",
)
