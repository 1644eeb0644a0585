"""Run specs round-trip through TOML and CBOR, hash to a stable id, and fail with helpful errors."""

from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common import cbor
from gossamer.training.spec.models import GptSpec, MlpSpec
from gossamer.training.spec.run_spec import (
    FORMAT,
    SPEC_BYTES_MAX,
    RunSpec,
    SpecError,
    canonical_bytes,
    load_run_spec,
    parse_run_spec,
    run_id,
    spec_as_toml,
    spec_from_bytes,
)
from gossamer.training.spec.sections import NpzDataSpec, SgdSpec

RUN_ID_OF_DEMO = "97fa8d7a41b1f55aa3cba8527761e348526fee078e0a8a67e721958a71554f49"
EXAMPLES = sorted((Path(__file__).parents[3] / "examples").glob("*.toml"))


def test_minimal_spec_gives_a_small_model() -> None:
    assert 1e6 <= parse_run_spec('name = "mine"').model.parameters <= 2e6


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.name)
def test_examples_round_trip(path: Path) -> None:
    spec = load_run_spec(path)
    assert parse_run_spec(spec_as_toml(spec)) == spec
    assert spec_from_bytes(canonical_bytes(spec)) == spec


@given(
    rate=st.floats(min_value=1e-12, max_value=1.0),
    seed=st.integers(min_value=0, max_value=2**53),
    ends=st.sets(st.floats(min_value=1e-9, max_value=0.999), max_size=5),
)
def test_arbitrary_values_round_trip(rate: float, seed: int, ends: set[float]) -> None:
    toml = f"""
    name = "any"
    seed = {seed}
    [optimizer]
    learning_rate = {rate!r}
    [schedule]
    preset = "custom"
    phases = [{", ".join(f"{{ until = {end!r}, merges = 1 }}" for end in [*sorted(ends), 1.0])}]
    """
    spec = parse_run_spec(toml)
    assert spec.optimizer.learning_rate == rate
    assert spec_from_bytes(canonical_bytes(spec)) == parse_run_spec(spec_as_toml(spec)) == spec


def test_run_id_is_stable_and_depends_on_every_key() -> None:
    spec = RunSpec(name="demo")
    ids = {run_id(spec), run_id(msgspec.structs.replace(spec, seed=1))}
    for field in msgspec.structs.fields(GptSpec):
        if field.name != "vocab":
            value = getattr(spec.model, field.name)
            model = msgspec.structs.replace(spec.model, **{field.name: value * 2})
            ids.add(run_id(msgspec.structs.replace(spec, model=model)))
    assert len(ids) == 6
    assert run_id(spec).hex() == RUN_ID_OF_DEMO


MLP = '[model]\nkind = "mlp"\ninputs = 64\nclasses = 10\n'


