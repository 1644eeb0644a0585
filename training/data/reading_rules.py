"""What differs between the versions of the data reader. A run keeps its version, so that it keeps its tokens."""

from __future__ import annotations

from dataclasses import dataclass, replace

from gossamer.training.data.read_report import LATER_CORRECTIONS, Correction


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadingRules:
    version: int
    """Identifies these rules in the keys of token caches."""
    announced_corrections: tuple[Correction, ...] | None
    """The fixes that change what such a run has been learning, and so deserve a warning. None stands for all."""
    prefers_original_formats: bool = False
    """A record that the first release could read is read in the same way, even if another format uses more of it."""
    finds_records_in_text: bool = True
    """A text run reads a file of records as records, instead of learning its keys and punctuation."""
    keeps_repeated_records: bool = True
    joins_instructions: bool = True
    """A ``systemInstruction`` is used, and so is a ``question`` next to an ``instruction``."""
    skips_markup: bool = True
    skips_garbled_text: bool = True
    """A file that seems to be in an unsupported code page is skipped."""
    skips_all_media: bool = True
    """A conversation with an image or a sound is skipped even if its text has no placeholder for it."""
    recognizes_corpora: bool = True
    """Formats are recognized by content, xz and bzip2 are read, and more names select a split."""
    splits_at_separators: bool = True
    compares_unpunctuated_text: bool = True
    """Overlap is also found in text that has neither periods nor line breaks."""
    repeats_start_tokens: bool = True
    """Every sequence of a long text begins with the tokenizer's start tokens."""
    cleans_corpora: bool = True
    """Copies of validation and test files are not learned, and neither are a corpus's headers, ids and indexes."""

    def announces(self, change: str) -> bool:
        corrections = self.announced_corrections
        return corrections is None or any(correction.value == change for correction in corrections)


CURRENT_RULES = ReadingRules(version=5, announced_corrections=())
FOURTH_RULES = replace(CURRENT_RULES, version=4, cleans_corpora=False)
"""For recipe 5."""
THIRD_RULES = replace(
    FOURTH_RULES,
    version=3,
    recognizes_corpora=False,
    splits_at_separators=False,
    compares_unpunctuated_text=False,
    repeats_start_tokens=False,
)
"""For recipes 2 to 4."""
SECOND_RULES = replace(
    THIRD_RULES,
    version=2,
    announced_corrections=LATER_CORRECTIONS,
    joins_instructions=False,
    skips_markup=False,
    skips_garbled_text=False,
    skips_all_media=False,
)
"""For runs with ``data.reader = 2`` and no recipe."""
FIRST_RULES = replace(
    SECOND_RULES,
    version=1,
    announced_corrections=None,
    prefers_original_formats=True,
    finds_records_in_text=False,
    keeps_repeated_records=False,
)
RULES_BY_VERSION = {
    rules.version: rules for rules in (FIRST_RULES, SECOND_RULES, THIRD_RULES, FOURTH_RULES, CURRENT_RULES)
}
