"""``gossamer ballot new``, ``count`` and ``words``."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from rich.markup import escape

from gossamer.cli.common import CommandContext, command, parse_path, path_option
from gossamer.cli.inputs.data_options import ColumnsOption
from gossamer.cli.inputs.run_ids import StoredRun, find_run
from gossamer.cli.inputs.weights import DEFAULT_HELP, WEIGHTS_HELP, WeightsChoice, weights_kind
from gossamer.cli.views.model_text import model_text
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import pluralize
from gossamer.common.system import shell
from gossamer.node.result.votes import NOTE_CHARACTERS_MAX
from gossamer.training.data.parsing.columns import NO_COLUMNS, Columns

if TYPE_CHECKING:
    from gossamer.node.runs.past_runs import PastRun

RUN_MODELS = "the base model", "the trained model"

ballot_app = typer.Typer(help="Let speakers compare the answers of two models.", no_args_is_help=True)


@dataclass(frozen=True, kw_only=True)
class Models:
    names: Annotated[
        list[str] | None,
        typer.Option(
            "--model",
            metavar="NAME|DIR",
            help="Give it twice to compare two models on the Hub or in folders, instead of this home's run and its"
            " base. The count is the second one's.",
        ),
    ] = None
    base: Annotated[
        Path | None,
        path_option("--base", "DIR", help="Base model of the adapters in --model, if it has moved."),
    ] = None
    run: StoredRun = None
    which: Annotated[WeightsChoice | None, typer.Option("--which", help=f"{WEIGHTS_HELP} {DEFAULT_HELP}")] = (
        None
    )
    device: Annotated[
        str | None,
        typer.Option("--device", metavar="DEVICE", help="Device to load models on, such as cpu or cuda:1."),
    ] = None

    def check(self) -> None:
        if not self.names:
            if self.base is not None:
                raise typer.BadParameter("--base needs --model, a folder with adapters")
        elif len(self.names) != 2 or not all(map(str.strip, self.names)):
            raise typer.BadParameter("a ballot compares two models: pass --model A --model B")
        elif self.which or self.run:
            raise typer.BadParameter(
                "--run and --which select this home's weights: leave them out, or --model"
            )


@command(ballot_app)
def new(
    common: CommandContext,
    *,
    out: Annotated[Path, path_option("--out", "PAGE", help="The HTML file to write.")],
    questions: Annotated[
        Path | None,
        path_option(
            "--questions",
            "FILE",
            help="One question on each line, or records as for --data. Defaults to the run's --question.",
        ),
    ] = None,
    columns: ColumnsOption = None,
    words: Annotated[
        Path | None, path_option("--words", "FILE", help="Your translation of `gossamer ballot words`.")
    ] = None,
    purpose: Annotated[str, typer.Option("--purpose", metavar="TEXT", help="What the vote is for.")] = "",
    contact: Annotated[str, typer.Option("--contact", metavar="TEXT", help="Where to send the votes.")] = "",
    models: Models,
) -> None:
    """Write a page on which speakers choose between the answers of two models.

    Send voters a link to it, because some phones cannot open the file. Only this home knows which answer is
    whose, so count the votes here.
    """
    from gossamer.cli.ballot import answers, ballots, inputs, page
    from gossamer.node.model.chat_request import AnswerAll
    from gossamer.node.runs.past_runs import last_stored_run

    models.check()
    _check_is_new(out, ".html", ".htm")
    shown = page.words_of(inputs.read_text(words) if words else "")
    shown |= {name: text for name, text in (("purpose", purpose), ("contact", contact)) if text}
    if words and (english := page.untranslated(shown)):
        common.warn(
            f"warning  these words are still English: {', '.join(english)}; `gossamer ballot words` has all"
        )
    home, earlier = common.home, ballots.kept_ballots(common.home)
    run = find_run(home, models.run) if models.run else last_stored_run(home)
    asked = _questions(common, questions, columns, run)
    run, names = (None, (models.names[0], models.names[1])) if models.names else (run, RUN_MODELS)
    common.show_log(brief=True)
    with common.activity("preparing the answers"):
        asked = answers.untrained(common, asked, earlier, run, names)
        if models.names:
            both = answers.of_named(common, asked, names, models.base, models.device)
        else:
            request = AnswerAll(asked, models.which and weights_kind(models.which))
            both = answers.of_home(common, request, models.run, models.device)
    if both.first == both.second:
        common.warn(
            "warning  both models give the same answer to every question, so no vote can tell them apart"
        )
    number = 1 + max((each.number for each in earlier), default=0)
    ballot = ballots.Ballot.of(asked, both, names, run.id.hex() if run else "", number)
    ballots.keep(home, ballot)
    _write(out, page.page_of(ballot, shown))
    text = f"ballot   {ballot.id}: {pluralize(len(asked), 'question')}, answered by {' and '.join(names)}, in {out}"
    common.print({"ballot": ballot.id, "path": str(out), "questions": len(asked)}, escape(text))
    common.hint(
        "next     put it on a web host, send the link, and save the replies: gossamer ballot count FILE..."
    )


def _questions(
    common: CommandContext, file: Path | None, columns: Columns | None, run: PastRun | None
) -> list[str]:
    from gossamer.cli.ballot.inputs import read_questions
    from gossamer.training.data.read_report import ReadReport

    if file is None:
        if not (run and run.spec.questions):
            raise typer.BadParameter("there is no run with a --question: pass --questions FILE")
        return list(dict.fromkeys(run.spec.questions))
    questions = read_questions(file, report := ReadReport(), columns or NO_COLUMNS)
    for remark in (f'the first question is "{model_text(questions[0][:200])}"', *report.remarks()):
        common.hint(f"read     {remark}")
    return questions


@command(ballot_app, "words")
def write_words(
    common: CommandContext,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The text file to write.", parser=parse_path)],
) -> None:
    """Write the page's English words to a file, for you to translate."""
    from gossamer.cli.ballot.page import resource

    _check_is_new(file)
    _write(file, resource("words.txt"))
    common.print({"path": str(file)}, escape(f"translate it, and pass it: --words {shell.quote(str(file))}"))


