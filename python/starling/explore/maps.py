"""A two-dimensional map that all sites share, drawn from k-means centroids instead of rows."""

from __future__ import annotations

import math
import os
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

from starling.explore import tsne
from starling.explore.clustering import Clusters, Lloyd
from starling.explore.map_plot import draw_map
from starling.sums import Array, Arrays, ComputationError, Rows, Sites, Sum, as_sites
from starling.sums.computation import require_count, require_positive
from starling.sums.tables import Columns

MIN_CENTROIDS, MAX_CENTROIDS = 4, 500
# A separation is unknown if the withheld rows leave a wider range than this, unless it is at least `CLEARLY_APART`.
WIDEST_RANGE, CLEARLY_APART = 0.3, 0.5
# The share of withheld rows above which a map comes with a warning.
NOTABLE_SHARE = 0.05
PERPLEXITY, GROUPS = 5.0, 10


@dataclass(frozen=True, eq=False)
class SiteMap:
    """The result of `joint_map`.

    Attributes:
        centroids: The centroids, with their sizes and the number of withheld rows. Empty ones are left out.
        positions: The two coordinates of each centroid.
        counts: With `by_site`, each site's number of rows at each centroid. Withheld counts are 0.
        rows: With `by_site`, each site's number of rows, including the withheld ones. Early model files
            lack it.

    Example:
        >>> joint_map(sites, by_site=True).plot("map.svg")  # doctest: +SKIP
    """

    centroids: Clusters
    positions: Array
    counts: Mapping[str, NDArray[np.int64]]
    rows: Mapping[str, int] = field(default_factory=dict)

    @property
    def separation(self) -> dict[str, float]:
        """With `by_site`, how far each site's rows are from those of all other sites, beyond chance.

        It is near 0 for sites that sample one distribution, and 1 for a site that shares no centroid. It is the least
        total variation distance that the withheld rows allow, rescaled so that the expected distance of two random
        samples is 0. It is NaN if too many rows were withheld to tell. One unusual site also raises the others'
        separations by its share of their comparison.
        """
        if not self.rows and self.centroids.withheld:
            return dict.fromkeys(self.counts, math.nan)
        rows = self.rows or {name: int(own.sum()) for name, own in self.counts.items()}
        total, sizes = sum(rows.values()), self.centroids.sizes
        return {
            name: _separation(own, rows[name], sizes - own, total - rows[name]) for name, own in self.counts.items()
        }

    def place(self, x: Any) -> Array:
        """Places rows on the map, on this machine. A row always lands near the most similar centroids.

        Args:
            x: An array or a pandas frame with the same columns.

        Returns:
            The two coordinates of each row.
        """
        return tsne.place(self.centroids._distances(x), self.positions)

    def plot(self, file: str | os.PathLike[str], x: Any = None, *, title: str = "") -> None:
        """Writes the map to an SVG file. A centroid's area shows its rows, and its colours show their sites.

        The sites share one colour if withheld rows leave every `separation` unknown.

        Args:
            file: The path of the file to write.
            x: Local rows to draw as dots. The file then describes single records.
            title: The title of the plot.
        """
        unknown, counts = [name for name, value in self.separation.items() if math.isnan(value)], {}
        for name, own in self.counts.items():
            is_partial = name in unknown and name in self.rows
            counts[f"{name} ({1 - own.sum() / self.rows[name]:.0%} omitted)" if is_partial else name] = own
        if len(unknown) == len(counts):
            counts = {"all sites": self.centroids.sizes}
        dots = np.zeros((0, 2)) if x is None else self.place(x)
        Path(file).write_text(draw_map(self.positions, counts, dots, title), encoding="utf-8")


