"""The three steps of an explanation: the pooled means, the sums that depend on them, and the probes' scores."""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import numpy as np
from numpy.typing import ArrayLike, NDArray
from torch import nn

from starling.explain.network import NO_PADDING, Layer, Network, fingerprint
from starling.sums import Array, Arrays, Computation, ComputationError, Rows, Sum
from starling.sums.computation import require_count
from starling.sums.rounds import MAX_NUMBERS
from starling.sums.scales import pooled_variance

# The ridge penalty of a probe, on standardised units.
RIDGE = 1.0
# A unit whose standard deviation is below this fraction of its mean varies only by float32 rounding.
CONSTANT = 1e-6
# The most channels along one axis whose scales the sites compare.
MAX_CHANNELS = 64
MEANS, MEASURE, SCORE = range(3)


@dataclass(frozen=True, eq=False)
class Explanation:
    """The result of `explain`.

    Attributes:
        rows: The number of rows.
        loss: The model's mean cross-entropy or squared error.
        attributions: The mean magnitude of the integrated gradients of each input, in the shape of one row. For token
            inputs, it is that of each position.
        ablations: For each layer, how much the mean margin falls when each unit is held at its pooled mean. In a
            regression, how much the mean squared error rises.
        probes: For each layer, the held-out accuracy of a linear probe for the target, or its mean squared error in a
            regression. It is NaN if `min_count` left no rows to fit or to score the probe.
        withheld: The rows that the probes could not use because of `min_count`.
        columns: The names of the inputs, if they are the columns of a table.
        sites: With `by_site`, the same figures for each site's rows.
        tokens: For token inputs, each token ID's attribution, as the mean over the rows that contain it. A site
            withholds a token or a position that fewer than `min_count` of its rows have.
        chance_loss: The loss of a model that gives all classes the same probability, or predicts the target's pooled
            mean. It is NaN for a regression in an early model file.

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
    tokens: Mapping[int, float] = field(default_factory=dict)
    chance_loss: float = math.nan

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

    def top_tokens(self, count: int = 10) -> list[tuple[int, float]]:
        """Ranks the tokens by their attribution. The list is empty unless the model's inputs are token IDs.

        Args:
            count: The number of tokens to list.

        Returns:
            The ID of each token, with its attribution, from the largest down.
        """
        return sorted(self.tokens.items(), key=lambda item: -item[1])[:count]


@dataclass(frozen=True, kw_only=True)
class Explain(Computation[Explanation]):
    """The computation behind `explain`, which describes its settings.

    Attributes:
        compares_scales: Whether the sites compare their inputs' scales, to warn of different units.
        weights: The hash of the model's weights, which each site's copy must match.
        test_outputs: The model's outputs for fixed inputs, which each site's copy must reproduce.
        input_shape: The shape of one row.
        outputs: The number of classes, or 1 for a regression.
        layers: The names of the layers.
        units: The number of units in each layer.
        unit_axis: The axis of the units in every layer, if `axes` is empty.
        axes: The axes of the rows and of the units in each layer's output.
        final_states: The recurrent layers whose final hidden state is examined, because the model reads only that.
        output: Whether the model returns logits, probabilities or their logarithms.
        embedding: The name of the layer that looks up token IDs, if the inputs are tokens.
        embedding_shape: Its number of tokens and the length of their vectors.
        padding_token: The ID that fills short rows, or -1.
        mask_argument: The model's keyword for the attention mask, if it has one.
        path_points: The number of points for integrated gradients.
        by_site: Whether each site's figures are reported.

    Example:
        >>> from starling.explain import Explain
        >>> from starling.sums import Site
        >>> site = Site(images, labels, model=module, allow=[Explain])  # doctest: +SKIP
    """

    name = "explain"
    needs_target = True
    _former_values: ClassVar[Mapping[str, Any]] = {
        "compares_scales": False,
        "axes": (),
        "output": "logits",
        "embedding": "",
        "embedding_shape": (0, 0),
        "padding_token": NO_PADDING,
        "mask_argument": "",
        "final_states": (),
    }
    compares_scales: bool = True
    weights: str
    test_outputs: tuple[float, ...]
    input_shape: tuple[int, ...]
    outputs: int
    layers: tuple[str, ...]
    units: tuple[int, ...]
    unit_axis: int = 1
    axes: tuple[tuple[int, int], ...] = ()
    final_states: tuple[str, ...] = ()
    output: str = "logits"
    embedding: str = ""
    embedding_shape: tuple[int, int] = (0, 0)
    padding_token: int = NO_PADDING
    mask_argument: str = ""
    path_points: int = 16
    by_site: bool = False

    def __post_init__(self) -> None:
        require_count("path_points", self.path_points)
        if not len(self.layers) == len(self.units) == len(self.axes or self.layers):
            raise ComputationError("`layers`, `units` and `axes` differ in length")
        if self._products > MAX_NUMBERS:
            raise ComputationError(
                f"the {len(self.layers)} layers have {sum(self.units):,} units, which is too many for their probes; "
                f'pass fewer `layers`, such as `["{self.layers[-1]}"]`, or `layers=[]` for attributions alone'
            )

    @property
    def _products(self) -> int:
        return sum((count + 1) * (count + 1 + self.outputs) for count in self.units)

    def steps(self) -> int:
        return SCORE + 1

    def declare(self) -> Mapping[str, Sum]:
        units, vocabulary = sum(self.units), self.embedding_shape[0]
        inputs = {"inputs": Sum(self.input_shape, "the sum of each input")}
        if self.embedding:
            tokens = f"for each token that {self.min_count} rows contain, their number and its total attribution"
            inputs = {"tokens": Sum((2, vocabulary), tokens, self.by_site)}
        classes = f"the sums and products of the units in half of the rows, by class if it has {self.min_count} of them"
        return {
            "rows": Sum((), "the number of rows", self.by_site),
            **inputs,
            "units": Sum((units,), "the sum of each unit of the model"),
            "attributions": Sum(self.input_shape, "each input's total attribution", self.by_site),
            "losses": Sum((1 + units,), "the total loss, and the effect of removing each unit", self.by_site),
            "products": Sum((self._products,), classes),
            "scores": Sum((2 + len(self.layers),), "the probes' row counts and total scores", self.by_site),
        }

    def start(self) -> Arrays:
        sums, sites = self.declare(), len(self.sites) if self.by_site else 1
        names = ("rows", "attributions", "losses", "scores", "tokens")
        figures = {name: np.zeros((sites, *sums[name].shape)) for name in names if name in sums}
        means = {name: np.zeros(sums[name].shape) for name in ("inputs", "units") if name in sums}
        return {**figures, **means, "probes": np.zeros((sum(self.units) + len(self.layers), self.outputs))}

    def check(self, rows: Rows) -> None:
        if not isinstance(rows.model, nn.Module):
            raise ComputationError("an explanation needs the PyTorch module; pass it as `Site(x, y, model=module)`")
        if fingerprint(rows.model) != self.weights:
            raise ComputationError("this site's model has other weights than the analyst's; load the same file")
        if rows.x.shape[1:] != self.input_shape:
            raise ComputationError(f"a row has the shape {rows.x.shape[1:]}; expected {self.input_shape}")
        network = self._network(rows)
        sizes = (network.embedding_shape, network.measure(self.input_shape))
        if sizes != (self.embedding_shape, (self.outputs, self.units)):
            raise ComputationError("this site's model has other layer sizes than the analyst's; use the same code")
        if not network.reproduces(self.input_shape, self.test_outputs):
            raise ComputationError("this site's model gives other outputs than the analyst's; use the same code")
        if self.embedding:
            if not np.isin(rows.x, np.arange(self.embedding_shape[0])).all():
                raise ComputationError(f"expected token IDs from 0 to {self.embedding_shape[0] - 1}; use one tokeniser")
            if (rows.x == self.padding_token).reshape(len(rows.x), -1).all(axis=1).any():
                raise ComputationError("a row has only padding; remove it")
        self._targets(rows)

    def _network(self, rows: Rows) -> Network:
        axes = self.axes or [(0, self.unit_axis)] * len(self.layers)
        layers = [Layer(name, *pair, name in self.final_states) for name, pair in zip(self.layers, axes, strict=True)]
        network = Network(rows.model, self.outputs == 1, self.output, self.embedding, self.padding_token, layers)
        # The version without `axes` averages over all positions.
        return replace(network, mask=self.mask_argument, selects_positions=bool(self.axes))

    def _sums_every_column(self) -> bool:
        return not self.embedding

    def _check_rare_values(self, rows: Rows, fewest: int) -> None:
        # With a unit for each token, the units' sums are enough equations to solve for the tokens' counts.
        if not self.embedding or sum(self.units) < self.embedding_shape[0]:
            return
        tokens = rows.x.reshape(len(rows.x), -1)
        counts = Counter(token for row in tokens for token in np.unique(row) if token != self.padding_token)
        if min(counts.values()) < fewest:
            raise ComputationError(
                f"a token is in fewer than {fewest} rows, which the sums of {sum(self.units)} units could reveal; pass "
                "`layers=[]`, or ask the owner for `rare_values=True`"
            )

    def _channels(self) -> list[tuple[int, int]]:
        """Lists the axis and index of each part of a row that may have its own unit."""
        shape = self.input_shape
        axes = sorted(range(len(shape)), key=shape.__getitem__)
        # The features of a sequence can be on either axis. The channels of an image are on the shortest.
        axes = axes if len(shape) == 2 else axes[:1]
        return [(axis, at) for axis in axes if 1 < shape[axis] <= MAX_CHANNELS for at in range(shape[axis])]

    def _compared_labels(self) -> Sequence[str]:
        channels = (f"`x[{':, ' * (axis + 1)}{at}]`" for axis, at in self._channels())
        inputs = [] if self.embedding else super()._compared_labels() or ["the inputs", *channels]
        return [*inputs, *(["the target"] if self.outputs == 1 else [])]

    def _compared_values(self, rows: Rows) -> Sequence[Array]:
        channels = (rows.x.take(at, axis + 1).ravel() for axis, at in self._channels())
        inputs = [] if self.embedding else list(rows.x.T) if self.columns else [rows.x.ravel(), *channels]
        return [*inputs, *(self._targets(rows).T if self.outputs == 1 else [])]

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
            return {"rows": len(x), "units": units, **({} if self.embedding else {"inputs": x.sum(axis=0)})}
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
        for layer, mean in zip(network.layers, means, strict=True):
            losses += [score - network.ablated_score(x, y, layer, at, float(value)) for at, value in enumerate(mean)]
        products = ((design[fitted].T @ np.hstack([design, y])[fitted]).ravel() for design in designs)
        sums: dict[str, ArrayLike] = {"losses": losses, "products": np.concatenate([np.zeros(0), *products])}
        if not self.embedding:
            return {**sums, "attributions": network.attributions(x, y, state["inputs"], self.path_points)}
        return {**sums, **self._token_sums(rows, network.token_attributions(x, y, self.path_points))}

    def _token_sums(self, rows: Rows, attributions: Array) -> Arrays:
        """Sums the attributions by position and by token, and withholds those that describe too few rows."""
        tokens, vocabulary = rows.x.astype(np.int64).reshape(len(rows.x), -1), self.embedding_shape[0]
        values, is_used = attributions.reshape(tokens.shape), tokens != self.padding_token
        while True:
            is_used &= is_used.sum(axis=0) >= self.min_count
            pairs = np.unique((np.arange(len(tokens))[:, None] * vocabulary + tokens)[is_used])
            counts = np.bincount(pairs % vocabulary, minlength=vocabulary)
            is_rare = is_used & (counts[tokens] < self.min_count)
            # The positions' total minus the tokens' total describes the rows that have a rare token.
            if not 0 < (remainder := is_rare.any(axis=1).sum()) < self.min_count:
                break
            is_used &= ~is_rare
        counts[counts < self.min_count] = 0
        sizes = np.concatenate([counts, is_used.sum(axis=0), [remainder, rows.smallest_group or len(tokens)]])
        rows.smallest_group = int(sizes[sizes > 0].min())
        totals = np.bincount(tokens[is_used & ~is_rare], values[is_used & ~is_rare], vocabulary)
        by_position = (values * is_used).sum(axis=0).reshape(self.input_shape)
        return {"attributions": by_position, "tokens": np.stack([counts, totals])}

    def _score(self, predicted: Array, y: Array) -> float:
        return float(((predicted - y) ** 2 if self.outputs == 1 else predicted.argmax(1) == y.argmax(1)).sum())

    def update(self, state: Arrays, totals: Arrays, step: int) -> Mapping[str, ArrayLike]:
        names = (["rows"], ["attributions", "losses", "tokens"], ["scores"])[step]
        changes = {name: totals[name].reshape(state[name].shape) for name in names if name in state}
        if step == MEANS:
            changes |= {name: totals[name] / totals["rows"].sum() for name in ("inputs", "units") if name in state}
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
        chance = math.log(self.outputs) if self.outputs > 1 else pooled_variance(state, -1)

        def summarise(sites: slice) -> Explanation:
            rows, attributions, losses, (fitted, scored, *scores) = (
                state[name][sites].sum(axis=0) for name in ("rows", "attributions", "losses", "scores")
            )
            ablations = dict(zip(self.layers, self._by_layer(losses[1:] / rows), strict=True))
            is_known = scored and state["scores"][:, 0].any()
            probes = dict(zip(self.layers, (float(s / scored) if is_known else np.nan for s in scores), strict=True))
            loss, withheld = float(losses[0] / rows), int(rows - fitted - scored)
            counts, totals = state["tokens"][sites].sum(axis=0) if self.embedding else np.zeros((2, 0))
            tokens = {int(token): float(totals[token] / counts[token]) for token in np.flatnonzero(counts)}
            found = Explanation(int(rows), loss, attributions / rows, ablations, probes, withheld, self.columns)
            return replace(found, tokens=tokens, chance_loss=chance)

        sites = {name: summarise(slice(at, at + 1)) for at, name in enumerate(self.sites) if self.by_site}
        return replace(summarise(slice(None)), sites=sites)

    def _by_layer(self, values: Array, extra: int = 0) -> list[Array]:
        return np.split(values, np.cumsum([count + extra for count in self.units], dtype=int))[:-1]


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
