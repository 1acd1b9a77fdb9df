"""Seeded noise for formulas. The `starling` binary samples it whenever it evaluates them."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

from starling.rule.formula import RuleError, Symbol, array_library

# Set during a `@live` server step, whose arrays must not get unseeded noise.
IN_LIVE_STEP = ContextVar("IN_LIVE_STEP", default=False)


def normal_like(x: Any) -> Any:
    """Samples a vector of independent standard normal values.

    Every call, round, client and local step gets different values, which are derived from the run's `seed`. This is
    not differential privacy, because the seed is enough to subtract the noise. Use `[privacy]` for that.

    Args:
        x: Any vector. Its values are not used. For an array or a tensor, its library's global generator is used.

    Returns:
        A vector of the same length.

    Raises:
        RuleError: If `x` is a scalar, or the method is decorated with `@live`.

    Example:
        >>> from starling.rule import Rule, normal_like
        >>> class Noisy(Rule):
        ...     sigma = 0.001
        ...     def finish(self, run, got, own):
        ...         return {"delta": run.delta + self.sigma * normal_like(run.delta)}, {}
    """
    return _sample("normal", x)


def uniform_like(x: Any) -> Any:
    """Samples a vector of independent values that are uniform on [0, 1). It is seeded like `normal_like`.

    Args:
        x: Any vector. Its values are not used.

    Returns:
        A vector of the same length.

    Raises:
        RuleError: If `x` is a scalar, or the method is decorated with `@live`.

    Example:
        >>> from starling.rule import Rule, uniform_like, where
        >>> class RandomMask(Rule):
        ...     kept = 0.1
        ...     def finish(self, run, got, own):
        ...         return {"delta": where(uniform_like(run.delta) < self.kept, run.delta / self.kept, 0)}, {}
    """
    return _sample("uniform", x)


def _sample(distribution: str, x: Any) -> Any:
    if isinstance(x, Symbol) and x.is_vector:
        return x.formula.node(True, "vector", f"{distribution}.{next(x.formula.noise_streams)}")
    name = f"{distribution}_like"
    if IN_LIVE_STEP.get():
        raise RuleError(f"`{name}` needs the run's seed, which a `@live` step does not have; use it in a traced method")
    library = array_library(x)
    if library is None or x.ndim == 0:
        raise RuleError(f"`{name}` takes a vector; to scale the noise, write `sigma * {name}(vector)`")
    if library.__name__ == "torch":
        return library.randn_like(x) if distribution == "normal" else library.rand_like(x)
    return getattr(library.random, distribution)(size=x.shape).astype(library.result_type(x, 1.0))
