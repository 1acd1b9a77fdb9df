"""Detects what tracing would silently lose: random numbers, which become constants, and methods that never run."""

from __future__ import annotations

import difflib
import dis
import gc
import inspect
import pickle
import random
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any

from starling.rule.formula import RuleError, unsupported

_USE_NOISE = "use `normal_like(x)` or `uniform_like(x)` from starling.rule for noise"
_TORCH_SAMPLERS = ("rand", "normal", "uniform", "bernoulli", "multinomial", "poisson")


def checked_trace(
    rule: object, root: type, methods: tuple[str, ...], trace: Callable[[], dict[str, Any]]
) -> dict[str, Any]:
    """Returns the program from `trace`, unless it differs in meaning from `rule`. Starling calls `methods`."""
    _reject_misspelt_methods(rule, root, methods)
    first, second = _CallLog(), _CallLog()
    program = first.run(trace)
    # Only the second trace counts for random numbers, because an import in the first may seed a generator.
    with _watch_numpy_generators(second.random_sources):
        repeated = second.run(trace)
    name = type(rule).__name__
    if second.random_sources:
        raise RuleError(
            f"`{name}` samples from `{min(second.random_sources)}`, but its methods run only while they are traced, so "
            f"every element, client and round would get the same random number; {_USE_NOISE}"
        )
    if repeated != program:
        raise RuleError(
            f"`{name}` is not deterministic: two traces gave different formulas. A random number, clock or counter "
            f"would become a constant; {_USE_NOISE}, and `got.round`, `round.number` or `do.round` to count rounds"
        )
    _reject_unused_methods(rule, root, methods, first.executed)
    return program


class _CallLog:
    """Records the functions that one trace calls."""

    def __init__(self) -> None:
        self.executed: set[CodeType] = set()
        self.random_sources: set[str] = set()
        self._failed_builtin: str | None = None

    def run(self, trace: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        previous: Any = sys.getprofile()
        sys.setprofile(self._record)
        try:
            return trace()
        except RuleError as error:
            if self._failed_builtin is None:
                raise
            # A symbol only sees a conversion to `float` or `bool`, not the function that asked for it.
            raise unsupported(self._failed_builtin).with_traceback(error.__traceback__) from None
        finally:
            if previous is None or callable(previous):
                sys.setprofile(previous)
            else:  # cProfile, before Python 3.12.
                previous.enable()

    def _record(self, frame: FrameType, event: str, function: Any) -> None:
        if event == "call":
            self.executed.add(frame.f_code)
            self._failed_builtin = None
            module = str(frame.f_globals.get("__name__"))
            if module == "random":
                self.random_sources.add(module)
            # NumPy's generators are compiled. Seeding a new one is visible only through an `errstate` decorator.
            if module.startswith("numpy.") and "SeedSequence" in repr(frame.f_locals.get("func")):
                self.random_sources.add("numpy.random")
        elif event == "c_call":
            name, module = function.__name__, function.__module__ or type(function.__self__).__module__
            if isinstance(function.__self__, random.Random) or name == "urandom":
                self.random_sources.add("random")
            elif module == "torch" and name.startswith(_TORCH_SAMPLERS):
                self.random_sources.add(f"torch.{name}")
        elif event == "c_exception" and (function.__module__ == "math" or function in (min, max)):
            self._failed_builtin = f"{function.__module__}.{function.__name__}".removeprefix("builtins.")


@contextmanager
def _watch_numpy_generators(sources: set[str]) -> Iterator[None]:
    """Adds to `sources` if the block uses an existing NumPy generator. A profiler does not see such calls."""
    module = sys.modules.get("numpy.random")
    kinds = (module.BitGenerator, module.RandomState) if module else ()
    generators = [x for x in gc.get_objects() if issubclass(type(x), kinds)]

    def states() -> bytes:
        return pickle.dumps([x.state if hasattr(x, "state") else x.get_state(legacy=False) for x in generators])

    with ExitStack() as stack:
        if module:
            stack.callback(module.set_state, module.get_state(legacy=False))
            # Otherwise a method that sets the seed would end in the state that the first trace left.
            module.seed()
        before = states()
        yield
        if states() != before:
            sources.add("numpy.random")


def _definitions(rule: object, root: type) -> Iterator[tuple[str, Any]]:
    """Yields the attributes that the rule's classes and mixins define, including overridden ones."""
    for base in type(rule).__mro__:
        if base not in root.__mro__:
            yield from vars(base).items()


def _public_helpers(rule: object, root: type, methods: tuple[str, ...]) -> list[str]:
    names = {name for name, value in _definitions(rule, root) if inspect.isfunction(inspect.unwrap(value))}
    return sorted(name for name in names - set(methods) if not name.startswith("_"))


def _reject_misspelt_methods(rule: object, root: type, methods: tuple[str, ...]) -> None:
    """Rejects a method whose name is close to that of a method of `root` which the rule has not overridden."""
    free = [name for name in methods if getattr(type(rule), name) is getattr(root, name)]
    for name in _public_helpers(rule, root, methods):
        if near := difflib.get_close_matches(name, free, 1, 0.75):
            text = f"no rule has a method `{name}`, did you mean `{near[0]}`? Names of helpers begin with `_`"
            raise RuleError(text)


def _reject_unused_methods(rule: object, root: type, methods: tuple[str, ...], executed: set[CodeType]) -> None:
    """Rejects a public method that tracing did not call, and that no method in use refers to.

    References cover the helpers of code that is not traced: `__init__`, a `@live` step or a branch that is not taken.
    """
    functions = [(name, inspect.unwrap(getattr(value, "fget", value))) for name, value in _definitions(rule, root)]
    codes = [(name, function.__code__) for name, function in functions if inspect.isfunction(function)]
    owners = {"self", "cls", *(base.__name__ for base in type(rule).__mro__)}
    used: set[str] = set()
    found = {name for name, code in codes if name in methods or name.startswith("__") or code in executed}
    while found:
        used |= found
        found = {read for name, code in codes if name in found for read in _attributes(code, owners)} - used
    for name in _public_helpers(rule, root, methods):
        if name not in used:
            raise RuleError(
                f"the method `{name}` is never called, so it would have no effect; a {root.__name__} can define "
                f"{', '.join(f'`{method}`' for method in methods)}. If it is a helper, rename it to `_{name}`"
            )


def _attributes(code: CodeType, owners: set[str]) -> Iterator[str]:
    """Yields the attributes that `code` reads from `super()` or from the variables in `owners`."""
    for before, load in pairwise(i for i in dis.get_instructions(code) if i.opname != "EXTENDED_ARG"):
        if load.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR"):
            # From Python 3.13, one instruction can load two variables.
            names = before.argval[-1:] if isinstance(before.argval, tuple) else (before.argval,)
            if owners.intersection(names) or (before.opname.startswith("CALL") and "super" in code.co_names):
                yield load.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _attributes(constant, owners)
