"""Withdrawn text stays gone through any sequence of changes, and no other text goes with it."""

import json
import random
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import huggingface_hub
import pytest
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.changes import planning
from gossamer.node.downloads.hub_data import HubName
from gossamer.node.runs.past_runs import past_run
from gossamer.node.shared_data.source import DataSource
from gossamer.node.status import FinishVotes
from gossamer.training.data.documents import DataError
from tests.cli.changes.changing import NEW, changed, files_in
from tests.cli.changes.changing import running as running
from tests.cli.commands.planning.new_models import starts as starts
from tests.cli.commands.planning.taught_runs import started, text_of, write


def passages(book, chats=False):
    """A chat must fit into the tiny model's context."""

    def words(at):
        rng = random.Random(f"{book}{at}")
        return " ".join(
            "".join(rng.choices("aeilnf", k=5)) for _ in range(3 if chats else rng.randint(12, 30))
        )

    return [f"{book}-{at:02} {words(at)}." for at in range(100 if chats else 40)]


def save(name, *books, chats=False):
    found = [each for book in books for each in passages(book, chats)]
    if chats:
        turns = ([("user", each[:6]), ("assistant", each)] for each in found)
        lines = ({"messages": [{"role": role, "content": text} for role, text in each]} for each in turns)
        write(name := f"{name}.jsonl", "".join(json.dumps(each) + "\n" for each in lines))
    else:
        write(name := f"{name}.txt", "".join(f"{each}\n\n" for each in found))
    return name


def books_in(files):
    """Return the books of which ``files`` have any text, and those of which they have all."""
    data = b"".join(each.read_bytes() for each in files).decode(errors="ignore")
    some = set(re.findall(r"(B\d\d)-\d\d ", data))
    is_chat = '"role"' in data
    words = set(re.findall(r"[\w-]+", data.replace("\\n", " ")))  # A held-out passage may end within a line.
    return some, {
        book for book in some if words >= {*" ".join(passages(book, is_chat)).replace(".", "").split()}
    }


def shared_books(home):
    some, whole = books_in(home.run_folder(home.last_run()).glob("data*/*"))
    assert some == whole
    return whole


class Story:
    """Draws changes, and knows which books the run must have. The user deletes no file."""

    def __init__(self, gossamer, home, running, seed, chats):
        self.gossamer, self.home, self.rng, self.chats = gossamer, home, random.Random(seed), chats
        self.names = (f"B{number:02}" for number in range(100))
        self.books, self.withdrawn, self.before = {self.new_book() for _ in range(3)}, set(), []
        _, self.asked = running("--share-data", data="books", old=())

    def new_book(self):
        save(f"books/{(book := next(self.names))}", book, chats=self.chats)
        return book

    def file_of(self, book):
        return save(f"books/{book}", book, chats=self.chats)

    def change(self, books, *options):
        shown, _, spec = changed(self.gossamer, self.home, self.asked, *options)
        rows = dict.fromkeys(re.findall(r"(?m)^data +(adds|drops|withdraws)", shown))
        assert ("adds" in rows, "drops" in rows or "withdraws" in rows) == (
            bool(books - self.books),
            bool(self.books - books),
        ), shown
        assert (
            not (steps := re.search(r"length +([\d,]+) more", shown)) or steps[1] == f"{spec.train.steps:,}"
        )
        if "--undo" not in options:
            self.before.append(self.books)
        self.books = books
        return shown

    def add_folder(self):
        self.new_book()
        files = {each.stem for each in Path("books").iterdir()}
        shown = self.change(self.books | files - self.withdrawn, "--data=books")
        assert ("left out" in shown) == bool(self.withdrawn)

    def add_anthology(self):
        new = [self.new_book(), self.new_book()]
        name = save("anthology", new[0], *sorted(self.withdrawn | self.books)[:2], new[1], chats=self.chats)
        self.change(self.books | {*new}, f"--data={name}")

    def withdraw(self):
        if len(self.books) > 1:
            self.withdrawn.add(book := self.rng.choice(sorted(self.books)))
            self.change(self.books - {book}, f"--remove={self.file_of(book)}")

    def swap(self):
        self.withdrawn.add(book := self.rng.choice(sorted(self.books)))
        new = self.new_book()
        self.change(
            self.books - {book} | {new}, f"--remove={self.file_of(book)}", f"--data={self.file_of(new)}"
        )

    def reweigh(self):
        sources = past_run(self.home, self.home.last_run()).spec.shared_sources
        weights = ",".join(str(self.rng.randint(1, 9)) for _ in sources)
        self.change(self.books, f"--mix={weights}", f"--learning-rate={self.rng.uniform(1e-4, 2e-4)}")

    def undo(self):
        if self.before and self.before[-1] - self.withdrawn:
            before = self.before.pop()
            shown = self.change(before - self.withdrawn, "--undo")
            assert ("does not return" in shown) == bool(before & self.withdrawn), shown

    def go_on(self):
        self.new_book()
        Path("more.toml").unlink(missing_ok=True)
        done = self.gossamer("train", "continue", "more.toml", "--data=books", "--share-data", "--steps=100")
        assert done.code == ExitCode.OK, done.err
        assert ("was withdrawn" in done.err) == bool(self.withdrawn)
        started(self.home, "more.toml", "books", epochs=0.01)
        self.books, self.before = {each.stem for each in Path("books").iterdir()} - self.withdrawn, []


