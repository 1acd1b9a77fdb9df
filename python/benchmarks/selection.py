"""Compares `datamask` with `greedy` by the value of their objective, over three seeds.

Usage: python benchmarks/selection.py

The digits are scikit-learn's. The synthetic records belong to 200 topics, of which 40 have a higher quality.
"""

import numpy as np
from numpy.typing import NDArray
from sklearn.datasets import load_digits

from starling.select import datamask, greedy, objective

SEEDS = 3


def digits(generator: np.random.Generator) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    images = load_digits().data
    return images - images.mean(0), generator.random(len(images))


def topics(generator: np.random.Generator) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    topic = np.arange(10_000) // 50
    embeddings = generator.normal(size=(200, 32))[topic] + 0.3 * generator.normal(size=(len(topic), 32))
    return embeddings, generator.random(len(topic)) + (topic < 40)


if __name__ == "__main__":
    print("data    size  diversity          greedy  datamask  difference")
    for make, size in (digits, 20), (digits, 180), (topics, 20):
        for diversity in "facility_location", "pairwise":
            values = []
            for seed in range(SEEDS):
                data = make(np.random.default_rng(seed))
                found = greedy(*data, size, diversity=diversity), datamask(*data, size, diversity=diversity, seed=seed)
                values.append([objective(*data, subset, diversity=diversity) for subset in found])
            (baseline, searched), gaps = np.mean(values, 0), np.diff(values)
            print(
                f"{make.__name__}  {size:4}  {diversity:17}  {baseline:.4f}  {searched:.4f}    "
                f"{gaps.mean():+.4f} ± {gaps.std(ddof=1):.4f}",
                flush=True,
            )
