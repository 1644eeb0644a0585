"""The kernels are used only if they give the known answers, and otherwise the user is told."""

import ctypes
from pathlib import Path

import numpy as np
import pytest
import torch

from gossamer.cli.checks.software import check_kernels
from gossamer.training import kernel_answers, kernel_library, kernels
from gossamer.training.kernel_library import ARGUMENTS, KernelsUnavailable, open_variant, supported_variants
from gossamer.training.outer.averaging import weighted_average


def test_every_variant_gives_the_known_answers() -> None:
    for variant in supported_variants():
        kernel_answers.check(open_variant(variant))
    assert kernels.available()
    (finding,) = check_kernels(None)
    assert finding.level == "ok"
    assert supported_variants()[-1] in finding.found


def test_avx2_is_detected() -> None:
    if torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"):
        pytest.skip("torch does not use AVX2 here")
    assert "avx2" in supported_variants()


@pytest.mark.parametrize("name", ARGUMENTS)
def test_every_kernel_is_checked(name: str) -> None:
    library = open_variant("portable")
    setattr(library, name, lambda *_: 0.0)
    with pytest.raises(KernelsUnavailable, match=rf"wrong results.*\b{name}\b"):
        kernel_answers.check(library)


def test_one_wrong_bit_is_noticed() -> None:
    library = open_variant("portable")
    exact = library.subtract

    def rounded_differently(*arguments: ctypes.Array) -> None:
        exact(*arguments)
        np.frombuffer(arguments[-1], np.uint32)[-1] ^= 1

    library.subtract = rounded_differently
    with pytest.raises(KernelsUnavailable, match=r"\(subtract\)"):
        kernel_answers.check(library)


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ("missing", "not compiled"),
        ("damaged", "cannot be loaded"),
        ("old", "another version"),
        ("wrong", "move"),
    ],
)
def test_unusable_kernels_fall_back_to_torch_with_one_warning(
    fault: str, said: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    if fault == "old":
        monkeypatch.setattr(kernel_library, "INTERFACE_VERSION", 0)
    elif fault == "wrong":
        monkeypatch.setitem(kernel_answers.KNOWN_DIGESTS, "move", "")
    else:
        monkeypatch.setattr(kernel_library, "FOLDER", tmp_path)
    if fault == "damaged":
        for suffix in ("so", "dll"):
            (tmp_path / f"_kernels_portable.{suffix}").write_text("not a library")
    library, problem = kernels._load()
    monkeypatch.setattr(kernels, "_library", library)
    monkeypatch.setattr(kernels, "_problem", problem)
    kernels._warn_once.cache_clear()

    assert not kernels.available()
    assert weighted_average([(torch.ones(3), 1), (torch.zeros(3), 3)]).tolist() == [0.25] * 3
    (warning,) = caplog.messages
    assert said in warning
    (finding,) = check_kernels(None)
    assert (finding.level, finding.found) == ("warn", problem)
