"""Progress lines of a running node, and its summary when the run finishes or the node stops early."""

import sys
from collections.abc import Callable, Iterator, Sequence

import structlog

from gossamer.common.formatting import percent, pluralize
from gossamer.common.system import shell, terminal
from gossamer.gossip.presence.names import member_label
from gossamer.node.daemon.monitoring.logs import announce
from gossamer.node.description.rows import epochs_read, result_rows, warning_rows
from gossamer.node.home.config import NodeConfig
from gossamer.node.result.examples import Example
from gossamer.node.status import (
    NodeStatus,
    number_text,
    pause_text,
    phase_text,
    remaining_text,
    steps_text,
)
from gossamer.training.privacy.spent import epsilon_text
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

MEMBERS_LISTED_MAX = 16
EXAMPLE_CHARS_MAX = 600

log = structlog.get_logger()


def progress_text(status: NodeStatus) -> str:
    """Return a one-line status of a running node, for the terminal's status line and ``systemctl status``."""
    if status.arrival is not None:
        return f"fetching the merged weights: {status.arrival.text}"
    if status.phase == "waiting" and status.waiting is not None:
        joining = f", {len(status.newcomers)} on the way" if status.newcomers else ""
        return f"waiting for members: {len(status.waiting.ready)} of {status.waiting.wanted} ready{joining}"
    steps = steps_text(status.progress, status.steps_total)
    match status.phase:
        case phase if status.is_keeper and status.records and phase != "stopping":
            return f"keeping {pluralize(status.records.applied, 'probe')}"
        case phase if status.is_keeper and phase != "stopping":
            return (
                f"keeping merge {status.last_merge.height:,}"
                if status.last_merge
                else "waiting for a merge to keep"
            )
        case phase if status.pause is not None and phase != "stopping":
            return f"{phase_text(status)}, {steps}: {pause_text(status.pause)}"
        case "idle":
            return f"idle, {steps}: holding the weights until a program attaches"
        case "starting" if status.is_custom:
            return "starting: giving the program the swarm's weights"
        case "starting":
            return "starting: loading the checkpoint, or measuring the held-out loss"
        case "training" if status.measuring_so_far:
            return f"{phase_text(status)}, {steps}"
        case "training" if status.privacy:
            spent = f"epsilon {epsilon_text(status.privacy.epsilon)}"
            return f"training, {steps}, {spent}, {remaining_text(status)}".removesuffix(", ")
        case "training" if status.loss is not None:
            return (
                f"training, {steps}, loss {number_text(status.loss)}, {remaining_text(status)}".removesuffix(
                    ", "
                )
            )
        case "merging" | "finished" if status.measuring:
            return phase_text(status)
        case "merging":
            awaited = "the merged weights" if status.progress < status.steps_total else "the final merge"
            return f"merging: {status.problem or f'waiting for {awaited}'}"
        case "stopping":
            return "stopping: saying goodbye and writing a checkpoint"
    return f"{status.phase}, {steps}"


def progress_percent(status: NodeStatus) -> int | None:
    """Return how far the work that ``progress_text`` describes has come, if it has a known end."""
    if status.arrival is not None:
        return percent(status.arrival.received, status.arrival.total)
    if status.phase == "training" and status.steps_total and status.pause is None:
        return percent(status.progress, status.steps_total)
    return None


