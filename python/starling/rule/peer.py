"""Custom decentralised algorithms.

The user writes one round in its natural order. The compiler splits that round at the exchange with the neighbours, and
produces the computation that a peer performs between two exchanges.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from starling.rule.compiler import (
    SymbolNamespace,
    check_names,
    hyperparameters,
    returned_vectors,
    trace_method,
)
from starling.rule.formula import LEAVES, ROUND_NUMBER, Formula, RuleError, Symbol
from starling.rule.trace_checks import checked_trace

# The name of the model among a peer's vectors.
MODEL = "x"
TASKS = ("train", "gradient")


class PeerOperations:
    """The `do` argument of a `PeerRule` method: records communication and local training in the graph."""

    def __init__(self, formula: Formula) -> None:
        self._formula = formula

    @property
    def lr(self) -> Any:
        """The learning rate."""
        return self._formula.node(False, "number", "do.lr")

    @property
    def round(self) -> Any:
        """The round number, from 0."""
        return self._formula.node(False, "number", ROUND_NUMBER)

    def mix(self, x: Any) -> Any:
        """Returns the average of `x` over this peer and its neighbours, using the topology's mixing weights."""
        return self._record("mix", x)

    def train(self, x: Any) -> Any:
        """Returns the weights after the local steps that start at `x`."""
        return self._record("train", x)

    def gradient(self, x: Any) -> Any:
        """Returns the mean gradient of the local steps from `x`. With `local.steps = 1`, this is
        the gradient at `x`.
        """
        return self._record("gradient", x)

    def _record(self, op: str, x: Any) -> Symbol:
        given = self._formula.to_symbol(x)
        if not given.is_vector:
            raise RuleError(f"`do.{op}` takes a vector")
        return self._formula.node(True, op, given.at)


class PeerRule:
    """Base class for a custom decentralised algorithm, written from the point of view of one peer.

    The default methods implement D-PSGD. Numeric attributes are hyperparameters, which the run file can set under
    `[algorithm]`. The peer stores the vectors that `round` returns, and provides them as `own.NAME` in the next round.
    `own.x` is the model.

    The `do` argument provides communication and training:

    * `do.mix(v)` is the average of `v` over this peer and its neighbours, using the topology's mixing weights.
    * `do.train(v)` is the result of the local steps that start at `v`.
    * `do.gradient(v)` is the mean gradient of those steps. With `local.steps = 1`, it is the gradient at `v`.
    * `do.lr` is the learning rate.
    * `do.round` is the round number, from 0.

    Example:
        >>> from starling.rule import PeerRule
        >>> class PartialMixing(PeerRule):
        ...     trust = 0.5
        ...     def round(self, own, do):
        ...         trained = do.train(own.x)
        ...         return {"x": trained + self.trust * (do.mix(trained) - trained)}
    """

    def begin(self, own: Any, do: Any) -> Mapping[str, Any]:
        """Initialises the peer's state before its first round.

        Args:
            own: The peer's vectors. Only the model, `own.x`, is available.
            do: The peer's operations. `begin` must not mix. It may train once, but only if `round` mixes before it
                trains.

        Returns:
            Initial vectors by name, other than `x`. Vectors that are not returned start at zero.
        """
        return {}

    def round(self, own: Any, do: Any) -> Mapping[str, Any]:
        """Defines one round, which must train once and exchange once.

        Several `do.mix` calls count as one exchange if none depends on the result of another.

        Args:
            own: The vectors that the previous round returned.
            do: The peer's operations.

        Returns:
            The vectors to store, by name. They must include the model, `x`.
        """
        return {MODEL: do.mix(do.train(own.x))}


@dataclass
class _TracedMethod:
    """A traced method: its graph, its outputs, its mixing and training nodes, and the `own` vectors that it reads."""

    formula: Formula
    outs: dict[str, int]
    mixes: list[int]
    trains: list[int]
    read: set[str]

    def argument(self, at: int) -> int:
        operand = self.formula.nodes[at][1]
        assert isinstance(operand, int)
        return operand