@pytest.mark.sweep(every=7)
@pytest.mark.parametrize("seed", range(12))
def test_no_sequence_brings_withdrawn_text_back_or_loses_other_text(gossamer, home, running, seed):
    story = Story(gossamer, home, running, seed, chats=seed % 2)
    steps = [story.add_folder, story.add_anthology, story.withdraw, story.swap, story.reweigh, story.go_on]
    steps = story.rng.sample([*steps, story.undo, story.undo], 7)
    for step in [story.withdraw, *steps]:
        step()
        assert shared_books(home) == story.books, step.__name__
        assert not books_in(files_in(home))[0] & story.withdrawn, step.__name__


@pytest.fixture
def library(running):
    for book in ("B01", "B02", "B03"):
        save(f"books/{book}", book)
    return running("--share-data", data="books", old=())[1]


def test_text_returns_only_if_a_steward_says_so_and_an_undo_withdraws_it_again(gossamer, home, library):
    changed(gossamer, home, library, "--remove=books/B02.txt")
    for options in (["--data=books"], ["--remove=books/B03.txt", "--data=books"]):
        assert "--readmit" in gossamer("train", "change", *options, "--yes").err
    shown, *_ = changed(gossamer, home, library, "--data=books", "--readmit")
    assert (shared_books(home), "admits" in shown) == ({"B01", "B02", "B03"}, True)
    changed(gossamer, home, library, "--undo")
    assert "--readmit" in gossamer("train", "change", "--data=books", "--yes").err
    assert "B02" not in books_in(files_in(home))[0]


def test_a_corrected_file_replaces_a_scan_but_a_copy_of_it_does_not(gossamer, home, running):
    save("books/B01", "B01")
    write("books/B02.txt", Path(save("fixed/B02", "B02")).read_text().replace("B02-1", "BO2-1"))
    shutil.copytree("books", "backup")
    _, asked = running("--share-data", data="books", old=())
    assert "--readmit" in gossamer("train", "change", "--remove=books/B02.txt", "--data=backup", "--yes").err
    changed(gossamer, home, asked, "--remove=books/B02.txt", "--data=fixed")
    assert shared_books(home) == {"B01", "B02"}
    assert not any(b"BO2-1" in each.read_bytes() for each in files_in(home))


def test_a_withdrawal_reaches_earlier_runs_and_leftovers(gossamer, home, library):
    first, unused = past_run(home, home.last_run()), dict.fromkeys(("path", "store", "providers"))
    changed(gossamer, home, library, "--learning-rate=1e-4")
    save("books/B04", "B04")
    assert gossamer("train", "continue", "more.toml", "--data=books", "--share-data").code == ExitCode.OK
    started(home, "more.toml", "books", epochs=0.01)
    for leftover in (".divided-1", ".shared/tmp1", ".shared/" + "0" * 32):
        shutil.copytree(home.run_folder(first.id) / "data", home.runs_folder / leftover)
    changed(gossamer, home, library, "--remove=books/B02.txt")
    assert books_in(files_in(home)) == ({"B01", "B03", "B04"},) * 2
    own = gossamer("train", "continue", "own.toml", "--data=books")
    assert "has text that was withdrawn" in own.err
    with pytest.raises(DataError, match="withdrawn from a related run"):
        trio.run(DataSource(spec=first.spec, shared=first.spec.shared_data, home=home, **unused).listing)


def test_a_deadline_that_would_cut_a_change_short_refuses_it(gossamer, running):
    running("--share-data")
    write("new.txt", text_of(NEW))
    running.status = running.status | {"finish": FinishVotes(votes=1, votes_needed=1, ends_in_s=60.0)}
    for options, speed, is_refused in ((["--data=new.txt"], 1.0, True), (["--steps=500"], 0.0, True),
                                       (["--steps=50"], 0.0, False), (["--data=new.txt"], 9.0, False)):  # fmt: skip
        running.status |= {"step": 1, "tokens": 1, "tokens_per_s": speed}
        assert (
            "gossamer finish --cancel" in gossamer("train", "change", *options, "--yes").err
        ) == is_refused


def test_gated_data_is_not_added_to_an_open_run_unasked(gossamer, running, monkeypatch):
    _, asked = running("--share-data")
    write("new.txt", text_of(NEW))
    monkeypatch.setattr(planning, "HubName", SimpleNamespace(of=lambda _: HubName.of(Path("acme/book"))))
    gated = SimpleNamespace(gated="manual", private=False)
    monkeypatch.setattr(huggingface_hub.HfApi, "repo_info", lambda *_, **__: gated)
    refused = gossamer("train", "change", "--data=new.txt", "--yes")
    assert (refused.code, asked) == (ExitCode.USAGE, [])
    assert re.search(r"(?s)acme/book.*share_gated", refused.err)