@pytest.mark.parametrize(
    ("toml", "what", "hint"),
    [
        ("[model]\nlayrs = 3", "there is no key model.layrs", "did you mean layers?"),
        ("modle = 3", "there is no key modle", "did you mean model?"),
        ("[model]\nlayers = 300", "model.layers = 300", "from 1 to 128"),
        ("[model]\nkind = 'mpl'", "model.kind", "did you mean mlp?"),
        ("[model]\nkind = 3", "model.kind", '"gpt", "mlp"'),
        ("[model]\nkind = 'mlp'\ninputs = 3", "model.classes is missing", "from 2 to 65,536"),
        (MLP + "layers = 3", "there is no key model.layers", "kind, inputs, hidden, classes, activation"),
        (MLP + "hidden = [4, 0]", "model.hidden[1] = 0", "from 1 to 8,192"),
        (MLP + "hidden = 4", "model.hidden", "a list of up to 127"),
        (MLP + f"hidden = {[8192] * 40}", "parameters", "[model]"),
        (MLP, "data.source = npz", "correct"),
        ("[data]\nsource = 'npz'", "data.source = npz", "correct"),
        ("[data]\nsource = 'npz'\nheld_out_bytes = 4096", "no key data.held_out_bytes", "held_out_examples"),
        ("[data]\nsource = 'csv'", "data.source", '"stdlib", "text", "jsonl", "npz"'),
        (MLP + "[data]\nsource = 'npz'\n[exchange]\nfragments = 3", "the layers of the model (2)", "correct"),
        (MLP + "hidden = [8192]\n[data]\nsource = 'npz'\n[train]\nbatch = 8193", "widest layer", "correct"),
        ("[optimizer]\nkind = 'sgd'\nbeta1 = 0.1", "there is no key optimizer.beta1", "momentum"),
        ("[optimizer]\nkind = 'sgd'\nmomentum = 1", "optimizer.momentum", "from 0 below 1"),
        ("[optimizer]\ninertia = 0.5", "there is no key optimizer.inertia", "kind, learning_rate"),
        ("[optimizer]\nlearning_rate = nan", "optimizer.learning_rate", "above 0 to 1"),
        ("[optimizer]\nlearning_rate = inf", "optimizer.learning_rate", "above 0 to 1"),
        ("[schedule]\npreset = 'dense'", "schedule.preset", "did you mean early-dense?"),
        ("[exchange]\nrule = 'men'", "exchange.rule", '"mean", "variance_corrected"'),
        ("[train]\nbatch = 'many'", "train.batch", "from 1 to 65,536"),
        ("[outer]\nkind = 'nesterov'\nrate = 1.5", "outer.momentum = 0.9: set it to 1.35", "[outer]"),
        ("[outer]\nkind = 'nesterov'\nwire = 'e3'", "outer.wire", '"e3m0"'),
        ("[outer]\nkind = 'pairs'\nmomentum = 0.9", "outer.momentum = 0.9: set it to 0.37", "[outer]"),
        ("[outer]\nkind = 'pairs'\n[exchange]\nfragments = 2", "fragments from 2 to 1", "correct"),
        ("[outer]\nkind = 'pairs'\n[exchange]\nrule = 'mean'", "exchange.rule", "correct"),
        ("[outer]\nkind = 'nesterov'\nshards = 4\nstreaming = true", "remove one of them", "correct"),
        ("[outer]\nkind = 'nesterov'\nstreaming = true", "set exchange.fragments from 2 to 6", "correct"),
        ("[outer]\nkind = 'none'\nrate = 0.5", "there is no key outer.rate", "kind"),
        ("[schedule]\npreset = 'custom'\nphases = [{ until = 2.0 }]", "phases[0].until", "above 0 to 1"),
        ("[schedule]\npreset = 'custom'\nphases = [{ until = 0.5 }]", "until = 1.0", "[schedule]"),
        ("[schedule]\npreset = 'custom'", "require each other", "[schedule]"),
        ("[schedule]\nphases = [{ until = 1.0 }]", 'preset = "custom"', "[schedule]"),
        ("[model]\nwidth = 130\nheads = 7", "multiple of heads", "[model]"),
        ("[model]\nwidth = 8192\nlayers = 128", "parameters", "[model]"),
        ("[exchange]\nfragments = 7", "must not exceed the layers of the model (6)", "correct"),
        ("[model]\ncontext = 65536\n[train]\nbatch = 128", "tokens", "correct"),
        ("model = 3", "model = 3", "gpt, mlp"),
        ("= 3", "at line 2, column 1", "correct that place"),
        ('[data]\nsource = "STDLIB."', "data.source", "did you mean stdlib?"),
        ('[train]\nsteps = "7"', "train.steps", "steps = 7"),
    ],
)
def test_error_names_the_key_and_the_allowed_values(toml: str, what: str, hint: str) -> None:
    with pytest.raises(SpecError) as caught:
        parse_run_spec(f'name = "x"\n{toml}', origin="x.toml")
    assert "x.toml" in caught.value.what
    assert what in caught.value.what
    assert hint in f"{caught.value.why} {caught.value.fix}"


def test_omitted_kind_means_the_default_kind() -> None:
    bare, explicit = (
        parse_run_spec(f'name = "x"\n[model]\n{model}layers = 3\n[data]\n{data}\n[optimizer]\n{optimizer}')
        for model, data, optimizer in [
            ("", "", ""),
            ('kind = "gpt"\n', 'source = "stdlib"', 'kind = "muon"'),
        ]
    )
    assert bare == explicit
    assert run_id(bare) == run_id(explicit)


