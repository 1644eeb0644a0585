"""The run spec that ``gossamer run --model --share-data`` writes for members whose GPUs train a large model."""

import contextlib
import io
import tempfile
from functools import cache
from pathlib import Path
from unittest import mock

from benchmarks.quality.trials import with_overrides
from benchmarks.quality.worth.workloads import HELD_OUT_BYTES, Workload, base_folder, data_path
from gossamer.cli.common import CommandContext
from gossamer.cli.main import main
from gossamer.node.planning import fine_tune, length
from gossamer.node.planning.data_files import DataSummary
from gossamer.node.planning.step_time import StepTime
from gossamer.training.spec.run_spec import RunSpec, load_run_spec


def gpu_spec(workload: Workload, *, seed: int) -> RunSpec:
    """Return the command's spec with ``seed``, and with all of the held-out data."""
    spec = _written_spec(workload)
    return with_overrides(spec, [f"seed={seed}", f"data.held_out_bytes={HELD_OUT_BYTES}"])


@cache
def _written_spec(workload: Workload) -> RunSpec:
    inputs = ["--model", str(base_folder(workload)), "--data", str(data_path(workload))]
    context = workload.model.context
    step_tokens = mock.Mock(return_value=workload.batch * context)
    with (
        tempfile.TemporaryDirectory() as home,
        mock.patch.multiple(fine_tune, assumed_tokens=step_tokens, measured_tokens=step_tokens),
        mock.patch.object(length, "_step", return_value=StepTime(1.0, "cuda", is_timed=False)),
        mock.patch.object(DataSummary, "is_plain_text", False),  # The text stands for conversations.
        mock.patch.object(CommandContext, "show_log"),
        contextlib.redirect_stdout(io.StringIO()),
    ):
        file = Path(home, "worth.toml")
        options = ["--lora", "--share-data", "--sized-for", "gpu", "--context", str(context), "--home", home]
        main(["train", "new", str(file), *inputs, *options])
        return load_run_spec(file)
