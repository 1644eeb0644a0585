"""The forms in which a member can hold a base model, and what a section does if one of them fails."""

from collections.abc import Callable, Iterator

import torch

from gossamer.common.errors import GossamerError
from gossamer.common.out_of_memory import is_out_of_memory
from gossamer.node.gpu_report.lines import Line
from gossamer.training.devices.allocator import release_unused_models
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.planner import Preferences
from gossamer.training.models.formats.table import label_of, setting_of, speeds_on

FREE_THE_GPU = "stop the node and other programs that use the GPU, and repeat the command"


def adapter_forms(device: torch.device) -> Iterator[tuple[str, Preferences]]:
    machine = detect_capabilities(device)
    yield "adapters", Preferences()
    for dtype in speeds_on(machine):
        yield f"adapters on {label_of(dtype)}", Preferences(base_precision=setting_of(dtype))
    yield "streamed layers", Preferences(base_streaming="disk" if machine.shares_system_memory else "ram")


def attempted(name: str, device: torch.device, test: Callable[[], Line]) -> Line:
    """Return the result of ``test`` under ``name``, or its failure. The next test finds the memory free again."""
    line = _outcome_of(test)
    release_unused_models(device)
    return Line(f"{name}: {line.found}", line.level, line.why, line.fix)


def _outcome_of(test: Callable[[], Line]) -> Line:
    try:
        return test()
    except FitError as error:
        return Line(error.what, "skip", error.why, FREE_THE_GPU)
    except GossamerError as error:
        return Line(error.what, "fail", error.why, error.fix)
    except Exception as error:  # A missing or faulty kernel can raise anything.
        found = f"{type(error).__name__}: {str(error).strip()}".splitlines()[0]
        return Line(found, "fail", fix=FREE_THE_GPU if is_out_of_memory(error) else "")
