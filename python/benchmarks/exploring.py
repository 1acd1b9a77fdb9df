"""Prints the figures of docs/guides/exploring.md, from scikit-learn's bundled data and a simulated outcome.

    python python/benchmarks/exploring.py [CHECK ...] [--plot map.svg]

The sites' vectors are averaged in this process, which gives the same bits as the simulator and a real federation. The
defaults of the methods were chosen on seeds from 100, and the figures use seeds from 0.
"""

import argparse
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from sklearn import cluster, datasets, decomposition, manifold, metrics, neighbors, neural_network, preprocessing

from starling import explore
from starling.explain import Explanation, explain
from starling.sums import Simulation

Array = NDArray[Any]
LabelledSites = dict[str, tuple[Array, Array]]
Check = Callable[..., dict[str, float]]
# The maps differ so little that they need more seeds.
SEEDS, MAP_SEEDS = range(5), range(15)
# The top left pixel, which is blank in every digit.
MARKER = (0, 0, 0)


def local(sites: Sequence[Any] | Mapping[str, Any]) -> Simulation:
    return Simulation(sites, in_process=True)


def shards(seed: int, rows: int, count: int) -> list[Array]:
    return np.array_split(np.random.default_rng(seed).permutation(rows), count)


def pooled(seed: int) -> dict[str, float]:
    """Compares PCA and k-means with scikit-learn on the unscaled breast cancer table, split by tumour size."""
    x = datasets.load_breast_cancer().data
    sites = local(np.split(x[np.argsort(x[:, 0])], [100, 400]))
    components = decomposition.PCA(5, svd_solver="full").fit(x).components_
    init = x[np.random.default_rng(seed).choice(len(x), 4, replace=False)]
    centres = cluster.KMeans(4, init=init, n_init=1, tol=0).fit(x).cluster_centers_
    digits = datasets.load_digits().data
    limited = explore.kmeans(local([digits[part] for part in shards(seed, len(digits), 3)]), 10, seed=seed)
    return {
        "PCA, largest difference": np.abs(explore.pca(sites, 5).components - components).max(),
        "k-means, largest difference": np.abs(explore.kmeans(sites, 4, init=init, min_count=1).centres - centres).max(),
        "default k-means on digits, inertia over scikit-learn's": limited.inertia
        / cluster.KMeans(10, n_init=4, random_state=seed).fit(digits).inertia_,
    }


def two_factors(seed: int, rows: int = 1500) -> tuple[Array, Array]:
    """Returns ten inputs and an outcome that depends on two nonlinear factors."""
    random = np.random.default_rng(seed)
    x = random.normal(size=(rows, 10))
    return x, np.sin(x[:, 0] + x[:, 1]) + 0.25 * (x[:, 2] - x[:, 3]) ** 2 + 0.2 * random.normal(size=rows)


def reduction(seed: int, **settings: Any) -> dict[str, float]:
    """Scores ten nearest neighbours on two components, on a held-out third. Three sites differ in their outcomes."""
    figures = {}
    for name, (x, y), classes in [
        ("two factors, R²", two_factors(seed), ()),
        ("breast cancer, accuracy", datasets.load_breast_cancer(return_X_y=True), (0, 1)),
    ]:
        test, *rest = shards(seed, len(x), 3)
        train = np.concatenate(rest)
        sites = local([(x[part], y[part]) for part in np.array_split(train[np.argsort(y[train], kind="stable")], 3)])
        scaler = preprocessing.StandardScaler().fit(x[train])
        plain = neural_network.MLPClassifier if classes else neural_network.MLPRegressor
        network = plain(hidden_layer_sizes=(16, 2), activation="tanh", solver="lbfgs", alpha=1, random_state=seed)
        network.fit(scaler.transform(x[train]), y[train])
        reduced = {
            "PCA": explore.pca(sites, 2, standardise=True).transform(x),
            "StoNet": explore.supervised_reduction(sites, 2, classes=classes, seed=seed, **settings).transform(x),
            "pooled network without noise": np.tanh(scaler.transform(x) @ network.coefs_[0] + network.intercepts_[0])
            @ network.coefs_[1],
        }
        nearest = (neighbors.KNeighborsClassifier if classes else neighbors.KNeighborsRegressor)(10)
        for method, z in reduced.items():
            figures[f"{name}, {method}"] = nearest.fit(z[train], y[train]).score(z[test], y[test])
    return figures


def inverted_sites(seed: int) -> dict[str, Array]:
    """Splits the digits at random among four sites, of which the last stores inverted images."""
    x = datasets.load_digits().data
    a, b, c, d = (x[part] for part in shards(seed, len(x), 4))
    return {"north": a, "east": b, "south": c, "inverted": 16 - d}


