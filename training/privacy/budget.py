"""A member's privacy budget in one run: its limit, the noise that keeps it, and the steps that are left.

The member derives all of this itself. A run spec can lower the limit, but never raise it.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from gossamer.training.data.record_keys import RecordKeys
from gossamer.training.privacy.accountant import (
    History,
    NoisySteps,
    combined,
    epsilon_after,
    epsilon_of,
    noise_within,
)
from gossamer.training.privacy.ledger import Charge, Ledger, RunAccount
from gossamer.training.privacy.spent import PrivacySpent
from gossamer.training.spec.privacy import DELTA_MAX
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.step_plan import StepPlan

USED_UP = 0.95
"""From this share of the limit on, further steps would need so much noise that they only waste time."""
REPORTS = 25
"""The accountant is slow, so ε is computed this often in a run, each time for the steps up to the next report."""


def delta_for(records: int) -> float:
    """Return a power of ten that is at most a tenth of one over the number of ``records``."""
    return min(DELTA_MAX, float(f"1e-{len(str(max(1, records - 1))) + 1}"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """How a member may take its remaining steps in a run."""

    epsilon_max: float
    delta: float
    rate: float
    history: History
    """All earlier steps on its records, including those of this run."""
    noise: float
    steps: int
    """0 if the budget is exhausted."""

    @classmethod
    def of(
        cls,
        spec: RunSpec,
        run: bytes,
        records: int,
        accounts: Mapping[bytes, RunAccount],
        own_limit: float | None,
    ) -> Terms:
        """``records`` is the public count, and ``accounts`` are those that concern the records.

        Without an ``own_limit``, the highest that the member has accepted for these records applies.
        """
        assert spec.privacy
        accepted = max((each.spent.epsilon_max for each in accounts.values()), default=math.inf)
        limit = min(spec.privacy.epsilon, own_limit or accepted)
        delta = delta_for(records)
        rate = min(1.0, StepPlan.of(spec.train).sequences / records)
        history = combined(
            NoisySteps(each.noise, each.rate, each.steps)
            for account in accounts.values()
            for each in account.charges
        )
        own = accounts.get(run)
        steps = max(
            0, spec.train.steps - sum(each.steps for each in own.charges) if own else spec.train.steps
        )
        noise = None
        if (
            own and own.spent.epsilon_max == limit
        ):  # A restart keeps its noise, so that the history stays short.
            same = NoisySteps(own.charges[-1].noise, rate, steps)
            noise = same.noise if epsilon_after(history, same, delta) <= limit else None
        if steps and not noise and epsilon_of(history, delta) < USED_UP * limit:
            noise = noise_within(limit, delta, rate=rate, steps=steps, history=history)
        return cls(
            epsilon_max=limit,
            delta=delta,
            rate=rate,
            history=history,
            noise=noise or math.inf,
            steps=steps if noise else 0,
        )

    def epsilon_covering(self, steps: int) -> float:
        """Return an upper bound on ε after this many of the remaining steps."""
        interval = math.ceil(self.steps / REPORTS) or 1
        covered = min(self.steps, steps + -steps % interval)
        epsilon = epsilon_after(self.history, NoisySteps(self.noise, self.rate, covered), self.delta)
        return min(epsilon, self.epsilon_max) if self.steps else epsilon


class Budget:
    """Charges a run's steps to the ledger. Raises LedgerError."""

    def __init__(
        self,
        ledger: Ledger,
        spec: RunSpec,
        run: bytes,
        *,
        keys: RecordKeys,
        records: int,
        own_limit: float | None,
    ) -> None:
        self.terms = Terms.of(spec, run, records, dict(ledger.accounts_with(keys.searched)), own_limit)
        self._ledger = ledger
        self._run = run
        self._records = ledger.register(keys.stored)
        self._earlier = account.charges if (account := ledger.account(run)) else ()
        self._reported = min(account.spent.epsilon, self.terms.epsilon_max) if account else 0.0
        """The last process may have reported ε for steps that it did not take. The figure must not fall."""
        self._taken = 0
        self._store()

    def charge(self) -> None:
        """Record one more step durably. The caller must do this before it uses the step's gradient."""
        if self.spent.is_exhausted:
            raise RuntimeError("the privacy budget is exhausted")
        self._taken += 1
        self._store()

    def _store(self) -> None:
        charges = self._charges()
        spent = PrivacySpent(
            epsilon=max(self._reported, self.terms.epsilon_covering(self._taken)),
            epsilon_max=self.terms.epsilon_max,
            delta=self.terms.delta,
            steps=sum(each.steps for each in charges),
            is_exhausted=self._taken >= self.terms.steps,
        )
        self._ledger.store(self._run, RunAccount(charges=charges, spent=spent))
        self.spent = spent

    def _charges(self) -> tuple[Charge, ...]:
        if not self.terms.steps:
            return self._earlier
        new = Charge(records=self._records, noise=self.terms.noise, rate=self.terms.rate, steps=0)
        same = sum(each.steps for each in self._earlier if replace(each, steps=0) == new)
        others = (each for each in self._earlier if each.steps and replace(each, steps=0) != new)
        return *others, replace(new, steps=same + self._taken)
