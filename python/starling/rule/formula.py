"""Symbolic values that record operations in an expression graph, and the functions that act on them.

Vectors are `f32` and scalars are `f64`. A scalar is rounded to `f32` when it is combined with a vector, as in NumPy 2.
"""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NoReturn

NOT_KNOWN_YET = "depends on a value that is known only when the rule runs; use where(condition, a, b)"
# The name of the round number among a formula's inputs.
ROUND_NUMBER = "round.number"
FUNCTIONS = ("sqrt", "sign", "maximum", "minimum", "where", "dot", "norm", "normal_like", "uniform_like")
_CLIP = "minimum(maximum(x, low), high)"
_REPLACEMENTS = {"clip": _CLIP, "clamp": _CLIP, "square": "x**2", "zeros_like": "0 * x", "@": "dot(x, y)"}
# NumPy calls these ufuncs for an operator that has one of its scalars on the left.
_REFLECTED = {
    "add": "__radd__",
    "subtract": "__rsub__",
    "multiply": "__rmul__",
    "divide": "__rtruediv__",
    "power": "__rpow__",
    "less": "__gt__",
    "less_equal": "__ge__",
    "greater": "__lt__",
    "greater_equal": "__le__",
    "equal": "__eq__",
    "not_equal": "__ne__",
}


class RuleError(Exception):
    """An error in the definition of a rule. The message explains what to write instead.

    Example:
        >>> from starling.rule import Rule, compile_rule
        >>> class Typo(Rule):
        ...     def apply(self, server, mean, round):
        ...         return {"w": server.w + mean.dleta}
        >>> compile_rule(Typo())
        Traceback (most recent call last):
        starling.rule.formula.RuleError: `mean.dleta` is read, but there is only `delta`
    """


class _UnsupportedAttributeError(RuleError, AttributeError):
    """Also an `AttributeError`, so that `hasattr` works on a symbol."""


def unsupported(name: str, kind: type[RuleError] = RuleError) -> RuleError:
    """Returns the error for a function, attribute or operator that formulas do not have."""
    replacement = _REPLACEMENTS.get(name.rpartition(".")[2])
    advice = f"; write `{replacement}`" if replacement else ""
    return kind(
        f"`{name}` is not supported in a formula{advice}. Formulas have + - * /, comparisons, `abs` and powers of "
        f"numbers. For functions, use those of starling.rule: {', '.join(FUNCTIONS)}"
    )


def _refuse(name: str) -> Callable[..., NoReturn]:
    def method(*args: Any, **kwargs: Any) -> NoReturn:
        raise unsupported(name)

    return method


class Formula:
    """The expression graph of one traced method. Identical operations share a node."""

    def __init__(self, noise_streams: Iterator[int] | None = None) -> None:
        # Numbers the noise vectors. Graphs that will be merged must share it.
        self.noise_streams = noise_streams or itertools.count()
        self.nodes: list[list[Any]] = []
        self.are_vectors: list[bool] = []
        self._known: dict[tuple[str, ...], int] = {}

    def node(self, is_vector: bool, op: str, *operands: Any) -> Symbol:
        """Adds an operation, or finds an identical one, and returns its symbol."""
        # `repr` distinguishes -0.0 from 0.0.
        at = self._known.setdefault((op, *map(repr, operands)), len(self.nodes))
        if at == len(self.nodes):
            self.nodes.append([op, *operands])
            self.are_vectors.append(is_vector)
        return Symbol(self, at)

    def to_symbol(self, value: Any) -> Symbol:
        """Converts a number to a constant, or checks that a symbol belongs to this graph."""
        if isinstance(value, Symbol):
            if value.formula is not self:
                raise RuleError("a vector from one method is used in another; only returned vectors are kept")
            return value
        if isinstance(value, int | float) and math.isfinite(value):
            return self.node(False, "constant", float(value))
        raise RuleError(f"{value!r} is neither a vector of the run nor a finite number")

    def serialise(self, **results: Mapping[str, Symbol]) -> dict[str, Any]:
        """Serialises the nodes that these results depend on, with the index of each result."""
        needed = {symbol.at for group in results.values() for symbol in group.values()}
        for at in reversed(range(len(self.nodes))):
            if at in needed:
                needed.update(self.operands(at))
        places = {at: new for new, at in enumerate(sorted(needed))}
        nodes = []
        for at in sorted(needed):
            op, *operands = self.nodes[at]
            nodes.append([op, *(operands if op in LEAVES else [places[operand] for operand in operands])])
        ends = {name: {key: places[end.at] for key, end in sorted(group.items())} for name, group in results.items()}
        return {"nodes": nodes, **ends}

    def operands(self, at: int) -> list[int]:
        """Returns the indices of a node's inputs."""
        op, *operands = self.nodes[at]
        return [] if op in LEAVES else operands


