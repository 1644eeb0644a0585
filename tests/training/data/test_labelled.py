"""Labelled data are loaded deterministically, split without overlap, and rejected with helpful errors."""

import io
import random
import zipfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

import gossamer.training.data.batches.npz_files
from gossamer.training.data.batches.corpus import DataError
from gossamer.training.data.batches.labelled import Examples, LabelledBatches, LabelledData

RNG = np.random.default_rng(0)
X = RNG.standard_normal((300, 5)).astype(np.float32)
Y = RNG.integers(0, 3, 300)
Arrays = dict[str, np.ndarray]


def saved(folder: Path, **arrays: np.ndarray) -> Path:
    path = folder / "data.npz"
    np.savez(path, **arrays)
    return path


def load(path: Path | None) -> LabelledData:
    return LabelledData.load(path, inputs=5, classes=3)


def rows(examples: Examples) -> set[bytes]:
    return {x.tobytes() + y.tobytes() for x, y in zip(examples.x, examples.y, strict=True)}


def test_data_does_not_depend_on_order_repetition_or_the_integer_type_of_labels(tmp_path: Path) -> None:
    order = RNG.permutation(len(Y))
    data = load(saved(tmp_path, x=X, y=Y))
    again = load(
        saved(
            tmp_path,
            x=np.concatenate([X[order], X[:9]]),
            y=np.concatenate([Y[order], Y[:9]]).astype(np.uint8),
        )
    )
    assert again.train.x.tobytes() == data.train.x.tobytes()
    assert again.train.y.tobytes() == data.train.y.tobytes()
    assert again.held_out_digest == data.held_out_digest
    assert len(data.train) + len(data.held_out) == 300
    assert 10 < len(data.held_out) < 60


def test_examples_keep_their_labels_and_are_in_exactly_one_split(tmp_path: Path) -> None:
    data = load(saved(tmp_path, x=X, y=Y))
    assert rows(data.train) | rows(data.held_out) == rows(Examples(X, Y))
    assert not rows(data.train) & rows(data.held_out)


def test_features_can_have_any_numeric_dtype(tmp_path: Path) -> None:
    expected = load(saved(tmp_path, x=X, y=Y)).train.x
    for x in (X.astype(np.float64), X.astype(">f4"), np.asfortranarray(X), X.reshape(300, 5, 1)):
        assert np.array_equal(load(saved(tmp_path, x=x, y=Y)).train.x, expected)
    assert set(np.unique(load(saved(tmp_path, x=X > 0, y=Y)).train.x)) == {0, 1}
    assert set(np.unique(load(saved(tmp_path, x=(X > 0).astype(np.int64), y=Y)).train.x)) == {0, 1}


