"""Split labelled data among simulated machines, either IID or with label skew.

All machines share one held-out set, so their losses are comparable. ``alpha`` is the concentration of the
symmetric Dirichlet distribution from which each machine draws its class mix. 100 is nearly uniform, and 0.1
leaves a machine with about three classes out of ten.
"""

import functools
import random
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from gossamer.common.errors import GossamerError
from gossamer.training.data.batches.corpus import DataError
from gossamer.training.data.batches.labelled import Examples, LabelledData


@functools.cache
def digits() -> LabelledData:
    """Load scikit-learn's 1,797 handwritten digits (64 features, ten classes). Raises GossamerError.

    Features are standardized with the mean and deviation of all pixels, so that always-blank pixels stay constant.
    """
    try:
        from sklearn.datasets import load_digits
    except ImportError as error:
        raise GossamerError(
            "the digits dataset is not installed",
            why="it comes with scikit-learn, which only experiments need",
            fix="pip install 'scikit-learn>=1.7'",
        ) from error
    dataset = load_digits()
    x = (dataset.data - dataset.data.mean()) / dataset.data.std()
    return LabelledData.of(Examples(x.astype(np.float32), dataset.target.astype(np.int64)))


def split_disjoint(
    data: LabelledData, machines: int, *, alpha: float | None, rng: random.Random
) -> list[LabelledData]:
    """Split the training examples into ``machines`` disjoint parts of equal size.

    If ``alpha`` is None, the split is uniformly random. Otherwise each machine in turn draws a class mix and
    samples its examples without replacement, dropping classes that run out (Hsu, Qi, Brown, arXiv 1909.06335,
    with a uniform prior). Batches are sampled with replacement, so one example per machine is enough. Raises
    DataError if there are more machines than examples.
    """
    share = len(data.train) // machines
    if not share:
        raise DataError(
            f"{len(data.train)} examples cannot be split among {machines} machines",
            why="every machine learns from examples of its own",
            fix="run fewer machines, or let them draw from all of the data: learner.resampled = true",
        )
    generator = _numpy_generator(rng)
    order = generator.permutation(len(data.train))
    if alpha is None:
        return [replace(data, train=data.train.take(rows)) for rows in np.array_split(order, machines)]
    classes, class_of = np.unique(data.train.y[order], return_inverse=True)
    left = [list(order[class_of == index]) for index in range(len(classes))]
    parts = []
    for _ in range(machines):
        mix = generator.dirichlet(np.full(len(classes), alpha))
        counts = _drawn_without_replacement(generator, mix, [len(rows) for rows in left], share)
        rows = [left[index].pop() for index, count in enumerate(counts) for _ in range(count)]
        parts.append(replace(data, train=data.train.take(np.array(rows, np.intp))))
    return parts


def with_class_weights(
    data: LabelledData, machines: int, *, alpha: float, rng: random.Random
) -> list[LabelledData]:
    """Give every machine all of ``data``, but its own class weights for sampling, as in arXiv 2507.06542."""
    generator = _numpy_generator(rng)
    classes = np.unique(data.train.y)
    parts = []
    for _ in range(machines):
        preference = np.zeros(int(classes[-1]) + 1)
        preference[classes] = generator.dirichlet(np.full(len(classes), alpha))
        parts.append(replace(data, preference=tuple(preference.tolist())))
    return parts


def _drawn_without_replacement(
    generator: np.random.Generator, mix: NDArray[np.float64], left: list[int], count: int
) -> list[int]:
    """Return the per-class counts of ``count`` draws weighted by ``mix``, taking at most ``left`` of each class."""
    taken = np.zeros(len(left), np.int64)
    while missing := count - int(taken.sum()):
        available = np.array(left) - taken
        weights = np.where(available > 0, mix, 0.0)
        if not weights.any():
            weights = available.astype(np.float64)
        taken += np.minimum(generator.multinomial(missing, weights / weights.sum()), available)
    return [int(number) for number in taken]


def _numpy_generator(rng: random.Random) -> np.random.Generator:
    return np.random.default_rng(rng.getrandbits(128))
