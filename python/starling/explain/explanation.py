"""The three steps of an explanation: the pooled means, the sums that depend on them, and the probes' scores."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray
from torch import nn

from starling.explain.network import Network, default_layers, fingerprint
from starling.sums import Array, Arrays, Computation, ComputationError, Rows, Sites, Sum, as_sites
from starling.sums.computation import require_count
from starling.sums.tables import Columns

# The ridge penalty of a probe, on standardised units.
RIDGE = 1.0
# A unit whose standard deviation is below this fraction of its mean varies only by float32 rounding.
CONSTANT = 1e-6
MEANS, MEASURE, SCORE = range(3)


@dataclass(frozen=True, eq=False)
class Explanation:
    """The result of `explain`.

    Attributes:
        rows: The number of rows.
        loss: The model's mean cross-entropy or squared error.
        attributions: The mean magnitude of the integrated gradients of each input, in the shape of one row.
        ablations: For each layer, how much the mean margin falls when each unit is held at its pooled mean. In a
            regression, how much the mean squared error rises.
        probes: For each layer, the held-out accuracy of a linear probe for the target, or its mean squared error in a
            regression. It is NaN if `min_count` left no rows to fit or to score the probe.
        withheld: The rows that the probes could not use because of `min_count`.
        columns: The names of the inputs, if they are the columns of a table.
        sites: With `by_site`, the same figures for each site's rows.

    Example:
        >>> explain(sites, module, input_shape=(1, 8, 8)).top_inputs(3)  # doctest: +SKIP
    """

    rows: int
    loss: float
    attributions: Array
    ablations: Mapping[str, Array]
    probes: Mapping[str, float]
    withheld: int
    columns: tuple[str, ...] = ()
    sites: Mapping[str, Explanation] = field(default_factory=dict)

    def top_inputs(self, count: int = 10) -> list[tuple[str | tuple[int, ...], float]]:
        """Ranks the inputs by their attribution.

        Args:
            count: The number of inputs to list.

        Returns:
            The column name or the index of each input, with its attribution, from the largest down.
        """
        values, indices = self.attributions.ravel(), list(np.ndindex(self.attributions.shape))
        order = np.argsort(-values, kind="stable")[:count]
        return [(self.columns[at] if self.columns else indices[at], float(values[at])) for at in order]


@dataclass(frozen=True, kw_only=True)
class Explain(Computation[Explanation]):
    """The computation behind `explain`, which describes its settings.

    Attributes:
        weights: The hash of the model's weights, which each site's copy must match.
        test_outputs: The model's outputs for fixed inputs, which each site's copy must reproduce.
        input_shape: The shape of one row.
        outputs: The number of classes, or 1 for a regression.
        layers: The names of the layers.
        units: The number of units in each layer.
        unit_axis: The axis of the units.
        path_points: The number of points for integrated gradients.
        by_site: Whether each site's figures are reported.

    Example:
        >>> from starling.explain import Explain
        >>> from starling.sums import Site
        >>> site = Site(images, labels, model=module, allow=[Explain])  # doctest: +SKIP
    """

    name = "explain"
    needs_target = True
    weights: str
    test_outputs: tuple[float, ...]
    input_shape: tuple[int, ...]
    outputs: int
    layers: tuple[str, ...]
    units: tuple[int, ...]
    unit_axis: int = 1
    path_points: int = 16
    by_site: bool = False

    def __post_init__(self) -> None:
        require_count("path_points", self.path_points)

    def steps(self) -> int:
        return SCORE + 1

    def declare(self) -> Mapping[str, Sum]:
        units, products = sum(self.units), sum((count + 1) * (count + 1 + self.outputs) for count in self.units)
        classes = f"the sums and products of the units in half of the rows, by class if it has {self.min_count} of them"
        return {
            "rows": Sum((), "the number of rows", self.by_site),
            "inputs": Sum(self.input_shape, "the sum of each input"),
            "units": Sum((units,), "the sum of each unit of the model"),
            "attributions": Sum(self.input_shape, "each input's total attribution", self.by_site),
            "losses": Sum((1 + units,), "the total loss, and the effect of removing each unit", self.by_site),
            "products": Sum((products,), classes),
            "scores": Sum((2 + len(self.layers),), "the probes' row counts and total scores", self.by_site),
        }

    def start(self) -> Arrays:
        sums, sites = self.declare(), len(self.sites) if self.by_site else 1
        figures = {name: np.zeros((sites, *sums[name].shape)) for name in ("rows", "attributions", "losses", "scores")}
        means = {name: np.zeros(sums[name].shape) for name in ("inputs", "units")}
        return {**figures, **means, "probes": np.zeros((sum(self.units) + len(self.layers), self.outputs))}

    def check(self, rows: Rows) -> None:
        if not isinstance(rows.model, nn.Module):
            raise ComputationError("an explanation needs the PyTorch module; pass it as `Site(x, y, model=module)`")
        if fingerprint(rows.model) != self.weights:
            raise ComputationError("this site's model has other weights than the analyst's; load the same file")
        if rows.x.shape[1:] != self.input_shape:
            raise ComputationError(f"a row has the shape {rows.x.shape[1:]}; expected {self.input_shape}")
        if self._network(rows).measure(self.input_shape) != (self.outputs, self.units):
            raise ComputationError("this site's model has other layer sizes than the analyst's; use the same code")
        if not self._network(rows).reproduces(self.input_shape, self.test_outputs):
            raise ComputationError("this site's model gives other outputs than the analyst's; use the same code")
        self._targets(rows)

    def _network(self, rows: Rows) -> Network:
        return Network(rows.model, self.layers, self.unit_axis, self.outputs == 1)

    def _targets(self, rows: Rows) -> Array:
        """Returns a column of numbers, or a column of indicators for each class."""
        assert rows.y is not None
        if rows.y.shape[1:] not in ((), (1,)) or rows.y.dtype.kind not in "biuf":
            raise ComputationError("the target must be one number or class index for each row")
        y = rows.y.reshape(-1, 1).astype(np.float64)
        if self.outputs > 1 and not np.isin(y, np.arange(self.outputs)).all():
            raise ComputationError(f'expected classes from 0 to {self.outputs - 1}, or else `task="regression"`')
        return y if self.outputs == 1 else (y == np.arange(self.outputs)).astype(np.float64)

    def local_sums(self, state: Arrays, rows: Rows, step: int) -> Mapping[str, ArrayLike]:
        network, x, y = self._network(rows), rows.x, self._targets(rows)
        activations = network.activations(x)
        if step == MEANS:
            units = np.concatenate([np.zeros(0), *(values.sum(axis=0) for values in activations)])
            return {"rows": len(x), "inputs": x.sum(axis=0), "units": units}
        # The last group is held out.
        members = rows.groups(np.where(_is_held_out(x), self.outputs, y.argmax(axis=1)), self.outputs + 1) > 0
        fitted, scored, means = members[:, :-1].any(axis=1), members[:, -1], self._by_layer(state["units"])
        designs = [np.column_stack([a - mean, np.ones(len(x))]) for a, mean in zip(activations, means, strict=True)]
        if step == SCORE:
            probes = zip(designs, self._by_layer(state["probes"], extra=1), strict=True)
            scores = [self._score(design[scored] @ probe, y[scored]) for design, probe in probes]
            return {"scores": [fitted.sum(), scored.sum(), *scores]}
        loss, score = network.evaluate(x, y)
        losses = [loss]
        for layer, mean in zip(self.layers, means, strict=True):
            losses += [score - network.ablated_score(x, y, layer, at, float(value)) for at, value in enumerate(mean)]
        products = ((design[fitted].T @ np.hstack([design, y])[fitted]).ravel() for design in designs)
        return {
            "attributions": network.attributions(x, y, state["inputs"], self.path_points),
            "losses": losses,
            "products": np.concatenate([np.zeros(0), *products]),
        }

    def _score(self, predicted: Array, y: Array) -> float:
        return float(((predicted - y) ** 2 if self.outputs == 1 else predicted.argmax(1) == y.argmax(1)).sum())

    def update(self, state: Arrays, totals: Arrays, step: int) -> Mapping[str, ArrayLike]:
        names = (["rows"], ["attributions", "losses"], ["scores"])[step]
        changes = {name: totals[name].reshape(state[name].shape) for name in names}
        if step == MEANS:
            changes |= {name: totals[name] / totals["rows"].sum() for name in ("inputs", "units")}
        if step == MEASURE and self.layers:
            changes["probes"] = np.vstack(list(self._fit_probes(totals["products"], state["units"])))
        return changes

    def _fit_probes(self, products: Array, means: Array) -> Iterator[Array]:
        """Solves a ridge regression on each layer's standardised units. The last row of a probe is its intercept."""
        for mean in self._by_layer(means):
            width = len(mean) + 1
            own, products = np.split(products, [width * (width + self.outputs)])
            gram, moments = np.hsplit(own.reshape(width, -1), [width])
            rows = max(gram[-1, -1], 1)
            centre, target = gram[-1, :-1] / rows, moments[-1] / rows
            scatter = gram[:-1, :-1] - rows * np.outer(centre, centre)
            deviation = np.sqrt(np.maximum(scatter.diagonal(), 0) / rows)
            scale = np.where(deviation > CONSTANT * (np.abs(mean) + np.abs(centre)), deviation, np.inf)[:, None]
            system = scatter / scale / scale.T + RIDGE * np.eye(len(mean))
            slopes = np.linalg.solve(system, (moments[:-1] - rows * np.outer(centre, target)) / scale) / scale
            yield np.vstack([slopes, target - centre @ slopes])

    def result(self, state: Arrays) -> Explanation:
        def summarise(sites: slice) -> Explanation:
            rows, attributions, losses, (fitted, scored, *scores) = (
                state[name][sites].sum(axis=0) for name in ("rows", "attributions", "losses", "scores")
            )
            ablations = dict(zip(self.layers, self._by_layer(losses[1:] / rows), strict=True))
            is_known = scored and state["scores"][:, 0].any()
            probes = dict(zip(self.layers, (float(s / scored) if is_known else np.nan for s in scores), strict=True))
            loss, withheld = float(losses[0] / rows), int(rows - fitted - scored)
            return Explanation(int(rows), loss, attributions / rows, ablations, probes, withheld, self.columns)

        sites = {name: summarise(slice(at, at + 1)) for at, name in enumerate(self.sites) if self.by_site}
        return replace(summarise(slice(None)), sites=sites)

    def _by_layer(self, values: Array, extra: int = 0) -> list[Array]:
        return np.split(values, np.cumsum([count + extra for count in self.units], dtype=int))[:-1]


