"""The migration parses a spec file as its release did, and a decoded spec keeps the id of its stored bytes."""

from pathlib import Path

import cbor2
import msgspec
import pytest
from blake3 import blake3

from gossamer.node.migrate.closed_specs import stored_spec
from gossamer.node.migrate.spec_files import SpecFile
from gossamer.training.spec.defaults import for_new_run
from gossamer.training.spec.run_spec import (
    FORMAT,
    RECIPE,
    ClosedRun,
    canonical_bytes,
    parse_run_spec,
    run_id,
    spec_from_bytes,
)

EARLY_IDS = {
    "": "d9f40c68586875dd224e89e7827ee69d",
    'schedule.preset = "every"\nouter = { kind = "nesterov", wire = "e3m0" }': "ac4e3607c7be57190e163998df124c47",
    'exchange.fragments = 1\nouter.kind = "pairs"\noptimizer.kind = "sgd"': "4023dc4ddea9aca65082bc85373032f7",
    'init = "shared"\ndata.source = "text"\none_byte = { pool = 64 }': "d29c49bef323c48719706d6541023f3a",
    'model = { kind = "mlp", inputs = 4, hidden = [4], classes = 2 }\ndata.source = "npz"': (
        "adf647128af5caa0180b20b415de7449"
    ),
    'init = "shared"\nmodel.kind = "huggingface"\ndata.source = "text"\none_byte = {}': (
        "bb41ed109b256ba756e42c59aac61ff0"
    ),
    "recipe = 2": "3753061b8deafbeb50e6c579abe6b50d",
    "recipe = 2\none_byte = {}": "40241b14606d5bd263fb9672fdc7e84b",
    'recipe = 2\nmodel = { kind = "mlp", inputs = 4, hidden = [4], classes = 2 }\ndata.source = "npz"': (
        "b9839426b1b4269e86bf0b34522069b1"
    ),
    'recipe = 2\nmodel.kind = "huggingface"\ndata.source = "text"': "65afd251b966f5ba23d6941a27afb0ca",
    'recipe = 2\nmodel = { kind = "huggingface", lora = {} }\ndata.source = "jsonl"': (
        "4ebc68b28de4adc6b9b356fdb75987a2"
    ),
    'recipe = 2\nmodel = { kind = "huggingface", lora = {} }\ndata.source = "jsonl"\none_byte = {}': (
        "4d32e2cee1633e34c65b7edc1c174afd"
    ),
    "recipe = 3\ntrain.steps = 90000": "11ab56576579cabe6cb090f62dcf56b2",
    "recipe = 3\ntrain.steps = 90000\none_byte = {}": "36cd4e2bf135275a16ff8296decfc0e0",
    'recipe = 3\ntrain.steps = 90000\nmodel = { kind = "mlp", inputs = 4, hidden = [4], classes = 2 }\n'
    'data.source = "npz"': ("1b470356f418ca60a90dcfcd1eb919cd"),
    'recipe = 3\ntrain.steps = 90000\nmodel.kind = "huggingface"\ndata.source = "text"': (
        "c6f4779f504dc12ae047817c0de9c092"
    ),
    'recipe = 3\ntrain.steps = 90000\nmodel = { kind = "huggingface", lora = {} }\ndata.source = "jsonl"': (
        "8f48c711252fbace66a1bc9530b6da5b"
    ),
    'recipe = 3\ntrain.steps = 90000\nmodel = { kind = "huggingface", lora = {} }\n'
    'data.source = "jsonl"\none_byte = {}': ("c561bb2f51f2c590f99d338d1a8dd5ee"),
}
"""The first halves of the ids that versions 0.1.0 to 0.3.0 gave to specs with the name "a"."""
GENERATED_IDS = {
    "scratch": "e2e0333d1aa0e2b9aaca220a64fbd49d2e847c62562d6555a8a509d7ec12ef59",
    "full": "75b7eb97513d6c0e29980071e0148f4279db334020850639289c05e97d70f8ea",
    "lora": "5f1b942cd27cf9e9da7f4a57f6cebadbc5956ae63fbb6018d547f4ec3a8a018d",
    "public": "0df8dfffbb6a70e70cdee08335dc57b1a9fd863b243de23a0f0254536db4bac1",
    "mlp": "c633a126cc4735fc4b034602bce9d758b13e4d2a1d9a3665028a4c54e61bb93a",
    "custom": "85696ee3487e1a19227677501246318a2cbe4e10a9f13f90f9b2e081b71049f6",
}
"""The ids that version 0.1.0 gave to the specs that it generated, which are in ``specs/``."""
RECIPE_4_IDS = {
    "": "7d6b66c5a5541541f48c1ee301bdd50a",
    'model.kind = "huggingface"': "5f81f635e7a07da9e36d54418012fbf2",
    'model.kind = "huggingface"\nmodel.from_scratch = true': "95ea2103f3d0ed4badf15fe452bd62e2",
    'model.kind = "huggingface"\n[model.lora]': "1a5f17fa8f1d59671349b0753c76d090",
    "[one_byte]": "b0cafd5f1955ee8412d1da757f327086",
    'model.kind = "huggingface"\n[model.lora]\n[one_byte]': "af15d9267b28e0e64415a226d3642f4e",
}
"""The first halves of the ids that version 0.4.0 gave to specs that leave all other keys to the recipe."""
RECIPE_5_IDS = {
    "": "07a1081a743bbb4d36c4f960ffd9401c",
    'model.kind = "huggingface"': "d06b3102d52e3576efe52f972e3873ac",
    'model.kind = "huggingface"\nmodel.from_scratch = true': "0fce1c6ad1ef96eef099a24d3c153820",
    'model.kind = "huggingface"\nmodel.from_scratch = true\nouter = { kind = "nesterov", shards = 4 }': (
        "c5fcd067a5d27a89688d315a2cbf8e82"
    ),
    'model.kind = "huggingface"\n[model.lora]': "761b9e4b0c77984107834c51669531be",
    "[one_byte]": "4acfb8a2254cec7b82adf393fac41e20",
    'model.kind = "huggingface"\n[model.lora]\n[one_byte]': "3d184f128f2cf0efb5b162d126a11b0c",
}
"""The same for version 0.5.0."""