class RunSummary:
    """Announces how a node's part in a run ended. ``adapt_commands`` adapts suggested commands to its home."""

    def __init__(self, spec: RunSpec, config: NodeConfig, adapt_commands: Callable[[str], str]) -> None:
        self._spec = spec
        self._config = config
        self._adapt_commands = adapt_commands
        self.announced = False

    def already_finished(self, *, data_changed: bool) -> None:
        """Say that the node took no step since it started, and how to train further."""
        command = self._adapt_commands(
            shell.join(["gossamer", "train", "continue", "more.toml", *self._data_flags()])
        )
        fix = "to start over, change `name` in the run spec"
        if not self._spec.probes_weights:
            fix = f"to train further, stop the node and create a new run: {command}    or, {fix}"
        if data_changed:
            log.warning(
                "the data has changed, but it was not trained: this run was already finished",
                why="the model was trained on the earlier data",
                fix=fix,
            )
        else:
            log.info("no step was taken: this run was already finished", next=fix, brief=True)

    def finished(self, status: NodeStatus, examples: Sequence[Example] = (), *, linger: bool) -> None:
        """Announce that the run is complete. The ``examples`` appear only on a terminal, never in a log."""
        members, merge, result = _members(status), status.last_merge, status.result
        before, after = (
            ((result.last_run or result).loss_before, result.loss_after) if result else (None, None)
        )
        done = [f"{pluralize(min(status.earlier_steps + status.step, status.steps_total), 'step')} here"]
        done += [] if merge is None else [pluralize(merge.height, "merge")]
        rows = [("finished", f'the run "{status.run_name}" is complete: {", ".join(done)}')]
        rows += [
            (row.label, self._adapt_commands(row.text))
            for row in (*result_rows(status), *warning_rows(status))
        ]
        epochs, missing = epochs_read(status), status.contributions and status.contributions.finished_without
        rows += _example_rows(examples) if terminal.is_terminal(sys.stderr) else []
        chat = self._chat_command()
        rows += chat.items() if linger or not self._spec.probes_weights else []
        export = self._export_command(status)
        if self._config.train or not isinstance(self._spec.model, HuggingFaceSpec):
            rows.append(("export", export))
        if linger:
            rows.append(("next", "the node stays up so that others can fetch the model; Ctrl-C stops it"))
        announce(
            "run finished",
            rows,
            run=status.run_name,
            loss_before=before,
            loss_after=after,
            **({"verdict": result.verdict, "result": result.verdict_text} if result else {}),
            members=members[:MEMBERS_LISTED_MAX],
            member_count=len(members),
            export=export,
            **chat,
            **({"epochs_read": epochs} if epochs else {}),
            **({"finished_without": missing} if missing else {}),
            **({"stop_reason": status.stop_reason} if status.stop_reason else {}),
        )
        self.announced = True

    def stopped(self, status: NodeStatus, unshared: str = "") -> None:
        """``unshared`` names the work of this node that no other member is known to have."""
        commands = {}
        if self.announced:
            state = "is complete"
        elif status.is_keeper:
            state = f"is at merge {status.last_merge.height:,}" if status.last_merge else "has no merge yet"
            if status.records:
                state = f"has {pluralize(status.records.applied, 'probe')}"
            commands["resume"] = self._adapt_commands("gossamer run")
        elif status.is_custom:
            state = f"is at {steps_text(status.progress, status.steps_total)}"
            commands["resume"] = "start your program again"
        else:
            lost = 0 if self._spec.probes_weights else status.step - status.checkpoint_step
            kept = "every step is saved here" if unshared else "nothing is lost"
            outcome = f"the last {pluralize(lost, 'step')} will be repeated" if lost > 0 else kept
            state = f"is at {steps_text(status.progress, status.steps_total)}; {outcome}"
            commands["resume"] = self._adapt_commands("gossamer run")
        # In one-byte mode without adapters, only a running node can export.
        if (
            status.last_merge if status.is_custom else status.checkpoint_step
        ) and not self._spec.probes_weights:
            commands |= self._chat_command()
            commands["export"] = self._export_command(status)
        rows = [("stopped", f'the run "{status.run_name}" {state}'), *commands.items()]
        rows[1:1] = status.result.rows() if status.result and status.is_custom else []
        if unshared:
            text = f"only this machine has its {unshared}; to pass them on, start it while another member is online"
            rows.insert(1, ("warn", text))
        announce(
            "stopped",
            rows,
            finished=self.announced,
            brief=[
                row for row in rows if not (self.announced and row[0] in commands)
            ],  # They are just above.
            **commands,
            **({"unshared": unshared} if unshared else {}),
        )

    def _chat_command(self) -> dict[str, str]:
        """Return the ``chat`` row of a summary, if that command can use the model."""
        words = ["gossamer", "chat", *(["Once upon a time"] if self._spec.is_from_scratch else [])]
        return (
            {"chat": self._adapt_commands(shell.join(words))}
            if self._spec.may_chat and self._config.train
            else {}
        )

    def _export_command(self, status: NodeStatus) -> str:
        has_merge = status.last_merge is not None or status.records is not None
        return self._adapt_commands(export_command(self._spec, has_merge=has_merge))

    def _data_flags(self) -> list[str]:
        if self._spec.shared_data:
            return []
        flags = [] if self._config.data_path is None else ["--data", str(self._config.data_path)]
        return flags + (["--columns", ",".join(self._config.columns)] if self._config.columns else [])


def export_command(spec: RunSpec, *, has_merge: bool = True) -> str:
    if isinstance(spec.model, HuggingFaceSpec):
        flags = [
            "--out",
            f"{spec.name}-{'pretrained' if spec.is_from_scratch else 'tuned'}",
            *(["--merged"] if spec.lora else []),
        ]
    else:
        flags = ["--out", f"{spec.name}.safetensors"]
    return shell.join(["gossamer", "export", *flags, *([] if has_merge else ["--which", "live"])])


def _example_rows(examples: Sequence[Example]) -> Iterator[tuple[str, str]]:
    for each in examples:
        texts = {
            "text" if each.is_continuation else "question": each.question,
            **({"  data": each.expected} if each.expected else {}),
            "  before": each.before,
            "  after": each.after,
        }
        for label, text in texts.items():
            line = " ".join(text.split()) or "(nothing)"
            yield label, line if len(line) <= EXAMPLE_CHARS_MAX else f"{line[: EXAMPLE_CHARS_MAX - 4]} ..."


def _members(status: NodeStatus) -> list[str]:
    """Return labels for this node and for the other members that are known to have trained."""
    names = {peer.peer: peer.name for peer in status.peers if peer.step}
    for peer in status.last_merge.contributors if status.last_merge else ():
        names.setdefault(peer, "")
    names.pop(status.peer, None)
    others = sorted(member_label(peer, name) for peer, name in names.items())
    own = member_label(status.peer, status.display_name or "this node")
    return others if status.is_keeper and not status.step else [own, *others]