def _separation(own: NDArray[np.int64], own_rows: int, others: NDArray[np.int64], other_rows: int) -> float:
    if not own.any() or not others.any():
        return math.nan
    first, second = own / own_rows, others / other_rows
    most = 1 - float(np.minimum(first, second).sum())
    # Each withheld row could be where it adds to the overlap.
    least = max(most - (own_rows - own.sum()) / own_rows - (other_rows - others.sum()) / other_rows, 0)
    shares = (own + others) / (own + others).sum()
    chance = float(np.sqrt(shares * (1 - shares) * (1 / own_rows + 1 / other_rows) / math.tau).sum())
    if chance >= 1:
        return math.nan
    separation = max(float(least - chance) / (1 - chance), 0.0)
    return separation if most - least <= WIDEST_RANGE or separation >= CLEARLY_APART else math.nan


@dataclass(frozen=True, kw_only=True)
class JointMap(Lloyd[SiteMap]):
    """The computation behind `joint_map`, which describes its settings.

    Attributes:
        clusters: The number of centroids.
        restarts: The number of starts of k-means, which must be 1.
        by_site: Whether each site's counts are reported.
        counts_rows: Whether those counts include the site's number of rows.
        perplexity: The perplexity of t-SNE.
        groups: The number of eigenvalues in LaptSNE's term.
        contraction: The weight of that term.

    Example:
        >>> from starling.explore import JointMap
        >>> "for this site alone" in JointMap(columns=("age", "income"), by_site=True).describe()
        True
    """

    name = "joint-map"
    _former_values: ClassVar[Mapping[str, Any]] = {"compares_scales": False, "counts_rows": False}
    clusters: int = 40
    restarts: int = 1
    by_site: bool = False
    counts_rows: bool = True
    perplexity: float = PERPLEXITY
    groups: int = GROUPS
    contraction: float = 1.0

    def __post_init__(self) -> None:
        require_count("centroids", self.clusters, MIN_CENTROIDS, MAX_CENTROIDS)
        super().__post_init__()
        require_count("restarts", self.restarts, most=1)
        require_count("groups", self.groups, 2)
        require_positive("perplexity", self.perplexity)
        require_positive("contraction", self.contraction, or_zero=True)
        self._check_centroids(self.clusters, "are requested")

    def _check_centroids(self, count: int, which: str) -> None:
        if count < max(MIN_CENTROIDS, self.perplexity + 2, self.groups + 1 if self.contraction else 0):
            raise ComputationError(
                f"only {count} centroids {which}; a map needs at least {MIN_CENTROIDS}, at least `perplexity` + 2, and "
                "with `contraction` more than `groups`"
            )

    def declare(self) -> Mapping[str, Sum]:
        text = "the final size of each such cluster" + ", and the number of rows" * self.counts_rows
        counts = Sum((self.clusters + self.counts_rows,), text, per_site=True)
        return {**super().declare(), **({"counts": counts} if self.by_site else {})}

    def start(self) -> Arrays:
        counts = np.zeros((len(self.sites) if self.by_site else 0, self.clusters + self.counts_rows))
        return {**super().start(), "positions": np.zeros((self.clusters, 2)), "counts": counts}

    def local_sums(self, state: Arrays, rows: Rows, step: int) -> Mapping[str, ArrayLike]:
        sums = dict(super().local_sums(state, rows, step))
        if self.by_site and step == self.steps() - 1:
            sums["counts"] = np.append(np.asarray(sums["clusters"])[0, :, 0], [len(rows.x)] * self.counts_rows)
        return sums

    def update(self, state: Arrays, totals: Arrays, step: int) -> Mapping[str, ArrayLike]:
        changes = dict(super().update(state, totals, step))
        if step == self.steps() - 1:
            kept, positions = totals["clusters"][0, :, 0] > 0, np.zeros((self.clusters, 2))
            self._check_centroids(int(kept.sum()), f"have {self.min_count} rows at one site")
            points = state["centres"][0, kept]
            positions[kept] = tsne.embed(points, self.perplexity, self.groups, self.contraction, self.seed)
            changes |= {"positions": positions, "counts": totals.get("counts", state["counts"])}
        return changes

    def result(self, state: Arrays) -> SiteMap:
        found, table = self._best(state), state["counts"].astype(np.int64)
        kept = found.sizes > 0
        counts = dict(zip(self.sites, table[:, : self.clusters][:, kept], strict=self.by_site))
        rows = dict(zip(self.sites, table[:, -1].tolist(), strict=self.by_site)) if self.counts_rows else {}
        centroids = replace(found, centres=found.centres[kept], sizes=found.sizes[kept])
        site_map = SiteMap(centroids, state["positions"][kept], counts, rows)
        unknown = ", ".join(f"`{name}`" for name, value in site_map.separation.items() if math.isnan(value))
        unknown = unknown if len(self.sites) > 1 else ""  # A single site has no separation, whatever it withholds.
        if found.withheld > (0 if unknown else NOTABLE_SHARE * (found.withheld + found.sizes.sum())):
            effect = f", and `separation` is NaN for {unknown}" if unknown else ""
            warnings.warn(
                f"the sites withheld {found.withheld} of {found.withheld + found.sizes.sum()} rows because of "
                f"`min_count`, so the map omits them{effect}; use fewer `centroids` to include more",
                stacklevel=2,
            )
        return site_map