FILES = [
    *((f'name = "a"\n{keys}', digits) for keys, digits in EARLY_IDS.items()),
    *((f'name = "run"\nrecipe = 4\n{keys}', digits) for keys, digits in RECIPE_4_IDS.items()),
    *((f'name = "run"\nrecipe = 5\n{keys}', digits) for keys, digits in RECIPE_5_IDS.items()),
    *(
        ((Path(__file__).with_name("specs") / f"{name}.toml").read_text(), digits)
        for name, digits in GENERATED_IDS.items()
    ),
]


def encoded(fields):
    return cbor2.dumps({"format": FORMAT, "spec": fields}, canonical=True)


def as_stored(file):
    """Return the bytes that the file's release has stored. Without a recipe, it had no default for two keys."""
    fields = msgspec.to_builtins(file.as_released())
    if "recipe" not in file.fields:
        del fields["recipe"]
        if "reader" not in file.fields.get("data", {}):
            fields["data"].pop("reader", None)
    return encoded(fields)


@pytest.mark.parametrize(("text", "digits"), FILES, ids=[digits[:8] for _, digits in FILES])
def test_a_file_finds_the_run_that_its_release_began(tmp_path, text, digits):
    (tmp_path / "run.toml").write_text(text)
    file = SpecFile.read(tmp_path / "run.toml")
    spec = stored_spec(data := as_stored(file))
    assert run_id(spec).hex().startswith(digits)
    assert canonical_bytes(spec) == data
    assert file.began(spec)
    assert not file.began(msgspec.structs.replace(spec, seed=spec.seed + 1))
    assert spec.is_closed == (not spec.one_byte)
    assert (for_new_run(spec).recipe, for_new_run(spec).is_closed) == (RECIPE, False)
    if not spec.is_custom:
        assert file.spec().recipe == RECIPE
    if spec.is_closed:
        with pytest.raises(ClosedRun, match="takes no new members"):
            spec_from_bytes(data)


def test_a_removed_key_does_not_change_the_id_of_a_stored_run():
    fields = msgspec.to_builtins(parse_run_spec('name = "run"\ndata.source = "text"'))
    fields["data"]["split_recipe"] = 3
    spec = stored_spec(data := encoded(fields))
    assert (spec.is_closed, run_id(spec)) == (True, blake3(data).digest())
    assert run_id(msgspec.structs.replace(spec, seed=1)) != run_id(spec)