@pytest.mark.parametrize("kind", [np.uint8, np.int64, ">u2"])
def test_pixels_are_scaled_with_a_remark(tmp_path: Path, kind: str) -> None:
    pixels = RNG.integers(0, 256, (300, 5))
    data = load(
        saved(tmp_path, x=pixels.astype(kind), y=Y, x_test=pixels[:20].astype(kind) // 4, y_test=Y[:20])
    )
    assert data.train.x.dtype == np.float32
    assert 0.9 < data.train.x.max() <= 1
    assert 0.2 < data.held_out.x.max() <= 0.25
    assert "pixels from 0 to 255 are scaled to 0 to 1" in data.summary


def test_integers_of_unknown_scale_are_rejected(tmp_path: Path) -> None:
    for x, expected in [(np.arange(1500) % 17, "0 to 16"), (np.arange(1500) - 9, "-9 to 1,490")]:
        with pytest.raises(DataError, match=expected) as caught:
            load(saved(tmp_path, x=x.reshape(300, 5), y=Y))
        assert "x=x / " in caught.value.fix


def test_large_features_are_accepted_with_a_hint(tmp_path: Path) -> None:
    assert load(saved(tmp_path, x=X, y=Y)).summary.endswith("held out")
    data = load(saved(tmp_path, x=X.clip(0, 1) * 255, y=Y))
    assert "divide x by 255" in data.summary


def test_image_arrays_are_flattened(tmp_path: Path) -> None:
    images = RNG.integers(0, 256, (300, 1, 5), np.uint8)
    data = load(saved(tmp_path, x_train=images, y_train=Y, x_test=images[:9], y_test=Y[:9]))
    assert len(data.held_out) == 9


@pytest.mark.parametrize(
    "names",
    [
        ("X", "Y"),
        ("X_train", "Y_train"),
        ("data", "target"),  # scikit-learn
        ("images", "labels"),
        ("train_images", "train_labels"),  # MedMNIST
        ("trainX", "trainY"),
        ("train_set_x", "train_set_y"),
        ("features", "y"),
        ("Inputs", "Targets"),
        ("arr_0", "arr_1"),  # numpy.savez(FILE, x, y)
    ],
)
def test_common_array_names_are_accepted(tmp_path: Path, names: tuple[str, str]) -> None:
    data = load(saved(tmp_path, **{names[0]: X, names[1]: Y}))
    assert data.held_out_digest == load(saved(tmp_path, x=X, y=Y)).held_out_digest
    assert f"are {names[0]}" in data.summary


def test_test_set_is_found_and_validation_set_is_reported(tmp_path: Path) -> None:
    arrays = {"train_images": X[9:], "train_labels": Y[9:], "test_images": X[:9], "test_labels": Y[:9]}
    data = load(saved(tmp_path, **arrays, val_images=X, val_labels=Y))
    assert rows(data.held_out) == rows(Examples(X[:9], Y[:9]))
    assert "x_test, y_test are train_images, train_labels, test_images, test_labels" in data.summary
    assert data.summary.endswith("not used: val_images, val_labels")


def test_documented_names_take_precedence(tmp_path: Path) -> None:
    names = np.array(["a", "b", "c"])
    data = load(saved(tmp_path, data=X[:7], x=X, labels=names, y=Y))
    assert data.held_out_digest == load(saved(tmp_path, x=X, y=Y)).held_out_digest


def test_ambiguous_arrays_are_rejected_by_name(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="x may be images or features") as caught:
        load(saved(tmp_path, images=X, features=X + 1, y=Y))
    assert "numpy.savez" in caught.value.fix
    with pytest.raises(DataError, match="y may be labels or target"):
        load(saved(tmp_path, x=X, labels=Y, target=Y[::-1]))
    with pytest.raises(DataError, match="there is no array x in it, only pictures, y"):
        load(saved(tmp_path, pictures=X, y=Y))
    # scikit-learn's digits store the same numbers twice, plus the class names.
    same = {"data": X, "images": X.reshape(300, 5, 1), "target": Y, "target_names": np.array(["a", "b", "c"])}
    assert len(load(saved(tmp_path, **same)).held_out) > 9
    assert len(load(saved(tmp_path, x=X, target=Y, label=Y.astype(str))).held_out) > 9


@pytest.mark.parametrize(
    "labels",
    [
        lambda y: y.astype(np.float64),
        lambda y: y[:, None],
        lambda y: y[None, :],
        lambda y: np.eye(3)[y],
        lambda y: np.eye(3, dtype=np.bool_)[y],
        lambda y: y.astype(str),
        lambda y: y.astype("S1"),
        lambda y: y.astype(">i2"),
        lambda y: y + 1,
        lambda y: y + 1.0,
    ],
    ids=["floats", "column", "row", "one-hot", "one-hot bits", "digits", "bytes", "big-endian", "from 1", "from 1.0"],
)  # fmt: skip
def test_label_formats_are_equivalent(tmp_path: Path, labels: Callable[[np.ndarray], np.ndarray]) -> None:
    expected = load(saved(tmp_path, x=X, y=Y, x_test=X[:50], y_test=Y[:50]))
    data = load(saved(tmp_path, x=X, y=labels(Y), x_test=X[:50], y_test=labels(Y[:50])))
    assert data.train.y.tolist() == expected.train.y.tolist()
    assert data.held_out_digest == expected.held_out_digest
    assert ("1 to 3 are renumbered" in data.summary) == (labels(Y).astype(float).max() == 3)


def test_labels_without_class_0_are_kept_with_a_hint(tmp_path: Path) -> None:
    data = load(saved(tmp_path, x=X, y=Y % 2 + 1))
    assert set(data.train.y) == {1, 2}
    assert "no example has class 0" in data.summary


@pytest.mark.parametrize(
    ("change", "fix"),
    [
        ({"x": X[:, :4]}, "inputs = 4 under [model]"),
        ({"y": Y * 2}, "classes = 5 under [model]"),
        ({"y": Y % 2 * 2 - 1}, "y=(y > 0).astype(int)"),
        ({"x": X.T}, "numpy.moveaxis(x, -1, 0)"),
        ({"x": RNG.integers(0, 90, (300, 5), np.uint8)}, "x / 255"),
        ({"y": Y.astype(object)}, "y.astype(int)"),
        ({"x": np.where(X[7, 2] == X, np.nan, X)}, "numpy.isfinite(x)"),
    ],
)
def test_error_says_how_to_repair_the_file(tmp_path: Path, change: Arrays, fix: str) -> None:
    with pytest.raises(DataError) as caught:
        load(saved(tmp_path, **{"x": X, "y": Y} | change))
    assert fix in caught.value.fix


def test_error_suggests_a_nearby_file(tmp_path: Path) -> None:
    file = saved(tmp_path, x=X, y=Y)
    for near in (tmp_path, file.with_suffix("")):
        with pytest.raises(DataError, match="cannot read") as caught:
            load(near)
        assert caught.value.fix == f"did you mean {file}?"


def test_test_set_is_held_out_and_not_trained_on(tmp_path: Path) -> None:
    data = load(saved(tmp_path, x=X, y=Y, x_test=X[:40], y_test=Y[:40]))
    assert rows(data.held_out) == rows(Examples(X[:40], Y[:40]))
    assert rows(data.train) == rows(Examples(X[40:], Y[40:]))


def test_something_is_always_held_out() -> None:
    for seed in range(20):
        x = np.array([[seed], [seed + 0.5]], np.float32)
        data = LabelledData.of(Examples(x, np.array([0, 1])))
        assert (len(data.train), len(data.held_out)) == (1, 1)


def test_held_out_limit_changes_only_the_held_out_examples(tmp_path: Path) -> None:
    data = load(saved(tmp_path, x=X, y=Y))
    capped = data.limit_held_out(5)
    assert capped.held_out.x.tobytes() == data.held_out.x[:5].tobytes()
    assert capped.train is data.train
    assert capped.held_out_digest != data.held_out_digest == data.limit_held_out(10_000).held_out_digest


def test_parts_are_disjoint_and_complete(tmp_path: Path) -> None:
    data = load(saved(tmp_path, x=X, y=Y))
    parts = [data.part((k, 7)) for k in range(1, 8)]
    assert b"".join(part.x.tobytes() for part in parts) == data.train.x.tobytes()
    assert data.part(None) is data.train


def test_batches_are_a_pure_function_of_seed_and_number() -> None:
    examples = Examples(X, Y)
    for preference in (None, (0.5, 0.25, 0.25)):
        batches = LabelledBatches(examples, seed=b"a", batch=4, preference=preference)
        again = LabelledBatches(examples, seed=b"a", batch=4, preference=preference)
        other = LabelledBatches(examples, seed=b"b", batch=4, preference=preference)
        assert np.array_equal(batches.at(7).x, again.at(7).x)
        assert not np.array_equal(batches.at(7).x, batches.at(8).x)
        assert not np.array_equal(batches.at(7).x, other.at(7).x)
        assert rows(batches.at(7)) <= rows(examples)
        assert batches.at(0).x.shape == (4, 5)


def test_batch_sampling_is_stable() -> None:
    x = np.arange(200, dtype=np.float32)[:, None]
    batch = LabelledBatches(Examples(x, np.zeros(200, np.int64)), seed=b"seed", batch=4, preference=None).at(
        0
    )
    assert batch.x[:, 0].tolist() == [26, 105, 96, 159]


def test_preference_weights_the_classes_that_have_examples() -> None:
    y = np.repeat([0, 1, 3], [10, 80, 10])
    examples = Examples(np.arange(100, dtype=np.float32)[:, None], y)
    batch = LabelledBatches(examples, seed=b"s", batch=4000, preference=(0.25, 0.0, 0.5, 0.25)).at(1)
    shares = np.bincount(batch.y, minlength=4) / 4000
    assert shares == pytest.approx([0.5, 0, 0, 0.5], abs=0.05)
    assert np.array_equal(y[batch.x[:, 0].astype(int)], batch.y)
    assert len(set(batch.x[:, 0].tolist())) == 20
    with pytest.raises(DataError, match="no examples"):
        LabelledBatches(examples, seed=b"s", batch=1, preference=(0.0, 0.0, 1.0))
    with pytest.raises(DataError, match="no examples"):
        LabelledBatches(examples.take(slice(0)), seed=b"s", batch=1, preference=None)


@pytest.mark.parametrize(
    ("change", "what"),
    [
        (lambda arrays: arrays.pop("x"), "no array x"),
        (lambda arrays: arrays.pop("y"), "no array y"),
        (lambda arrays: arrays.update(x_test=X), "no array y_test"),
        (lambda arrays: arrays.update(y_test=Y), "no array x_test"),
        (
            lambda arrays: arrays.update(x=X.astype(np.complex64)),
            "complex64 (300, 5), but the model takes numbers (n, 5)",
        ),
        (lambda arrays: arrays.update(x=X.astype(np.float64) * 1e300), "not finite"),
        (lambda arrays: arrays.update(x=X[:, :4]), "(300, 4)"),
        (lambda arrays: arrays.update(x=X[0]), "(5,)"),
        (lambda arrays: arrays.update(y=Y[:-1]), "(299,)"),
        (lambda arrays: arrays.update(y=Y + 0.5), "in row 0"),
        (lambda arrays: arrays.update(y=np.where(np.arange(300) == 7, np.nan, Y)), "nan in row 7"),
        (lambda arrays: arrays.update(y=Y + 1j), "complex128 (300,), expected integers"),
        (lambda arrays: arrays.update(y=np.stack([Y, Y], 1)), "(300, 2), expected integers"),
        (lambda arrays: arrays.update(y=np.eye(3)[Y] / 2), "3 numbers for each example"),
        (lambda arrays: arrays.update(y=np.array(["cat", "dog"])[Y % 2]), "expected integers"),
        (lambda arrays: arrays.update(x=X.astype(str)), "x is text"),
        (lambda arrays: arrays.update(x=X.T), "as many examples as labels"),
        (lambda arrays: arrays.update(y=Y + 2), "outside 0 to 2"),
        (lambda arrays: arrays.update(y=Y - 1), "outside 0 to 2"),
        (lambda arrays: arrays.update(y=np.full(300, 2**64 - 1, np.uint64)), "outside 0 to 2"),
        (lambda arrays: arrays.update(x=np.where(X[7, 2] == X, np.float32(np.nan), X)), "not finite"),
        (lambda arrays: arrays.update(x=np.where(X[7, 2] == X, np.float32(np.inf), X)), "not finite"),
        (lambda arrays: arrays.update(x=X[:1], y=Y[:1]), "distinct examples: 0 to learn from, 1"),
        (lambda arrays: arrays.update(x=X[:0], y=Y[:0]), "distinct examples: 0 to learn from, 0"),
        (lambda arrays: arrays.update(x=np.array([{}], object)), "pickle"),
    ],
)
def test_invalid_arrays_are_named_in_the_error(
    tmp_path: Path, change: Callable[[Arrays], object], what: str
) -> None:
    arrays: Arrays = {"x": X, "y": Y}
    change(arrays)
    with pytest.raises(DataError) as caught:
        load(saved(tmp_path, **arrays))
    assert what in caught.value.what
    assert caught.value.fix


def test_missing_and_non_npz_files_raise_helpful_errors(tmp_path: Path) -> None:
    (tmp_path / "text").write_text("no archive")
    np.save(tmp_path / "one.npy", X)
    with zipfile.ZipFile(tmp_path / "zip", "w") as archive:
        archive.writestr("x.npy", "no array")
    for path, what in [
        (None, "no path"),
        (tmp_path / "missing", "cannot read"),
        (tmp_path, "cannot read"),
        (tmp_path / "text", "cannot use"),
        (tmp_path / "one.npy", "cannot use"),
        (tmp_path / "zip", "cannot use"),
    ]:
        with pytest.raises(DataError, match=what) as caught:
            load(path)
        assert caught.value.fix


def test_oversized_file_is_rejected_before_decompression(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "bomb.npz"
    np.savez_compressed(path, x=np.zeros((100_000, 5), np.float32), y=np.zeros(100_000, np.int64))
    monkeypatch.setattr(gossamer.training.data.batches.npz_files, "DATA_BYTES_MAX", 1 << 20)
    assert path.stat().st_size < 1 << 20
    with pytest.raises(DataError, match=r"2,800,[0-9]{3} bytes"):
        load(path)
    monkeypatch.setattr(gossamer.training.data.batches.npz_files, "DATA_BYTES_MAX", 1 << 30)
    monkeypatch.setattr(gossamer.training.data.batches.npz_files, "EXAMPLES_MAX", 1000)
    with pytest.raises(DataError, match="100,000 examples"):
        load(path)


def test_shape_larger_than_the_file_is_rejected(tmp_path: Path) -> None:
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        header, {"descr": "<f4", "fortran_order": False, "shape": (1 << 40, 5)}
    )
    with zipfile.ZipFile(tmp_path / "lie.npz", "w") as archive:
        archive.writestr("x.npy", header.getvalue() + bytes(100))
    with pytest.raises(DataError, match="cannot use"):
        load(tmp_path / "lie.npz")


def test_damaged_files_are_refused(tmp_path: Path) -> None:
    """After any single-byte corruption, the file either loads as valid data or raises DataError."""
    whole = saved(tmp_path, x=X[:4], y=Y[:4]).read_bytes()
    rng = random.Random(0)
    path = tmp_path / "damaged.npz"
    refused = 0
    for _ in range(400):
        offset = rng.randrange(len(whole))
        path.write_bytes(whole[:offset] + bytes([rng.randrange(256)]) + whole[offset + 1 :])
        try:
            assert np.isfinite(load(path).train.x).all()
        except DataError:
            refused += 1
    assert refused > 100