def explain(
    sites: Sites,
    model: nn.Module,
    *,
    input_shape: Sequence[int] | None = None,
    columns: Columns | None = None,
    layers: Sequence[str] | None = None,
    task: Literal["classification", "regression"] = "classification",
    by_site: bool = False,
    unit_axis: int = 1,
    path_points: int = 16,
    min_count: int = 5,
) -> Explanation:
    """Finds the inputs and the units on which a model relies, over the rows of all sites.

    A row's margin is the logit of its class minus the mean logit. Attributions are integrated gradients of the margin,
    or of a regression's output, from the pooled mean input. Each ablation costs a site one pass over its rows. A probe
    is a ridge regression on a layer's units, which is fitted on about half of the rows and scored on the others.

    Args:
        sites: A pair `(x, y)` for each site, a `Simulation` or a `Federation`. Classes are indices from 0.
        model: A module that maps one floating-point tensor to logits, to one logit for two classes, or to one number.
            It is used in evaluation mode and left unchanged. Real sites receive only the hash of its weights and a few
            test outputs.
        input_shape: The shape of one row, such as `(1, 28, 28)`, if the data is not a table.
        columns: For a table, the names of the columns in the model's order, or their number if the sites have arrays.
            A simulation uses those of its first site by default.
        layers: Names from `model.named_modules()`. The default is every linear and convolutional layer but the last.
        task: Whether the target is a class or a number.
        by_site: Whether to report each site's figures too. Masks do not hide them.
        unit_axis: The axis of the units in each layer's output: 1 for channels, or -1 for a transformer's features.
        path_points: The number of points at which integrated gradients are evaluated.
        min_count: The fewest rows of one site that a sum may describe.

    Returns:
        The explanation.

    Raises:
        ComputationError: If a setting, the model or a site's data is invalid.

    Example:
        >>> import numpy as np, torch
        >>> from starling.explain import explain
        >>> from starling.sums import Simulation
        >>> model = torch.nn.Linear(3, 1)
        >>> model.weight.data = torch.tensor([[0.1, 2.0, 0.0]])
        >>> x = np.random.default_rng(0).normal(size=(40, 3))
        >>> sites = Simulation([(part, part[:, 1] > 0) for part in (x[:20], x[20:])], in_process=True)
        >>> [name for name, attribution in explain(sites, model).top_inputs()]
        ['x1', 'x0', 'x2']
    """
    if not isinstance(model, nn.Module):
        raise ComputationError(f"`model` is a `{type(model).__name__}`; expected a `torch.nn.Module`")
    if task not in ("classification", "regression"):
        raise ComputationError(f'`task` is {task!r}; expected "classification" or "regression"')
    if input_shape is not None and columns is not None:
        raise ComputationError("pass either `columns` for a table, or `input_shape` for other data")
    sites = as_sites(sites)
    names = _table_columns(sites, columns) if input_shape is None else ()
    shape = (len(names),) if input_shape is None else tuple(input_shape)
    listed = default_layers(model) if layers is None else [layers] if isinstance(layers, str) else layers
    chosen = tuple(dict.fromkeys(listed))
    network = Network(model, chosen, unit_axis, task == "regression")
    outputs, units = network.measure(shape)
    computation = Explain(
        columns=names,
        weights=fingerprint(model),
        test_outputs=tuple(network.test_outputs(shape).tolist()),
        input_shape=shape,
        outputs=outputs,
        layers=chosen,
        units=units,
        unit_axis=unit_axis,
        path_points=path_points,
        by_site=by_site,
        min_count=min_count,
    )
    return sites.run(computation, model=model)


def _is_held_out(x: Array) -> NDArray[np.bool_]:
    """Splits the rows by their hashes, so that the split of distinct rows does not depend on the sites.

    Each repetition of a row is assigned separately. Otherwise no category of a discrete input would be in both halves.
    """
    seen: Counter[bytes] = Counter()
    halves = []
    for row in x:
        key = hashlib.sha256(row.tobytes()).digest()
        halves.append((hashlib.sha256(key + str(seen[key]).encode()).digest() if seen[key] else key)[0] % 2)
        seen[key] += 1
    return np.array(halves, dtype=bool)


def _table_columns(sites: Any, columns: Columns | None) -> tuple[str, ...]:
    try:
        return tuple(sites.column_names(columns))
    except ComputationError as error:
        raise ComputationError(f"{error}; if the data is not a table, pass `input_shape`") from None
