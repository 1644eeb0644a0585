"""Train one machine at multiples of the default whitened rates, on a model to which they were not fitted.

python -m benchmarks.quality.adapters.rates [FACTOR ...]
"""

import argparse

from benchmarks.quality.adapters.workloads import SMOLLM2_360M, final_loss, spec_of
from benchmarks.quality.worth.__main__ import set_up_trials
from gossamer.netsim.run.worth import with_learning_rate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("factors", nargs="*", type=float, default=[0.5, 1.0, 2.0], metavar="FACTOR")
    factors = parser.parse_args().factors
    set_up_trials()
    spec = spec_of(SMOLLM2_360M, seed=1)
    for factor in factors:
        loss = final_loss(SMOLLM2_360M, with_learning_rate(spec, factor * spec.optimizer.learning_rate))
        print(f"{SMOLLM2_360M.title}, {factor:g} times the default rates: {loss:.3f}", flush=True)


if __name__ == "__main__":
    main()