LEAVES = ("vector", "number", "constant")


class Symbol:
    """A symbolic vector or scalar: a node of a `Formula`."""

    def __init__(self, formula: Formula, at: int) -> None:
        self.formula, self.at = formula, at

    @property
    def is_vector(self) -> bool:
        """Whether the value is a vector rather than a scalar."""
        return self.formula.are_vectors[self.at]

    def _operation(self, op: str, *others: Any) -> Symbol:
        operands = [self, *map(self.formula.to_symbol, others)]
        is_vector = any(operand.is_vector for operand in operands)
        return self.formula.node(is_vector, op, *(operand.at for operand in operands))

    def _reversed_operation(self, op: str, other: Any) -> Symbol:
        return self.formula.to_symbol(other)._operation(op, self)

    def __add__(self, other: Any) -> Symbol:
        return self._operation("add", other)

    def __radd__(self, other: Any) -> Symbol:
        return self._reversed_operation("add", other)

    def __sub__(self, other: Any) -> Symbol:
        return self._operation("sub", other)

    def __rsub__(self, other: Any) -> Symbol:
        return self._reversed_operation("sub", other)

    def __mul__(self, other: Any) -> Symbol:
        return self._operation("mul", other)

    def __rmul__(self, other: Any) -> Symbol:
        return self._reversed_operation("mul", other)

    def __truediv__(self, other: Any) -> Symbol:
        return self._operation("div", other)

    def __rtruediv__(self, other: Any) -> Symbol:
        return self._reversed_operation("div", other)

    def __neg__(self) -> Symbol:
        return self._operation("neg")

    def __pos__(self) -> Symbol:
        return self

    def __abs__(self) -> Symbol:
        return self._operation("max", -self)

    def __lt__(self, other: Any) -> Symbol:
        return self._operation("less", other)

    def __gt__(self, other: Any) -> Symbol:
        return self._reversed_operation("less", other)

    def __le__(self, other: Any) -> Symbol:
        return self._reversed_operation("less", other)._reversed_operation("sub", 1)

    def __ge__(self, other: Any) -> Symbol:
        return self._operation("less", other)._reversed_operation("sub", 1)

    def __eq__(self, other: object) -> Symbol:  # type: ignore[override]
        return 1 - (self < other) - (self > other)

    def __ne__(self, other: object) -> Symbol:  # type: ignore[override]
        return (self < other) + (self > other)

    def __pow__(self, power: Any) -> Symbol:
        return self * self if isinstance(power, int) and power == 2 else self._power(self, power)

    def __rpow__(self, base: Any) -> Symbol:
        return self._power(base, self)

    def _power(self, base: Any, power: Any) -> Symbol:
        operands = self.formula.to_symbol(base), self.formula.to_symbol(power)
        if any(operand.is_vector for operand in operands):
            raise RuleError("powers are for numbers; for a vector, use `x**2`, `x * x * x` or `sqrt(x)`")
        return self.formula.node(False, "pow", *(operand.at for operand in operands))

    def __bool__(self) -> NoReturn:
        raise RuleError(f"`if` {NOT_KNOWN_YET}")

    def __hash__(self) -> NoReturn:
        raise RuleError(f"a look-up in a set or a dictionary {NOT_KNOWN_YET}")

    def __index__(self) -> NoReturn:
        raise RuleError(f"`range` or an index {NOT_KNOWN_YET}")

    def __float__(self) -> NoReturn:
        raise RuleError(f"`float` {NOT_KNOWN_YET}, and the functions of starling.rule instead of those of `math`")

    def __iter__(self) -> NoReturn:
        raise RuleError("a symbolic vector cannot be iterated; use operations on the whole vector")

    def __getattr__(self, name: str) -> NoReturn:
        raise unsupported(f"x.{name}", _UnsupportedAttributeError)

    def __array_ufunc__(self, ufunc: Any, method: str, *inputs: Any, **kwargs: Any) -> Any:
        name, left = ufunc.__name__, inputs[0]
        if name not in _REFLECTED or method != "__call__" or kwargs or isinstance(left, Symbol):
            raise unsupported(f"numpy.{name}")
        return getattr(self, _REFLECTED[name])(left.item() if getattr(left, "ndim", None) == 0 else left)

    def __array_function__(self, function: Any, *args: Any) -> NoReturn:
        raise unsupported(f"{function.__module__}.{function.__name__}")

    @classmethod
    def __torch_function__(cls, function: Any, *args: Any, **kwargs: Any) -> NoReturn:
        raise unsupported(f"torch.{function.__name__}")

    __array__ = _refuse("numpy.asarray")
    __getitem__ = __setitem__ = _refuse("x[index]")
    __len__ = _refuse("len")
    __round__ = _refuse("round")
    __mod__ = __rmod__ = _refuse("%")
    __floordiv__ = __rfloordiv__ = _refuse("//")
    __matmul__ = __rmatmul__ = _refuse("@")
    __and__ = __rand__ = _refuse("&")
    __or__ = __ror__ = _refuse("|")
    __invert__ = _refuse("~")


