"""Logs adopted merges. An adaptive run may merge several times a second, so most of its merges are debug events."""

from __future__ import annotations

import math

import structlog

from gossamer.node.recipe import Recipe
from gossamer.node.status import MergeReport

ADAPTIVE_EVERY_S = 30.0

log = structlog.get_logger()


class MergeLog:
    def __init__(self, recipe: Recipe) -> None:
        self._every_s = ADAPTIVE_EVERY_S if recipe.adaptive else 0.0
        self._due_s = -math.inf

    def merged(self, report: MergeReport, now_s: float, *, is_final: bool) -> None:
        is_shown = is_final or now_s >= self._due_s
        if is_shown:
            self._due_s = now_s + self._every_s
        (log.info if is_shown else log.debug)(
            "merged",
            height=report.height,
            peers=len(report.contributors),
            record=report.record[:16],
            weights=report.weights_hash[:16],
        )
