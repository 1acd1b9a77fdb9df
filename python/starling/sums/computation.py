"""The definition of a computation: its settings, its sums, and how the totals change its public state."""

from __future__ import annotations

import json
import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from numbers import Integral, Real
from typing import Any, ClassVar, Generic, NamedTuple, TypeVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

Array = NDArray[np.float64]
Arrays = dict[str, Array]
Result = TypeVar("Result")
Self = TypeVar("Self", bound="Computation[Any]")
# The steps that a comparison of the sites' scales needs.
SCALE_STEPS = 3


class ComputationError(ValueError):
    """A computation cannot give the pooled answer. The message may leave the site, so it must not quote records.

    Example:
        >>> from starling.sums import ComputationError
        >>> str(ComputationError("the column `age` is missing"))
        'the column `age` is missing'
    """


class Sum(NamedTuple):
    """The declaration of one array that the sites add up.

    Attributes:
        shape: The shape of a site's contribution.
        description: What the array contains, for the site's owner.
        per_site: Whether the contributions stay separate. The total then has a first axis for the sites. Masks do not
            hide such an array, so each site's owner must allow it.

    Example:
        >>> from starling.sums import Sum
        >>> Sum((3,), "the sum of each column").per_site
        False
    """

    shape: tuple[int, ...]
    description: str
    per_site: bool = False


@dataclass
class Rows:
    """A site's records, as `Computation.local_sums` receives them.

    Attributes:
        x: The inputs, with the columns in the computation's order.
        y: The targets, if the site has any.
        model: The object that the owner passed to `Site`, such as a PyTorch module.
        site: The site's index in `Computation.sites`.
        min_count: The fewest rows that a sum may describe.
        memory: Values that stay at the site from one step to the next. They must support pickling.
        smallest_group: The fewest rows in a group of this step. The worker checks it against `policy.min_records`.
        rows_per_parameter: The rows that a regression needs for each parameter, from the worker's policy.

    Example:
        >>> import numpy as np
        >>> from starling.sums import Rows
        >>> rows = Rows(np.zeros((9, 1)), min_count=3)
        >>> rows.groups([0, 0, 0, 0, 0, 0, 0, 0, 1], 2).sum(axis=0)
        array([6., 0.])
    """

    x: Array
    y: NDArray[Any] | None = None
    model: Any = None
    site: int = 0
    min_count: int = 5
    memory: dict[str, Any] = field(default_factory=dict)
    smallest_group: int | None = None
    rows_per_parameter: float = 3.0

    def groups(self, labels: ArrayLike, count: int) -> Array:
        """Assigns the rows to groups, and withholds each group that has fewer than `min_count` rows.

        Subtracting the groups from a sum over all rows would reveal the rows that are in no group. If those are fewer
        than `min_count`, the last rows of the largest group are therefore withheld too.

        Args:
            labels: The group of each row, from 0, or -1 for none.
            count: The number of groups.

        Returns:
            A matrix of zeros and ones, with a row for each record and a column for each group.
        """
        labels = np.asarray(labels)
        if labels.shape != (len(self.x),) or not np.isin(labels, np.arange(-1, count)).all():
            raise ComputationError(f"expected a group from -1 to {count - 1} for each row")
        members: Array = (labels[:, None] == np.arange(count)).astype(np.float64)
        members[:, members.sum(axis=0) < self.min_count] = 0
        if 0 < (outside := len(labels) - int(members.sum())) < self.min_count:
            largest = int(members.sum(axis=0).argmax())
            inside, needed = np.flatnonzero(members[:, largest]), self.min_count - outside
            members[inside[-needed:] if len(inside) - needed >= self.min_count else inside, largest] = 0
        sizes = [*members.sum(axis=0), len(labels) - members.sum(), self.smallest_group or 0]
        self.smallest_group = min((int(size) for size in sizes if size), default=None)
        return members


