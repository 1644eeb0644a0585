"""Sections of a run spec that do not go together, as whoever wrote them is told."""

from __future__ import annotations

from pathlib import Path

import pytest

from gossamer.training.spec.run_spec import SpecError, check_startable, load_run_spec, parse_run_spec

ONE_BYTE = 'name = "a"\ninit = "shared"\n{top}\n[one_byte]\nstep_size = 1e-2\n{more}'
MODEL = '[model]\nkind = "huggingface"\nname = "a/b"\ncontext = 16\n'


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('name = "a"\n[one_byte]\nstep_size = 1e-2\n', 'set init = "shared" beside the name'),
        (ONE_BYTE.format(top="", more="[merge]\nwait_s_max = 5\n"), "no use of the section merge"),
        (ONE_BYTE.format(top='outliers = "keep"', more=""), "no use of outliers"),
        (ONE_BYTE.format(top=f'start = "{"ab" * 32}"', more=""), "leave start out"),
        (ONE_BYTE.format(top="", more="[train]\naccumulate = 2\n"), "leave train.accumulate out"),
        (ONE_BYTE.format(top="", more=f"{MODEL}[model.lora]\nrank = 4\n"), "leave model.lora out"),
        (
            ONE_BYTE.format(top="", more="probes = 9\nbatch_records = 8\n"),
            "must not exceed one_byte.batch_records",
        ),
        (ONE_BYTE.format(top="", more="halvings = [9, 5]\n"), "halvings must ascend"),
        (f'name = "a"\ninit = "shared"\n{MODEL}files = "{"ab" * 32}"\n', "gossamer fills them in"),
        (
            f'name = "a"\ninit = "shared"\n{MODEL.replace("name", "revision").replace("a/b", "ab" * 20)}',
            "revision is of the model that name names",
        ),
    ],
)
def test_what_does_not_go_together_is_said_with_what_to_change(tmp_path: Path, text: str, said: str) -> None:
    file = tmp_path / "run.toml"
    file.write_text(text)
    with pytest.raises(SpecError) as refused:
        load_run_spec(file)
    assert said in f"{refused.value.what} {refused.value.fix}"
    assert str(file) in refused.value.what


def test_a_model_that_pairs_could_not_exchange_is_refused_at_the_start() -> None:
    large = 'name = "a"\n[model]\nlayers = 12\nwidth = 1024\nheads = 16\n[outer]\nkind = "pairs"\n'
    with pytest.raises(SpecError, match="is too large for") as refused:
        check_startable(parse_run_spec(large))
    assert 'exchange.wire = "bf16"' in refused.value.fix
    check_startable(parse_run_spec(f'{large}[exchange]\nwire = "bf16"\n'))
