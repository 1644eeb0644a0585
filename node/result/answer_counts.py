"""Compares how the answers of two models to the same questions turn out. No I/O."""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Self

from gossamer.node.status import Answers

if TYPE_CHECKING:
    from gossamer.training.chat.many_answers import Outcome

ENDED_MIN = 0.9
"""Beyond its noise, a smaller share of the answers that used to end is damage."""
ASKED_MIN = 5
"""Fewer answers cannot show that a model chats."""


class AnswerCounts(Answers, frozen=True, kw_only=True):
    @classmethod
    def counting(cls, before: Sequence[Outcome], after: Sequence[Outcome], **fields: Any) -> Self:
        """Nothing counts unless both models have answered the same number of questions."""
        if len(before) != len(after):
            before = after = ()
        return cls(
            asked=len(after),
            ended_before=before.count("ends"),
            ended_after=after.count("ends"),
            looped_before=before.count("loops"),
            looped_after=after.count("loops"),
            **fields,
        )

    @property
    def are_worse(self) -> bool:
        """Whether clearly fewer end, or the number of loops has risen by more than two standard errors."""
        loops = self.looped_before + self.looped_after
        error = math.sqrt(loops * (1 - loops / max(1, 2 * self.asked)))
        has_fewer_ends = self.ended_after < ENDED_MIN * self.ended_before - math.sqrt(self.asked)
        return has_fewer_ends or self.looped_after - self.looped_before > 2 * error

    @property
    def are_in_other_language(self) -> bool:
        """Whether at most half of them are in the taught language."""
        count = self.in_language_after
        return count is not None and self.asked >= ASKED_MIN and 2 * count <= self.asked

    @property
    def mostly_end(self) -> bool:
        return self.asked >= ASKED_MIN and 2 * self.ended_after > self.asked