@dataclass(frozen=True, kw_only=True)
class Computation(ABC, Generic[Result]):
    """Base class of a computation that alternates between sums over the sites and updates of a public state.

    A subclass is a frozen dataclass with a unique `name`. Its fields become the run's `[model.options]`, so they must
    be numbers, strings, booleans or tuples of these. It sets `needs_target` if it reads `Rows.y`, and `keeps_memory` if
    it uses `Rows.memory`. With `compares_scales` and at least three steps, the sites also compare the scale of each of
    the `columns`, and the result comes with a warning if they seem to use different units.

    Each site adds its numbers with an absolute error of at most 2⁻⁸⁰, and their magnitude must be below 2⁷⁹. The totals
    are then rounded to float64. The coordinator and every site see the totals and the state.

    Attributes:
        columns: The names of the columns to use. If it is empty, each site's array is used as it is.
        min_count: The fewest rows of one site that a sum may describe. A site declines a value below its own.
        sites: The names of the sites. `Simulation.run` and `Federation.run` fill it in.

    Example:
        >>> import numpy as np
        >>> from starling.sums import Computation, Simulation, Sum
        >>> class Mean(Computation):
        ...     name = "mean"
        ...     def steps(self):
        ...         return 1
        ...     def declare(self):
        ...         return {"rows": Sum((), "the number of rows"), "x": Sum((), "the sum of the values")}
        ...     def start(self):
        ...         return {"mean": np.zeros(())}
        ...     def local_sums(self, state, rows, step):
        ...         return {"rows": len(rows.x), "x": rows.x.sum()}
        ...     def update(self, state, totals, step):
        ...         return {"mean": totals["x"] / totals["rows"]}
        ...     def result(self, state):
        ...         return float(state["mean"])
        >>> Simulation([np.full((5, 1), 2.0), np.full((15, 1), 6.0)], in_process=True).run(Mean())
        5.0
    """

    name: ClassVar[str]
    needs_target: ClassVar[bool] = False
    keeps_memory: ClassVar[bool] = False
    # Whether a target with one column is passed on as a vector.
    _has_scalar_target: ClassVar[bool] = False
    # Without an annotation it is no field, so a subclass decides whether it becomes a setting of the run.
    compares_scales = False
    # The settings that early model files lack, each with the value that those imply. The options omit these values.
    _former_values: ClassVar[Mapping[str, Any]] = {}

    columns: tuple[str, ...] = ()
    min_count: int = 5
    sites: tuple[str, ...] = ()

    @abstractmethod
    def steps(self) -> int:
        """Gives the length of the computation. Its run has one more round, which publishes the final state.

        Returns:
            The largest number of times that the sites send sums.
        """

    @abstractmethod
    def declare(self) -> Mapping[str, Sum]:
        """Lists everything that a site may send.

        Returns:
            Each sum by name.
        """

    @abstractmethod
    def start(self) -> Arrays:
        """Creates the public state, without using any records.

        Returns:
            Arrays by name, whose shapes never change.
        """

    @abstractmethod
    def local_sums(self, state: Arrays, rows: Rows, step: int) -> Mapping[str, ArrayLike]:
        """Computes one site's contribution. Use `Rows.groups` for every sum over a subset of the rows.

        Args:
            state: The public state.
            rows: The site's records.
            step: The step, from 0.

        Returns:
            Some of the declared sums. The others count as zero.
        """

    @abstractmethod
    def update(self, state: Arrays, totals: Arrays, step: int) -> Mapping[str, ArrayLike]:
        """Computes the next state. Every site calls it, so equal arguments must give equal results.

        Args:
            state: The state from which the sums were computed.
            totals: The sums over all sites.
            step: The step of those sums.

        Returns:
            The entries of the state that change.
        """

    @abstractmethod
    def result(self, state: Arrays) -> Result:
        """Converts the final state.

        Args:
            state: The state after the last update.

        Returns:
            The result for the analyst and the sites.
        """

    def is_finished(self, state: Arrays) -> bool:
        """Ends the computation early. The run's remaining rounds then send nothing about the records.

        Args:
            state: The state after an update.

        Returns:
            Whether the state is final. By default, all steps are taken.
        """
        return False

    def check(self, rows: Rows) -> None:
        """Validates a site's records and model before the site sends anything.

        Args:
            rows: The site's records.

        Raises:
            ComputationError: If the site cannot take part.
        """

    def _sums_every_class(self) -> bool:
        """Returns whether some sums describe each class of the target, without the protection of `Rows.groups`."""
        return False

    def _sums_every_column(self) -> bool:
        """Returns whether some sums describe each column, however few of its rows differ from the others."""
        return True

    def _check_rare_values(self, rows: Rows, fewest: int) -> None:
        """Raises `ComputationError` if some other sum would reveal a value that fewer than `fewest` rows have."""

    def _compared_labels(self) -> Sequence[str]:
        """Names the values whose scales the sites compare, for messages."""
        return [f"`{name}`" for name in self.columns]

    def _compared_values(self, rows: Rows) -> Sequence[Array]:
        """Returns a site's values for each of `_compared_labels`."""
        return list(rows.x.T)

    def describe(self) -> str:
        """Describes what leaves a site. The text is part of the run's options, so the owner sees it before approving.

        Returns:
            One sentence.
        """
        sums = self.declare().values()
        parts = [one.description + (" (for this site alone, even under masks)" if one.per_site else "") for one in sums]
        if self.compares_scales and self._compared_labels():
            scales = "each column's mean and spread, their logarithms, and whether they are far from the others'"
            parts.append(f"to compare units, {scales}")
        return f"Sends, in at most {self.steps()} round{'s' * (self.steps() != 1)}: {'; '.join(parts)}."


