"""Decides whether the built-in trainer tries to compile its model and to record its passes, and reports the outcome."""

import os
import shutil
import sys
from functools import partial
from pathlib import Path

import structlog
import torch

from gossamer.common.system import shell
from gossamer.node.base import execution_plan
from gossamer.node.home.config import NodeConfig
from gossamer.training.devices.compiler import compiler_obstacle
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import Trainer
from gossamer.training.inner.workload import Workload

CACHE_FOLDER, CACHE_VARIABLE = "compiled", "TORCHINDUCTOR_CACHE_DIR"
TRITON_VARIABLE = "TRITON_CACHE_DIR"

log = structlog.get_logger()


def wants_compilation(
    config: NodeConfig, work: Workload, plan: MemoryPlan, device: torch.device, steps: float
) -> bool:
    """Return whether a run of ``steps`` tries to compile its model."""
    if plan.stream_from and config.compile is None:
        return False
    cost = partial(execution_plan.measure_cost, work, plan, device, None)
    return execution_plan.wants_compilation(config, work, lambda: steps * cost()[0].total_s)


def compile_model(trainer: Trainer, config: NodeConfig) -> None:
    """Warn of a failure if the user asked for compilation, or if it costs a GPU much of its speed."""
    is_automatic = config.compile is None
    if (obstacle := compiler_obstacle(trainer.device)) and is_automatic:
        (log.warning if obstacle.fix else log.info)(obstacle.what, why=obstacle.why, fix=obstacle.fix)
        return
    log.info(
        "compiling the model, which takes minutes the first time",
        to_skip="set compile = false in config.toml",
        activity=True,
    )
    reason = trainer.compile(only_if_faster=is_automatic)
    if reason is None:
        log.info("the compiled model passed its self-test")
    elif is_automatic and not (trainer.device.type == "cuda" and trainer.compilation.has_failed):
        log.info("training without torch.compile", reason=reason)
    else:
        fix = "check the installation: gossamer doctor    or set compile = false in config.toml"
        log.warning("training without torch.compile", reason=reason, fix=fix)


def record_passes(trainer: Trainer) -> None:
    log.info("recording and checking CUDA graphs", activity=True)
    if reason := trainer.record(only_if_faster=True):
        log.info("training without CUDA graphs", reason=reason)
    else:
        log.info("the CUDA graphs passed their self-test")


def keep_compiled_code(data_folder: Path) -> None:
    """Keep what Triton and Inductor compile with the home, for all its runs. Call it before any kernel.

    A system service may not write to the user's own folder, and loses its temporary one at every start. Inductor does
    not always quote its paths, and on Windows they would become too long, but there both of its folders last.
    """
    from torch._inductor.runtime.cache_dir_utils import cache_dir, default_cache_dir

    if sys.platform != "linux":
        return
    folder = data_folder / CACHE_FOLDER / torch.__version__
    for outdated in {*folder.parent.glob("*")} - {folder}:
        shutil.rmtree(outdated, ignore_errors=True)
    os.environ.setdefault(TRITON_VARIABLE, str(folder / "triton"))
    if shell.quote(str(folder)) == str(folder) and cache_dir() == default_cache_dir():
        os.environ[CACHE_VARIABLE] = str(folder)
