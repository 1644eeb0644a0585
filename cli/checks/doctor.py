"""``gossamer doctor``: run the checks and print each problem with its fix.

The command changes nothing, and may only write a report. Any process or connection that it starts ends with it.
"""

import contextlib
import datetime
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from msgspec.structs import replace
from rich.markup import escape

from gossamer.cli.common import CommandContext
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.inputs.invites import read_invite
from gossamer.common.errors import SwarmKeyError
from gossamer.common.formatting import pluralize
from gossamer.node.home.config import ConfigError, NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.runs.run_options import load_run_config

if TYPE_CHECKING:
    from gossamer.cli.checks.finding import CheckContext, Finding
    from gossamer.p2p.identity.swarm_key import SwarmKey

STYLES = {"ok": "green", "warn": "yellow", "fail": "bold red", "skip": "dim"}


def doctor(
    common: CommandContext,
    invite: Annotated[
        str | None,
        typer.Argument(
            metavar="INVITE", help="Also check that the peers in this invite respond. Use - to paste it."
        ),
    ] = None,
    bootstrap: Annotated[
        list[str] | None,
        typer.Option(
            "--bootstrap", metavar="ADDR", help="Also check that this peer responds. Can be repeated."
        ),
    ] = None,
    bundle: Annotated[
        Path | None,
        typer.Option(
            "--bundle",
            metavar="FILE.zip",
            help="Write findings, versions, settings and logs to a zip file for a bug report. Keys are never included.",
        ),
    ] = None,
    gpu: Annotated[
        bool,
        typer.Option(
            "--gpu",
            help="Instead, spend a few minutes on the GPU: compare its results with the CPU's, measure its speed and"
            " memory, and write gossamer-gpu-report.txt.",
        ),
    ] = False,
) -> None:
    """Check the installation, settings, disk, network and GPU for problems.

    Exits with code 7 if a check fails.
    """
    import trio

    from gossamer.cli.checks.bundle import check_bundle_path, write_bundle
    from gossamer.cli.checks.finding import CHECK_S_MAX, run_checks
    from gossamer.cli.checks.registry import CHECKS
    from gossamer.cli.checks.running import status_if_any

    if gpu:
        if invite or bootstrap or bundle:
            raise typer.BadParameter("--gpu cannot be combined with an invite, --bootstrap or --bundle")
        return _report_on_gpu(common)
    if bundle is not None:
        check_bundle_path(bundle)
    context = _check_context(common, invite, bootstrap or [])
    common.err().print(f"running checks (up to {CHECK_S_MAX:g} s)")
    findings = [
        replace(finding, fix=common.target.adapt(finding.fix))
        for finding in trio.run(run_checks, context, CHECKS)
    ]
    result: dict[str, Any] = {"findings": findings, "failed": _count(findings, "fail")}
    lines = [text for finding in findings for text in _lines(finding)]
    lines.append(
        f"{len(findings)} checks: {result['failed']} failed, {_count(findings, 'warn')} with warnings,"
        f" {_count(findings, 'skip')} skipped"
    )
    if bundle is not None:
        contents = write_bundle(bundle, context, findings, trio.run(status_if_any, context))
        result["bundle"] = {"file": str(bundle), "holds": contents}
        lines.append(f"wrote {escape(str(bundle))}; review it before you send it. It contains only:")
        lines += [f"      {escape(name):<16} {about}" for name, about in contents.items()]
    common.print(result, "\n".join(lines))
    if result["failed"]:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _report_on_gpu(common: CommandContext) -> None:
    from gossamer.cli.checks.gpu import REPORT_FILE, check_gpu, write_report
    from gossamer.node.gpu_report.lines import NO_GPU

    device = load_run_config(common.home, common.home.remembered_run(), os.environ).config.device
    findings: list[Finding] = []
    has_report = False
    for section in check_gpu("auto" if device == "cpu" else device, common.hint):
        findings += section
        if not common.json:
            common.out().print("\n".join(text for each in section for text in _lines(each)), soft_wrap=True)
        if has_report := findings[0].found != NO_GPU:
            write_report(
                findings
            )  # Part of the report survives even if the next section crashes the machine.
    failed = _count(findings, "fail")
    summary = (
        f"{pluralize(len(findings), 'check')}: {failed} failed, {_count(findings, 'warn')} with warnings"
    )
    if has_report:
        summary += f"\nwrote {REPORT_FILE}, without paths or names; please send it to us, even if all is well"
    common.print(
        {"findings": findings, "failed": failed, "report": str(REPORT_FILE) if has_report else None}, summary
    )
    if failed:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _check_context(common: CommandContext, invite: str | None, bootstrap: Sequence[str]) -> CheckContext:
    import trio

    from gossamer.cli.checks.finding import CheckContext
    from gossamer.node.daemon.network.chosen_ports import kept_address
    from gossamer.node.home.disk import LocalDisk

    home = common.home
    parsed, invited = (None, None) if invite is None else read_invite(common, invite)
    run = home.remembered_run() if invited is None else invited
    try:
        loaded = load_run_config(home, run, os.environ)
        config, may_change_port = loaded.config, loaded.may_change_port
    except ConfigError:  # The settings check reports this.
        config, may_change_port = NodeConfig(), True
    if may_change_port and os.path.isdir(home.state_folder):
        with contextlib.suppress(OSError):  # The home check reports this.
            config = msgspec.structs.replace(
                config, listen=(trio.run(kept_address, LocalDisk(home.state_folder)),)
            )
    return CheckContext(
        home=home,
        config=config,
        may_change_port=may_change_port,
        environ=os.environ,
        run=run,
        bootstrap=[*(parsed.addresses if parsed is not None else ()), *bootstrap],
        now_unix_s=datetime.datetime.now(datetime.UTC).timestamp(),
        swarm_key=(parsed and parsed.credential) or _stored_swarm_key(home, run),
    )


def _stored_swarm_key(home: Home, run: bytes | None) -> SwarmKey | None:
    from gossamer.p2p.identity.swarm_key import SwarmKey

    try:
        return None if run is None else SwarmKey.load(home.swarm_key_file(run))
    except SwarmKeyError:  # The key check reports this.
        return None


def _count(findings: Sequence[Finding], level: str) -> int:
    return sum(finding.level == level for finding in findings)


def _lines(finding: Finding) -> list[str]:
    style = STYLES[finding.level]
    lines = [f"[{style}]{finding.level:<5}[/] {finding.check:<12} {escape(finding.found)}"]
    if finding.level != "ok":
        details = [("why", finding.why), ("fix", finding.fix)]
        lines += [f"      {'':<7} {label:<4} {escape(text)}" for label, text in details if text]
    return lines
