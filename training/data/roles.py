"""The names that data sets give to the roles in a conversation."""

from __future__ import annotations

import difflib
import functools
import re

STANDARD_ROLES = ("system", "user", "assistant")
CALL_ROLES = ("function_call", "tool_call")
"""Roles of messages whose content is an assistant's tool call."""
ROLES = {
    **{role: role for role in (*STANDARD_ROLES, "tool", "developer", "ipython")},
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "model", "bot", "chatbot", "ai", *CALL_ROLES), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response", "tool_response"), "tool"),
}
_TEMPLATE_ROLES = ("tools", "functions", "tool_calls", "python", "prompt")
"""Some chat templates have these roles, although they resemble typos."""
ROLE_CHARACTERS_MAX = 40


@functools.lru_cache(maxsize=256)
def intended_role(written: str) -> str | None:
    """Return the role of which ``written`` seems to be a typo. ``user2`` and ``user_b`` are none."""
    if written in _TEMPLATE_ROLES or re.search(r"(\d|[ _-][a-z])$", written):
        return None
    letters = "".join(filter(str.isalpha, written))
    swapped = [role for role in ROLES if sorted(role) == sorted(letters)]
    longer = [role for role in ROLES if len(role) > 3]  # Names such as Kai resemble the short ones.
    return next(iter(swapped or difflib.get_close_matches(letters, longer, n=1, cutoff=0.8)), None)