@command(ballot_app)
def count(
    common: CommandContext,
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILES...", help="Saved chats and mail, zip files, or folders.", parser=parse_path
        ),
    ],
    ballot: Annotated[
        str,
        typer.Option(
            "--ballot", metavar="ID", help="Defaults to this home's newest that has votes in FILES."
        ),
    ] = "",
    corrections: Annotated[
        Path | None,
        path_option("--corrections", "FILE", help="Write the corrected answers as conversations (.jsonl)."),
    ] = None,
    note: Annotated[
        str, typer.Option("--note", metavar="TEXT", help="Who voted, for the result and the model card.")
    ] = "",
) -> None:
    """Count a ballot's votes, and state them in the run's result and model card.

    Pass all files each time. Only each voter's latest votes and corrections count, and a count replaces the one before.
    """
    from gossamer.cli.ballot import ballots, counting
    from gossamer.cli.ballot.replies import Replies
    from gossamer.cli.ballot.tally import Tally

    if len(note) > NOTE_CHARACTERS_MAX:
        raise typer.BadParameter(f"--note has over {NOTE_CHARACTERS_MAX} characters: shorten it")
    if corrections:
        _check_is_new(corrections, ".jsonl")
    known, replies = ballots.kept_ballots(common.home), Replies.read(files)
    tally = Tally.of(
        counting.chosen(known, ballot, replies.found), replies.found, {each.id for each in known}
    )
    tally.left_out += replies.unread
    counting.show(common, tally, vote := tally.vote(" ".join(note.split())), replies.without_code)
    if (pairs := tally.corrections()) and corrections:
        corrected = sorted({*tally.ballot.corrected, *(question for question, _ in pairs)})
        ballots.keep(common.home, msgspec.structs.replace(tally.ballot, corrected=corrected))
        chats = ([{"role": "user", "content": q}, {"role": "assistant", "content": a}] for q, a in pairs)
        _write(corrections, msgspec.json.Encoder().encode_lines({"messages": c} for c in chats).decode())
        common.hint(f"written  read {corrections} before you train on it, because anyone could write there")
    elif pairs or corrections:
        common.hint(f"answers  {len(pairs):,} corrected" + "; to save them: --corrections FILE" * bool(pairs))
    counting.record(common, tally.ballot, vote)


def _check_is_new(path: Path, *suffixes: str) -> None:
    """Voters may have the page already, and the other files may have been edited."""
    if os.path.lexists(path):
        raise typer.BadParameter(f"{path} exists already: choose another name, or delete it")
    if not path.parent.is_dir():
        raise typer.BadParameter(f"there is no folder {path.parent}")
    if suffixes and path.suffix.lower() not in suffixes:
        raise typer.BadParameter(f"{path} must end in {suffixes[0]}, or it would not be read as such")


def _write(path: Path, text: str) -> None:
    try:
        path.write_bytes(text.encode(errors="replace"))
    except OSError as error:
        raise GossamerError(
            f"cannot write {path}", why=str(error.strerror), fix="choose another path"
        ) from error