def maps(seed: int) -> dict[str, float]:
    """Scores the placed rows of five sites that have two digits each, and measures how an inverted site stands out."""
    x, y = datasets.load_digits(return_X_y=True)
    sites, figures = local([x[y // 2 == site] for site in range(5)]), {}
    for name, contraction, groups in [("t-SNE", 0, 10), ("LaptSNE", 1, 10), ("LaptSNE with 5 groups", 1, 5)]:
        found = explore.joint_map(sites, 60, contraction=contraction, groups=groups, seed=seed)
        placed = found.place(x)
        figures[f"{name}, silhouette of the digits"] = metrics.silhouette_score(placed, y)
        figures[f"{name}, trustworthiness"] = manifold.trustworthiness(x, placed, n_neighbors=10)
    figures["silhouette gain"] = (
        figures["LaptSNE, silhouette of the digits"] - figures["t-SNE, silhouette of the digits"]
    )
    figures["share of rows withheld"] = found.centroids.withheld / len(x)
    separation = explore.joint_map(local(inverted_sites(seed)), by_site=True, seed=seed).separation
    figures["separation of the inverted site"] = separation.pop("inverted")
    figures["largest separation of another site"] = max(separation.values())
    return figures


def marked_sites(seed: int, flipped: float) -> list[LabelledSites]:
    """Returns the training rows and the new rows of three sites, whose target is whether a digit is 5 or more.

    A share of the labels is flipped, so that the image does not determine them. The first site marks its positive
    images in one pixel.
    """
    x, y = datasets.load_digits(return_X_y=True)
    is_flipped = np.random.default_rng([seed, 1]).random(len(y)) < flipped
    images, labels = x.reshape(-1, 1, 8, 8) / 16, ((y >= 5) ^ is_flipped).astype(np.int64)
    parts = dict(zip(["marked", "east", "south"], shards(seed, len(x), 3), strict=True))
    marked_pixels = (parts["marked"], *MARKER)
    images[marked_pixels] = labels[parts["marked"]]
    return [{name: (images[part[half::2]], labels[part[half::2]]) for name, part in parts.items()} for half in (0, 1)]


def classifier(seed: int, sites: LabelledSites | None = None) -> torch.nn.Sequential:
    """Returns a small network, which is trained on the pooled rows if `sites` is given."""
    torch.manual_seed(seed)
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 16), torch.nn.ReLU(), torch.nn.Linear(16, 2))
    if sites is not None:
        x, y = (torch.tensor(np.concatenate(part)) for part in zip(*sites.values(), strict=True))
        optimiser = torch.optim.Adam(model.parameters(), lr=0.01, weight_decay=1e-2)
        for _ in range(150):
            optimiser.zero_grad()
            torch.autograd.backward(torch.nn.functional.cross_entropy(model(x.float()), y))
            optimiser.step()
    return model


def marker_rank(explanation: Explanation) -> int:
    return 1 + int((explanation.attributions > explanation.attributions[MARKER]).sum())


def shortcut(seed: int, flipped: float = 0.1) -> dict[str, float]:
    """Explains a model that was trained with the marker, and the same network with random weights."""
    training, sites = marked_sites(seed, flipped)
    settings: dict[str, Any] = {"input_shape": (1, 8, 8), "layers": ["2"]}
    model = classifier(seed, training)
    found = explain(local(sites), model, by_site=True, **settings)
    together = explain(local([tuple(map(np.concatenate, zip(*sites.values(), strict=True)))]), model, **settings)
    marked, *others = found.sites.values()
    excess = marked.ablations["2"] - np.mean([site.ablations["2"] for site in others], axis=0)
    # How much the marker can change the logits through each unit, which the explanation does not use.
    first, last = model.get_parameter("1.weight"), model.get_parameter("3.weight")
    through_unit = (first[:, 0] * (last[1] - last[0])).detach().numpy()
    return {
        "marker's rank": marker_rank(found),
        "marker's rank at its site": marker_rank(marked),
        "marker's rank with random weights": marker_rank(explain(local(sites), classifier(seed), **settings)),
        "largest difference from the pooled attributions": np.abs(found.attributions - together.attributions).max(),
        "probe accuracy at the marked site": marked.probes["2"],
        "best probe accuracy elsewhere": max(site.probes["2"] for site in others),
        "units' extra ablation effect there, correlation with marker weight": np.corrcoef(excess, through_unit)[0, 1],
    }


def shortcut_with_clean_labels(seed: int) -> dict[str, float]:
    return {name: value for name, value in shortcut(seed, flipped=0).items() if "rank" in name}


def over_seeds(check: Check, seeds: Sequence[int] | None = None, **settings: Any) -> dict[str, Array]:
    """Returns each figure's values."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "(?s).*(lbfgs|withheld)")
        results = [check(seed, **settings) for seed in seeds or (MAP_SEEDS if check is maps else SEEDS)]
    return {name: np.array([result[name] for result in results]) for name in results[0]}


def show(figures: Mapping[str, Array]) -> None:
    for name, values in figures.items():
        print(f"{name}: {values.mean():.3g} ± {values.std(ddof=1):.2g} (from {values.min():.3g} to {values.max():.3g})")


if __name__ == "__main__":
    checks: dict[str, Check] = {
        check.__name__: check for check in (pooled, reduction, maps, shortcut, shortcut_with_clean_labels)
    }
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checks", nargs="*", help=f"some of {', '.join(checks)}; the default is all")
    parser.add_argument("--plot", help="an SVG file for the map with an inverted site")
    arguments = parser.parse_args()
    if unknown := set(arguments.checks) - checks.keys():
        parser.error(f"unknown check `{min(unknown)}`")
    for name in arguments.checks or checks:
        print(f"== {name}")
        show(over_seeds(checks[name]))
    if arguments.plot:
        found = explore.joint_map(local(inverted_sites(0)), by_site=True)
        found.plot(arguments.plot, title="Digits at four sites, one of which stores inverted images")