def test_kinds_change_the_run_id_and_round_trip() -> None:
    labelled = MLP + '[data]\nsource = "npz"\n'
    texts = [
        "",
        "[data]\nsource = 'text'",
        "[optimizer]\nkind = 'sgd'",
        labelled,
        labelled + "held_out_examples = 5",
    ]
    specs = [parse_run_spec(f'name = "x"\n{text}') for text in texts]
    assert len({run_id(spec) for spec in specs}) == len(specs)
    for spec in specs:
        assert spec_from_bytes(canonical_bytes(spec)) == parse_run_spec(spec_as_toml(spec)) == spec
    assert isinstance(specs[2].optimizer, SgdSpec)
    assert isinstance(specs[3].model, MlpSpec)
    assert isinstance(specs[4].data, NpzDataSpec)


def test_an_mlp_counts_its_weights_and_biases() -> None:
    model = MlpSpec(inputs=64, hidden=(100,), classes=10)
    assert model.parameters == 64 * 100 + 100 + 100 * 10 + 10
    assert MlpSpec(inputs=64, hidden=(), classes=10).layers == 1


def test_invalid_name_gets_a_suggestion() -> None:
    with pytest.raises(SpecError, match="My Poëms") as caught:
        parse_run_spec('name = "My Poëms!"')
    assert caught.value.fix == "did you mean my-poems?"
    assert "lowercase letters" in caught.value.why


def test_missing_name_and_unreadable_files_raise_spec_error(tmp_path: Path) -> None:
    (tmp_path / "empty.toml").write_bytes(b"\xff\xfe")
    (tmp_path / "old.toml").write_bytes('name = "a"\n# für alle'.encode("cp1252"))
    with pytest.raises(SpecError, match="name is missing"):
        parse_run_spec("seed = 1")
    with pytest.raises(SpecError, match="cannot read"):
        load_run_spec(tmp_path / "none.toml")
    with pytest.raises(SpecError, match="name is missing"):
        load_run_spec(tmp_path / "empty.toml")
    with pytest.raises(SpecError, match="line 2 is not UTF-8"):
        load_run_spec(tmp_path / "old.toml")
    with pytest.raises(SpecError, match="longer"):
        parse_run_spec("#" * (SPEC_BYTES_MAX + 1))
    (tmp_path / "long.toml").write_bytes(bytes(5 * SPEC_BYTES_MAX))
    with pytest.raises(SpecError, match="longer"):
        load_run_spec(tmp_path / "long.toml")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_run_id_ignores_encoding_and_line_endings(tmp_path: Path, encoding: str, line_end: str) -> None:
    example = next(file for file in EXAMPLES if file.name == "demo.toml")
    saved = tmp_path / "run.toml"
    saved.write_bytes(("# für alle\n" + example.read_text()).replace("\n", line_end).encode(encoding))
    assert run_id(load_run_spec(saved)) == run_id(load_run_spec(example))
    full = "name = 'a'\n#" + "a" * (SPEC_BYTES_MAX - 12)
    saved.write_bytes(full.encode(encoding))
    assert load_run_spec(saved).name == "a"


@given(st.binary(max_size=200))
def test_random_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(SpecError):
        spec_from_bytes(data)


@pytest.mark.parametrize(
    ("known", "later"), [(b"outliers", b"outriers"), (b"per-peer", b"per-pier"), (b"adamw", b"adamx")]
)
def test_a_spec_from_a_later_version_says_that_this_one_is_too_old(known: bytes, later: bytes) -> None:
    with pytest.raises(SpecError, match="too old for the run"):
        spec_from_bytes(canonical_bytes(RunSpec(name="demo")).replace(known, later))


def test_only_canonical_bytes_of_the_current_format_are_accepted() -> None:
    data = canonical_bytes(RunSpec(name="demo"))
    for changed in (data + b"\0", data[:-1], data.replace(b"demo", b"DEMO"), b"\0" * (SPEC_BYTES_MAX + 1)):
        with pytest.raises(SpecError):
            spec_from_bytes(changed)

    class Future(msgspec.Struct):
        format: int
        spec: RunSpec

    with pytest.raises(SpecError, match=f"format {FORMAT + 1}"):
        spec_from_bytes(cbor.encode(Future(format=FORMAT + 1, spec=RunSpec(name="demo"))))
