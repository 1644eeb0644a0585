"""Check the training device with a small computation, in a subprocess because a broken driver can crash it."""

from collections.abc import Sequence

import msgspec
import trio

from gossamer.cli.checks.finding import CheckContext, Finding
from gossamer.common.processes import ModuleQuery, NoAnswer
from gossamer.common.system import shell
from gossamer.node.trainer.card_faults import card_faults, faults_file
from gossamer.training.devices.card_report import PATHS

TEST_S_MAX = 80.0
ERROR_MAX = 1e-3
"""Error limit relative to the largest value, in fp32. Normal rounding gives about 1e-6, and TF32 a few 1e-4."""
_WHY = "incorrectly computed weights would spread to all members"


class _SelfTest(msgspec.Struct):
    device: str
    name: str
    error: float | None
    seconds: float


class _SelfTestError(msgspec.Struct):
    what: str
    why: str
    fix: str


class _SelfTestOutput(msgspec.Struct):
    result: _SelfTest | None = None
    error: _SelfTestError | None = None
    unused: _SelfTestError | None = None
    compiler: _SelfTestError | None = None


async def check_accelerator(context: CheckContext) -> Sequence[Finding]:
    """Compare a matrix product and its gradients on the device with an fp64 reference from the CPU."""
    device = context.config.device
    query = ModuleQuery("gossamer.training.inner.checks.self_test", _SelfTestOutput, (device,))
    try:
        with trio.move_on_after(TEST_S_MAX):
            outcome = await query.ask_async(trio.run_process)
            return [_interpret(outcome), *_compiler_warnings(outcome.compiler, context), *_faults(context)]
    except NoAnswer as error:
        fix = 'install a torch build that matches the driver, or train on the CPU: device = "cpu" in config.toml'
        return [_failed(f"computing on {device} {error.what}", fix)]
    fix = f'{shell.see_system_log()}    or train on the CPU: device = "cpu" in config.toml'
    return [_failed(f"{device} did not respond within {TEST_S_MAX:g} s", fix)]


def _interpret(outcome: _SelfTestOutput) -> Finding:
    if (error := outcome.error) is not None:
        fix = error.fix or 'free its memory, or train on the CPU: device = "cpu" in config.toml'
        return Finding(check="accelerator", level="fail", found=error.what, why=error.why or _WHY, fix=fix)
    tested = outcome.result
    assert tested is not None
    if tested.error is None or tested.error > ERROR_MAX:
        return _failed(
            f"{tested.device} ({tested.name}) gives wrong results: off by {tested.error or float('inf'):.1e}",
            'do not train on it: device = "cpu" in config.toml',
        )
    unused = outcome.unused
    if unused is not None and unused.fix:
        found = f"training is on the CPU: {unused.what}"
        return Finding(check="accelerator", level="warn", found=found, why=unused.why, fix=unused.fix)
    where = "no accelerator is used, training is on the CPU" if tested.device == "cpu" else tested.name
    if unused is not None:
        where += f" ({unused.what}: {unused.why})"
    found = f"{tested.device}: {where}; accurate to {tested.error:.0e} in {tested.seconds:.2f} s"
    return Finding(check="accelerator", level="ok", found=found)


def _compiler_warnings(obstacle: _SelfTestError | None, context: CheckContext) -> list[Finding]:
    if obstacle is None or not obstacle.fix or context.config.compile is False:
        return []
    return [
        Finding(check="accelerator", level="warn", found=obstacle.what, why=obstacle.why, fix=obstacle.fix)
    ]


def _faults(context: CheckContext) -> list[Finding]:
    return [
        Finding(
            check="accelerator",
            level="warn",
            found=f"the card has computed wrong gradients with {PATHS[each.path]}",
            why=each.why,
            fix=f"undo any overclocking and update the driver; then delete {faults_file(context.home)}",
        )
        for each in card_faults(context.home)
    ]


def _failed(found: str, fix: str) -> Finding:
    return Finding(check="accelerator", level="fail", found=found, why=_WHY, fix=fix)
