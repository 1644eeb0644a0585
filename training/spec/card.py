"""The ``[card]`` section of a run spec. Docstrings here are user documentation."""

from typing import Annotated

from msgspec import Meta

from gossamer.training.spec.models import Section

LANGUAGES_MAX = 32
LANGUAGE_PATTERN = "[a-z]{2,3}"
SOURCE_CHARS_MAX, LICENSE_CHARS_MAX = 200, 64

Languages = Annotated[
    tuple[Annotated[str, Meta(pattern=rf"^{LANGUAGE_PATTERN}\Z")], ...], Meta(max_length=LANGUAGES_MAX)
]


class CardSpec(Section, frozen=True, kw_only=True):
    """What every member's model card says about the data. Training does not depend on it."""

    languages: Languages = ()
    """ISO 639 codes, such as `["cy"]`, by which the Hub finds the model."""
    data_source: Annotated[str, Meta(max_length=SOURCE_CHARS_MAX)] = ""
    """Where the data comes from."""
    data_license: Annotated[str, Meta(max_length=LICENSE_CHARS_MAX)] = ""
    """The data's license."""


NO_CARD = CardSpec()