def _symbol(values: Iterable[Any]) -> Symbol | None:
    return next((value for value in values if isinstance(value, Symbol)), None)


def array_library(*values: Any) -> Any:
    """Returns the `torch` or `numpy` module if one of the values belongs to it, or else `None`."""
    roots = {type(value).__module__.partition(".")[0] for value in values}
    return next((sys.modules[root] for root in ("torch", "numpy") if root in roots), None)


def where(condition: Any, x: Any, y: Any) -> Any:
    """Selects between two values, element by element. Use it in a rule instead of `if`.

    Args:
        condition: A vector or scalar, usually a comparison. Non-zero means true.
        x: The value where the condition is true.
        y: The value where the condition is false.

    Returns:
        The selected values.

    Example:
        >>> import numpy as np
        >>> from starling.rule import where
        >>> delta = np.array([0.05, -2.0])
        >>> where(abs(delta) > 0.1, delta, 0).tolist()
        [0.0, -2.0]
    """
    if (symbol := _symbol((condition, x, y))) is not None:
        return symbol.formula.to_symbol(condition)._operation("where", x, y)
    library = array_library(condition, x, y)
    if library is None:
        return x if condition else y
    return library.where(condition != 0, x, y)


def maximum(x: Any, y: Any) -> Any:
    """Computes the element-wise maximum.

    Args:
        x: A vector or scalar.
        y: A vector or scalar.

    Returns:
        The larger value of each pair.

    Example:
        >>> from starling.rule import maximum
        >>> maximum(2.0, 3.0)
        3.0
    """
    if (symbol := _symbol((x, y))) is not None:
        return symbol.formula.to_symbol(x)._operation("max", y)
    return where(x > y, x, y)


def minimum(x: Any, y: Any) -> Any:
    """Computes the element-wise minimum.

    Args:
        x: A vector or scalar.
        y: A vector or scalar.

    Returns:
        The smaller value of each pair.

    Example:
        >>> from starling.rule import minimum
        >>> minimum(2.0, 3.0)
        2.0
    """
    return -maximum(-x, -y)


def sqrt(x: Any) -> Any:
    """Computes the element-wise square root.

    Args:
        x: A vector or scalar.

    Returns:
        The square root of each element.

    Example:
        >>> from starling.rule import sqrt
        >>> sqrt(9.0)
        3.0
    """
    if isinstance(x, Symbol):
        return x._operation("sqrt")
    return (array_library(x) or math).sqrt(x)


def sign(x: Any) -> Any:
    """Computes the element-wise sign.

    Args:
        x: A vector or scalar.

    Returns:
        -1, 0 or 1 for each element.

    Example:
        >>> from starling.rule import sign
        >>> sign(-0.3)
        -1.0
    """
    if isinstance(x, Symbol):
        return x._operation("sign")
    return (x > 0) * 1.0 - (x < 0) * 1.0


def dot(x: Any, y: Any) -> Any:
    """Computes the dot product of two vectors over all model parameters.

    Args:
        x: A vector.
        y: A vector of the same length.

    Returns:
        A scalar.

    Raises:
        RuleError: If an argument is a scalar while the rule is being traced.

    Example:
        >>> from starling.rule import dot
        >>> dot([1.0, 2.0], [3.0, 4.0])
        11.0
    """
    if (symbol := _symbol((x, y))) is not None:
        operands = symbol.formula.to_symbol(x), symbol.formula.to_symbol(y)
        if not all(operand.is_vector for operand in operands):
            raise RuleError("`dot` takes two vectors; multiply numbers with `*`")
        return symbol.formula.node(False, "dot", *(operand.at for operand in operands))
    return math.fsum(float(a) * float(b) for a, b in zip(x, y, strict=True))


def norm(x: Any) -> Any:
    """Computes the L2 norm of a vector over all model parameters.

    Args:
        x: A vector.

    Returns:
        A scalar.

    Raises:
        RuleError: If the argument is a scalar while the rule is being traced.

    Example:
        >>> from starling.rule import norm
        >>> norm([3.0, 4.0])
        5.0
    """
    return sqrt(dot(x, x))
