"""``--mix``, and a repeated ``--data`` without it."""

import json
from pathlib import Path

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.node.planning.step_time import StepTime
from gossamer.node.shared_data.origins import origin_of
from gossamer.training.spec.run_spec import SpecError, load_run_spec, parse_run_spec
from tests.training.tiny_models import save_model

NEW = ("train", "new", "run.toml", "--data", "a.csv", "--data", "b.jsonl")


@pytest.fixture(autouse=True)
def _data(home, monkeypatch):
    monkeypatch.setattr(
        "gossamer.node.planning.length.step_time", lambda *_: StepTime(0.5, "cpu", is_timed=True)
    )
    Path("a.csv").write_text("Satz\n" + "".join(f"file {n}\n" for n in range(100, 500)))
    Path("b.jsonl").write_text(
        "".join(f'{{"text": "file {n}"}}\n' for n in range(100, 500) if n // 10 % 2 == n % 2)
    )


def test_the_plan_pins_each_source_and_gives_its_epochs(gossamer, home):
    save_model(Path("model"), "llama")
    done = gossamer(
        *NEW, "--mix=4,1", "--share-data", "--model=model", "--columns=text=Satz", "--epochs=2", "--json"
    )
    assert done.code == ExitCode.OK, done.err
    assert [tuple(each.values()) for each in json.loads(done.out)["mix"]] == [
        ("source 1", 0.8, pytest.approx(2, rel=0.15)),
        ("source 2", 0.2, pytest.approx(1, rel=0.15)),
    ]
    spec, text = load_run_spec(Path("run.toml")), Path("run.toml").read_text()
    assert not any(name in text for name in ("a.csv", "b.jsonl", "Satz"))
    assert origin_of(home, spec.mixed_sources[0]) == Path("b.jsonl").absolute()
    assert not with_shared_data(spec, None).mixed_sources
    for old, new, problem in [
        ("share = 0.2", "share = 0.9999", "first source"),
        ('"source 2"', '"source 1"', "label"),
        (spec.mixed_sources[0].listing, spec.shared_data.listing, "same files"),
    ]:
        with pytest.raises(SpecError) as caught:
            parse_run_spec(text.replace(old, new))
        assert problem in caught.value.what + caught.value.why


@pytest.mark.parametrize("mix", ["80", "1,2,3", "0,1", "2,-1", "a,b", "1,inf", "1,nan", ""])
def test_unusable_weights_are_refused(gossamer, mix):
    done = gossamer(*NEW, f"--mix={mix}", "--share-data", "--model=model")
    assert (done.code, "--mix" in done.err) == (ExitCode.USAGE, True)


def test_a_mixture_is_never_shared_unasked(gossamer):
    assert "--share-data" in gossamer(*NEW, "--mix=1,1", "--model=model").err


def test_without_mix_a_second_data_is_refused(gossamer):
    done = gossamer(*NEW)
    assert (done.code, "--mix" in done.err) == (ExitCode.USAGE, True)
