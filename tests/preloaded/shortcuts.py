"""Shortens the product's waits and measurements in tests of real nodes. Their lengths have tests of their own.

The shortcuts apply to the test's process and to forked ones. A fresh interpreter keeps the product's values, so a test
must pass with those too. Never shorten a timeout that a healthy node could exceed on a slow machine.
"""

import json
import os

VARIABLE = "PRELOADED_SHORTCUTS"
USUAL = {
    "gossip.discovery.reachability.IDLE_POLL_S": 2.0,
    "node.daemon.dashboard.side_by_side.ANSWER_TOKENS_MAX": 16,
    "node.weights.checkpointer.CHECKPOINT_S_MIN": 2.0,
    "node.weights.pacing.adaptive.ALONE_S": 2.0,
    "training.chat.chat_check.ANSWER_TOKENS_MAX": 8,
    "training.chat.examples.ANSWER_TOKENS_MAX": 8,
    "training.devices.speed.BRIEF_S": 0.0,
}
GENERAL_PASSAGES = 3


def shorten(patch, constants):
    """Also replace these ``constants``, by their paths in the package, in the processes that are forked from now on."""
    patch.setenv(VARIABLE, json.dumps(json.loads(os.environ.get(VARIABLE, "{}")) | constants))


def take_shortcuts(patch):
    from gossamer.node.planning.step_time import Effort
    from gossamer.training.data.general_text import general_passages

    replaced = json.loads(os.environ[VARIABLE]) | {
        "node.planning.length.BRIEF": Effort(timed_s=0.0, total_s_max=15.0, micro_batches_max=1),
        "training.tokens.general_tokens.general_passages": lambda: general_passages()[:GENERAL_PASSAGES],
    }
    for path, value in replaced.items():
        patch.setattr(f"gossamer.{path}", value)
