"""Check the Hugging Face libraries with a real LoRA step, in a subprocess because a broken library can crash it."""

import tempfile
from collections.abc import Sequence
from functools import partial

import msgspec
import trio
from packaging.requirements import Requirement

from gossamer.cli.checks.accelerator import TEST_S_MAX
from gossamer.cli.checks.finding import CheckContext, Finding
from gossamer.cli.checks.software import installed_version
from gossamer.common.processes import ModuleQuery, NoAnswer
from gossamer.common.system import shell
from gossamer.node.home.config import NodeConfig
from gossamer.training.models.definition.extras import BITSANDBYTES, INSTALL, LIBRARIES, TORCH, is_newer

_finding = partial(Finding, check="fine-tuning")


class _Outcome(msgspec.Struct):
    dtypes: tuple[str, ...] = ()
    error: str = ""
    lacks_memory: bool = False


async def check_fine_tuning(context: CheckContext) -> Sequence[Finding]:
    if missing := [name for name in ("transformers", "peft") if installed_version(name) is None]:
        why = "they are needed only to fine-tune Hugging Face models with the built-in trainer"
        return [
            _finding(
                level="skip", found=f"libraries not installed: {', '.join(missing)}", why=why, fix=INSTALL
            )
        ]
    with trio.move_on_after(TEST_S_MAX):
        return [_interpret(await _take_step(context.config))]
    found = f"a LoRA step did not finish within {TEST_S_MAX:g} s"
    why = "the libraries load slowly on a busy machine, and the first time after their installation"
    return [_finding(level="warn", found=found, why=why, fix="try again: gossamer doctor")]


async def _take_step(config: NodeConfig) -> _Outcome:
    with tempfile.TemporaryDirectory(prefix="gossamer-doctor-", ignore_cleanup_errors=True) as folder:
        settings = msgspec.json.encode({"device": config.device, "base_precision": config.base_precision})
        query = ModuleQuery("gossamer.node.gpu_report.trial_step", _Outcome, (folder,), settings)
        try:
            return await query.ask_async(trio.run_process)
        except NoAnswer as error:
            return _Outcome(error=f"it {error.what}")


def _interpret(outcome: _Outcome) -> Finding:
    if outcome.lacks_memory:
        return _finding(
            level="skip", found="too little memory is free for a LoRA step; a running node may be using it"
        )
    found = f"a tiny model took a LoRA step in {' and in '.join(outcome.dtypes)}"
    if outcome.error:
        found = f"a LoRA step failed: {outcome.error}"
    untested = _untested_versions()
    if (
        untested
        and not outcome.error
        and all(is_newer(each.split()[1], text) for text, each in untested.items())
    ):
        return _finding(level="ok", found=f"{found}; newer than tested: {', '.join(untested.values())}")
    if untested:  # Not a failure, because a user's own loop may need these versions.
        return _finding(
            level="warn",
            found=f"{found}; untested: {', '.join(untested.values())}",
            why="the built-in trainer may fail with these versions; your own training loop is not affected",
            fix=shell.join(["pip", "install", *untested]),
        )
    if outcome.error:
        fix = 'repeat the installation    or try device = "cpu" or another base_precision in config.toml'
        return _finding(level="fail", found=found, why="a node would fail in the same way", fix=fix)
    return _finding(level="ok", found=found)


def _untested_versions() -> dict[str, str]:
    """Return the name and version of each installed library that is outside its tested range, by that range."""
    untested = {}
    for text in (*LIBRARIES, BITSANDBYTES, TORCH):
        tested = Requirement(text)
        version = installed_version(tested.name)
        if version is not None and not tested.specifier.contains(version, prereleases=True):
            untested[text] = f"{tested.name} {version}"
    return untested
