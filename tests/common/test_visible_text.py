"""Every living script and emoji can be written, and nothing that controls a terminal or reorders what follows."""

import pytest

from gossamer.cli.inputs.new_run_options import _checked_line, _checked_questions
from gossamer.common.visible_text import check_visible, visible
from gossamer.gossip.presence.names import trusted_name
from gossamer.node.description.texts import one_line

WRITING = {
    "Persian": "می\u200cخواهیم",
    "Sinhala": "ශ්\u200dරී",
    "Malayalam": "അവന്\u200d",
    "Khmer": "សួស្តី\u200bពិភពលោក",
    "Mongolian": "ᠬᠠᠷ\u180eᠠ",
    "a Mongolian suffix": "ᠮᠣᠩᠭᠣᠯ\u202fᠤᠨ",
    "Tibetan": "བཀྲ་ཤིས",
    "Hebrew": "בן־גוריון",
    "Catalan": "Gal·la",
    "joined emoji": "👩🏽\u200d🔬",
    "flag of Wales": "🏴\U000e0067\U000e0062\U000e0077\U000e006c\U000e0073\U000e007f",
    "a future emoji": "\U0001faff",
}


@pytest.mark.parametrize("text", WRITING.values(), ids=WRITING)
def test_ordinary_writing_is_admitted_everywhere(text):
    assert trusted_name(text) == one_line(text) == _checked_line(32)(text) == text
    assert _checked_questions([text]) == [text]


@pytest.mark.parametrize("char", "\x00\x1b\x9b\u200b\u202e\u2067\u2028\ufeff\ue000")
def test_a_hidden_character_is_named_or_replaced(char):
    with pytest.raises(ValueError, match=f"U\\+{ord(char):04X}"):
        check_visible(f"A{char}da", "a name")
    assert (visible(f"A{char}da", "?"), trusted_name(f"A{char}da")) == ("A?da", "")


def test_a_name_has_something_to_see():
    assert trusted_name("\u200d\u200d") == trusted_name("\u3000") == ""
