"""A small sample of general text, on which a run measures what its model forgets.

The passages are in English, and a language model wrote them for this purpose. Members compare their losses on them,
also across releases, so the text must not change.
"""

from importlib import resources


def general_passages() -> list[str]:
    """Independent passages of a few sentences each, of the kinds that are common in web text."""
    file = resources.files("gossamer.training.data") / "general_text.txt"
    return file.read_text(encoding="utf-8").strip().split("\n\n")