def joint_map(
    sites: Sites,
    centroids: int = 40,
    *,
    columns: Columns | None = None,
    standardise: bool = False,
    by_site: bool = False,
    perplexity: float | None = None,
    groups: int | None = None,
    contraction: float = 1.0,
    max_iter: int = 20,
    min_count: int = 5,
    seed: int = 0,
) -> SiteMap:
    """Summarises the pooled rows by k-means centroids, and lays these out with LaptSNE or t-SNE.

    Args:
        sites: The data of each site, a `Simulation` or a `Federation`.
        centroids: The number of centroids, from 4 to 500. Each site should have well over `min_count` rows for each
            centroid in its part of the data. The result's `centroids.withheld` counts the rows that were left out.
        columns: The names of the columns, or their number if the sites have arrays. A simulation uses all by default.
        standardise: Whether to give each column unit variance first.
        by_site: Whether to report each site's rows at each centroid. Masks do not hide these counts.
        perplexity: The effective number of neighbours of a centroid. The default is 5, or half of fewer than 7
            centroids.
        groups: The number of clusters that LaptSNE should form. It must be below the number of centroids. The default
            is 10, or half of fewer than 11 centroids.
        contraction: The weight of LaptSNE's term, which tightens clusters. 0 gives plain t-SNE.
        max_iter: The number of k-means iterations.
        min_count: The fewest rows of one site that a sum may describe.
        seed: The seed of the first centroids and of the layout.

    Returns:
        The map, on which each site can place its own rows.

    Raises:
        ComputationError: If a setting or a site's data is invalid, or too few centroids have enough rows.

    Example:
        >>> import numpy as np
        >>> from starling.explore import joint_map
        >>> from starling.sums import Simulation
        >>> x = np.random.default_rng(0).normal(size=(600, 3))
        >>> joint_map(Simulation({"a": x, "b": x + 9}, in_process=True), 16, by_site=True).separation
        {'a': 1.0, 'b': 1.0}
    """
    require_count("centroids", centroids, MIN_CENTROIDS, MAX_CENTROIDS)
    if perplexity is None:
        perplexity = PERPLEXITY if centroids >= PERPLEXITY + 2 else centroids / 2
    if groups is None:
        groups = GROUPS if centroids > GROUPS else centroids // 2
    sites = as_sites(sites)
    return sites.run(
        JointMap(
            columns=sites.column_names(columns, any_order=True),
            clusters=centroids,
            standardise=standardise,
            by_site=by_site,
            perplexity=perplexity,
            groups=groups,
            contraction=contraction,
            max_iter=max_iter,
            min_count=min_count,
            seed=seed,
        )
    )
