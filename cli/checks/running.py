"""Check the running node through its status report."""

from collections.abc import Sequence

from gossamer.cli.checks.finding import CheckContext, Finding
from gossamer.cli.checks.software import DISTRIBUTION, installed_version
from gossamer.cli.unresponsive import explain_unresponsive
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import NoDaemon, ask
from gossamer.node.description.texts import reach_text
from gossamer.node.status import NodeStatus, steps_text

ANSWER_S_MAX = 10.0


async def check_node(context: CheckContext) -> Sequence[Finding]:
    """Report the node's phase, problems and refusals, and check that it runs the installed version."""
    try:
        with explain_unresponsive(context.home):
            status = await ask_status(context)
    except NoDaemon as error:
        if context.home.lock_holder() is not None:
            return [Finding(check="node", level="warn", found=error.what, why=error.why, fix=error.fix)]
        return [
            Finding(
                check="node",
                level="skip",
                found="no node is running in this home",
                why="this check needs a running node",
                fix="start it: gossamer run",
            )
        ]
    return [_judge_status(status)]


def _judge_status(status: NodeStatus) -> Finding:
    refused = ", ".join(f"{reason} {count}" for reason, count in sorted(status.refusals.items())) or "nothing"
    connected = sum(peer.connected for peer in status.peers)
    found = (
        f"{status.phase}, {steps_text(status.progress, status.steps_total)}, {connected} of {len(status.peers)} members"
        f" connected, refused: {refused}"
    )
    if status.reach != "unknown":
        found += f"; {reach_text(status)}"
    if status.mapped:
        found += f"; the router reports that it forwards {', '.join(status.mapped)}"
    elif status.reach == "private":
        found += "; no router forwards a port to it by UPnP"
    if status.problem:
        found = "; ".join([found, *(status.problems or [status.problem])])
        why = "the node may not make progress until this is resolved"
        fix = "gossamer peers    gossamer status --watch"
    elif status.reach == "private" and not status.relays:
        why = "two members that both cannot be dialed cannot connect, so merges miss one of them"
        fix = (
            "forward the port on the router, or keep a reachable machine in the swarm;"
            " there: gossamer join 'INVITE' --bootstrap-only"
        )
    elif status.version != (installed := installed_version(DISTRIBUTION)):
        found += f"; it runs version {status.version}, and {installed} is installed"
        why = "a running process does not pick up fixes that were installed later"
        fix = "gossamer stop --hand-over    then, unless a service restarts it: gossamer run"
    else:
        return Finding(check="node", level="ok", found=found)
    return Finding(check="node", level="warn", found=found, why=why, fix=fix)


async def ask_status(context: CheckContext) -> NodeStatus:
    """Return the node's status. Raises NoDaemon, or another GossamerError on a timeout."""
    return await ask(context.home.control_socket, "status", result_type=NodeStatus, timeout_s=ANSWER_S_MAX)


async def status_if_any(context: CheckContext) -> NodeStatus | None:
    try:
        return await ask_status(context)
    except GossamerError:
        return None
