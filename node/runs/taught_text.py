"""Keeps a sample of the held-out text of a run on plain text, which later runs in this home go on measuring.

The text never leaves the home, so a member that was not in the earlier run measures only general text.
"""

from collections.abc import Callable, Iterable

from gossamer.node.home.folder import Home
from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.spec.pretraining import is_pretraining
from gossamer.training.spec.run_spec import RunSpec, run_id

OWN, EARLIER = "held-out-text", "earlier-text"
"""In a run's folder."""
CHARACTERS_MAX, PASSAGE_CHARACTERS_MAX = 32 << 10, 4 << 10


def keep_taught_text(home: Home, spec: RunSpec, held_out: Callable[[], Iterable[str]]) -> None:
    """Raises DataError."""
    if not is_pretraining(spec) or (path := home.run_folder(run_id(spec)) / OWN).exists():
        return
    passages, left = [], CHARACTERS_MAX
    for text in held_out():
        if passage := text[: min(left, PASSAGE_CHARACTERS_MAX)]:
            passages.append(passage)
            left -= len(passage)
    write_note(path, passages)


def earlier_text(home: Home, spec: RunSpec) -> tuple[str, ...]:
    """Return the passages of ``data.measure_earlier``. The run's own copy outlasts that run. Raises DataError."""
    if not spec.measured_run:
        return ()
    copy = home.run_folder(run_id(spec)) / EARLIER
    if (passages := read_note(copy, tuple[str, ...])) is None:
        passages = read_note(home.run_folder(bytes.fromhex(spec.measured_run)) / OWN, tuple[str, ...])
        if passages and copy.parent.exists():
            write_note(copy, passages)
    return passages or ()