def compile_peer_rule(rule: PeerRule) -> dict[str, Any]:
    """Traces and validates a decentralised rule. The `starling` binary does this when it loads a run file.

    Args:
        rule: An instance of a `PeerRule` subclass.

    Returns:
        The rule's name, hyperparameters and formulas, as a JSON-serialisable dictionary.

    Raises:
        RuleError: If the rule is invalid.

    Example:
        >>> from starling.rule import PeerRule, compile_peer_rule
        >>> sorted(compile_peer_rule(PeerRule()))
        ['first', 'keys', 'name', 'next']
    """
    return checked_trace(rule, PeerRule, ("begin", "round"), lambda: _PeerCompiler(rule).compile())


class _PeerCompiler:
    """Splits a traced round at its exchange, into the steps before the first exchange and between later ones."""

    def __init__(self, rule: PeerRule) -> None:
        self.rule = rule
        self.noise_streams = itertools.count()
        self.round, self.begin = self._trace("round"), self._trace("begin")
        self._check()
        nodes = self.round.formula.nodes
        # Nodes that depend on this round's exchange, and so are computed after it.
        self.late = _descendants(self.round.formula, self.round.mixes)
        self.trains_late = self.round.trains[0] in self.late
        if self.begin.trains and not self.trains_late:
            raise RuleError("`begin` may train only if `round` mixes before it trains")
        reached = _ancestors(self.round.formula, [self.round.outs[MODEL]])
        of_model = [at for at in self.round.mixes if at in reached]
        if not of_model:
            raise RuleError(f"`{MODEL}` does not depend on what is mixed: peers would never agree")
        others = [at for at in self.round.mixes if at != of_model[0]]
        self.names = {of_model[0]: MODEL} | {at: f"y{number}" for number, at in enumerate(others, 1)}
        # Vectors that are computed before the exchange and needed after it.
        kept, wanted = set(), set(self.round.outs.values())
        for at in reversed(range(len(nodes))):
            if at not in wanted or at in self.names:
                continue
            if self.round.formula.are_vectors[at] and at not in self.late:
                kept.add(at)
            else:
                wanted.update(self.round.formula.operands(at))
        self.kept = {at: f"k{number}" for number, at in enumerate(sorted(kept), 1)}

    def _trace(self, method: str) -> _TracedMethod:
        formula = Formula(self.noise_streams)
        own = SymbolNamespace(formula, "own")
        outs = returned_vectors(formula, method, trace_method(self.rule, formula, method, own, PeerOperations(formula)))
        ends = {name: end.at for name, end in outs.items()}
        reached = _ancestors(formula, ends.values())
        of = {op: [at for at in sorted(reached) if formula.nodes[at][0] == op] for op in ("mix", *TASKS)}
        return _TracedMethod(formula, ends, of["mix"], sorted(of["train"] + of["gradient"]), own._read)

    def _check(self) -> None:
        names = set(self.round.outs)
        if MODEL not in names:
            raise RuleError(f"`round` returns no `{MODEL}`: the model would never move")
        if MODEL in self.begin.outs:
            raise RuleError(f"`begin` must not return `{MODEL}`, because the run provides the initial model")
        check_names("own", self.round.read, names)
        check_names("own", self.begin.read, [MODEL])
        if strange := sorted(set(self.begin.outs) - names):
            raise RuleError(f"`begin` has `{strange[0]}`, which `round` does not return")
        waits = _descendants(self.round.formula, self.round.mixes)
        twice = any(self.round.argument(at) in waits for at in self.round.mixes)
        if len(self.round.trains) != 1 or not self.round.mixes or twice:
            raise RuleError("a round of peers trains once and exchanges once")
        if self.begin.mixes or len(self.begin.trains) > 1:
            raise RuleError("`begin` trains once at most, and exchanges nothing")

    def compile(self) -> dict[str, Any]:
        return {
            "name": type(self.rule).__name__,
            "keys": hyperparameters(self.rule),
            "first": self._first(),
            "next": self._next(),
        }

    def _first(self) -> dict[str, Any]:
        formula = Formula()
        model = formula.node(True, "vector", f"mixed.{MODEL}")
        places: dict[int, Symbol] = {}
        self._bind_state(self.begin, {MODEL: model}, formula, places)
        start, task = model, "train"
        for at in self.begin.trains:
            (start,) = _copy_subgraph(self.begin.formula, formula, [self.begin.argument(at)], places)
            task = self.begin.formula.nodes[at][0]
            places[at] = formula.node(True, "vector", "trained")
        ends = _copy_subgraph(self.begin.formula, formula, self.begin.outs.values(), places)
        own = {MODEL: model} | dict(zip(self.begin.outs, ends, strict=True))
        return self._step(formula, own, None if not self.trains_late else (start, task))

    def _next(self) -> dict[str, Any]:
        formula, read = Formula(), self.round
        places = {at: formula.node(True, "vector", f"mixed.{name}") for at, name in self.names.items()}
        places |= {at: formula.node(True, "vector", f"kept.{name}") for at, name in self.kept.items()}
        for at, node in enumerate(read.formula.nodes):
            if node == ["number", ROUND_NUMBER]:  # The part after an exchange is computed in the next round.
                places[at] = formula.node(False, "number", ROUND_NUMBER) - 1
        trained = None
        if self.trains_late:
            trained = self._train(formula, places)
        else:
            # The round whose exchange has just finished uses its own learning rate, not that of the next round.
            rates = [at for at, node in enumerate(read.formula.nodes) if node == ["number", "do.lr"]]
            places |= {at: formula.node(False, "number", "do.lr_before") for at in rates}
        ends = _copy_subgraph(read.formula, formula, read.outs.values(), places)
        return self._step(formula, dict(zip(read.outs, ends, strict=True)), trained)

    def _train(self, formula: Formula, places: dict[int, Symbol]) -> tuple[Symbol, str]:
        (at,) = self.round.trains
        (start,) = _copy_subgraph(self.round.formula, formula, [self.round.argument(at)], places)
        places[at] = formula.node(True, "vector", "trained")
        return start, self.round.formula.nodes[at][0]

    def _step(self, formula: Formula, own: Mapping[str, Symbol], trained: tuple[Symbol, str] | None) -> dict[str, Any]:
        """Builds the formulas for the vectors that a peer with the state `own` sends and keeps."""
        places: dict[int, Symbol] = {}
        self._bind_state(self.round, own, formula, places)
        start, task = trained or self._train(formula, places)
        sent = _copy_subgraph(self.round.formula, formula, map(self.round.argument, self.names), places)
        kept = _copy_subgraph(self.round.formula, formula, self.kept, places)
        out = dict(zip(self.names.values(), sent, strict=True)) | {"start": start}
        return {
            "task": task,
            "formulas": formula.serialise(out=out, keep=dict(zip(self.kept.values(), kept, strict=True))),
        }

    def _bind_state(
        self, read: _TracedMethod, own: Mapping[str, Symbol], formula: Formula, places: dict[int, Symbol]
    ) -> None:
        """Substitutes the given vectors for the `own.NAME` inputs of a traced method."""
        for at, (op, *operands) in enumerate(read.formula.nodes):
            if op == "vector" and operands[0].startswith("own."):
                name = operands[0].removeprefix("own.")
                places[at] = own[name] if name in own else formula.node(True, "vector", "zeros")


def _ancestors(formula: Formula, ends: Iterable[int], places: Iterable[int] = ()) -> set[int]:
    """Returns the nodes that `ends` depend on. The search stops at the nodes in `places`."""
    reached, known = set(ends), set(places)
    for at in reversed(range(len(formula.nodes))):
        if at in reached and at not in known:
            reached.update(formula.operands(at))
    return reached


def _descendants(formula: Formula, on: Iterable[int]) -> set[int]:
    """Returns the nodes in `on` and all nodes that depend on them."""
    found = set(on)
    for at in range(len(formula.nodes)):
        if found.intersection(formula.operands(at)):
            found.add(at)
    return found


def _copy_subgraph(source: Formula, target: Formula, ends: Iterable[int], places: dict[int, Symbol]) -> list[Symbol]:
    """Copies the subgraph of `ends` to `target`. `places` maps the nodes that are already there, and is updated."""
    wanted = list(ends)
    for at in sorted(_ancestors(source, wanted, places) - places.keys()):
        op, *operands = source.nodes[at]
        there = operands if op in LEAVES else [places[operand].at for operand in operands]
        places[at] = target.node(source.are_vectors[at], op, *there)
    return [places[at] for at in wanted]