def to_options(computation: Computation[Any]) -> dict[str, Any]:
    """Returns the `[model.options]` of a computation's run."""
    settings = {one.name: getattr(computation, one.name) for one in fields(computation)}
    former = computation._former_values
    settings = {key: value for key, value in settings.items() if key not in former or value != former[key]}
    options = {"about": computation.describe(), "computation": computation.name, **settings}
    plain: dict[str, Any] = json.loads(json.dumps(options, default=lambda value: value.tolist()))
    return plain


def from_options(kind: type[Self], options: Mapping[str, Any]) -> Self:
    """Rebuilds a computation, and verifies that the description which the owner saw is true."""
    if (name := options.get("computation")) != kind.name:
        raise ComputationError(f"the run computes `{name}`, not `{kind.name}`")
    settings = {key: _tuples(value) for key, value in options.items() if key not in ("about", "computation")}
    if unknown := settings.keys() - {one.name for one in fields(kind)}:
        raise ComputationError(f"`{name}` has no setting `{min(unknown)}` here; install the same version everywhere")
    computation = kind(**{**kind._former_values, **settings})
    require_count("min_count", computation.min_count)
    if options.get("about") != computation.describe():
        raise ComputationError(f"`about` does not describe what `{name}` sends; install the same version everywhere")
    return computation


def require_count(name: str, value: object, least: int = 1, most: float = math.inf) -> None:
    """Raises `ComputationError` unless a setting is a whole number in a range."""
    if isinstance(value, bool) or not isinstance(value, Integral) or not least <= int(value) <= most:
        limits = f"of at least {least}" if most == math.inf else f"from {least} to {most}"
        raise ComputationError(f"`{name}` is {value!r}; expected a whole number {limits}")


def require_positive(name: str, value: object, *, or_zero: bool = False) -> None:
    """Raises `ComputationError` unless a setting is a finite number above zero."""
    if not isinstance(value, Real) or not (0 < float(value) < math.inf or (or_zero and value == 0)):
        raise ComputationError(f"`{name}` is {value!r}; expected a number {'of at least' if or_zero else 'above'} 0")


def _tuples(value: Any) -> Any:
    return tuple(map(_tuples, value)) if isinstance(value, list) else value
