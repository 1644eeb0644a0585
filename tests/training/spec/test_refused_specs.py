"""Incompatible run-spec sections are rejected with an error that says what to change."""

from pathlib import Path

import pytest

from gossamer.training.spec.run_spec import RECIPE, SpecError, check_startable, load_run_spec, parse_run_spec

ONE_BYTE = 'name = "a"\ninit = "shared"\n{top}\n[one_byte]\nstep_size = 1e-2\n{more}'
MODEL = '[model]\nkind = "huggingface"\nname = "a/b"\ncontext = 16\n'


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('name = "a"\ninit = "per-peer"\n[one_byte]\nstep_size = 1e-2\n', 'set init = "shared"'),
        (ONE_BYTE.format(top="", more="[merge]\nwait_s_max = 5\n"), "[merge]"),
        (ONE_BYTE.format(top='outliers = "keep"', more=""), "use outliers"),
        (ONE_BYTE.format(top=f'start = "{"ab" * 32}"', more=""), "remove start"),
        (ONE_BYTE.format(top="", more="[train]\naccumulate = 2\n"), "train.accumulate"),
        (
            ONE_BYTE.format(top=f"recipe = {RECIPE}", more=f"{MODEL}[model.lora]\nrank = 65\n"),
            "rank to 64 or less",
        ),
        (
            ONE_BYTE.format(top=f"recipe = {RECIPE}", more=f"{MODEL}[model.lora]\nfreeze_a = true\n"),
            "model.lora.freeze_a",
        ),
        (ONE_BYTE.format(top=f"recipe = {RECIPE}", more=f"pool = 4\n{MODEL}[model.lora]\n"), "one_byte.pool"),
        (
            ONE_BYTE.format(top="", more="probes = 9\nbatch_records = 8\n"),
            "one_byte.batch_records",
        ),
        (ONE_BYTE.format(top="", more="halvings = [9, 5]\n"), "one_byte.halvings"),
        (f'name = "a"\ninit = "shared"\n{MODEL}files = "{"ab" * 32}"\n', "files_bytes"),
        (
            f'name = "a"\ninit = "shared"\n{MODEL.replace("name", "revision").replace("a/b", "ab" * 20)}',
            "revision requires name",
        ),
    ],
)
def test_incompatible_sections_are_rejected(tmp_path: Path, text: str, expected: str) -> None:
    file = tmp_path / "run.toml"
    file.write_text(text)
    with pytest.raises(SpecError) as refused:
        load_run_spec(file)
    assert expected in f"{refused.value.what} {refused.value.fix}"
    assert str(file) in refused.value.what


def test_model_too_large_for_pairs_is_rejected() -> None:
    large = 'name = "a"\n[model]\nlayers = 12\nwidth = 1024\nheads = 16\n[outer]\nkind = "pairs"\n'
    with pytest.raises(SpecError, match="is too large for") as refused:
        check_startable(parse_run_spec(large))
    assert 'exchange.wire = "bf16"' in refused.value.fix
    check_startable(parse_run_spec(f'{large}[exchange]\nwire = "bf16"\n'))
