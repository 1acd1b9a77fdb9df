"""Custom federated algorithms, written as Python classes.

Subclass `Rule` for an algorithm with a coordinator, or `PeerRule` for a decentralised one. Each method is traced
with symbolic vectors. The resulting formulas become part of the run, and simulations, coordinators and workers evaluate
them without Python. If you call the same methods with NumPy arrays or PyTorch tensors, they compute their results
eagerly.
"""

from typing import Any

from starling.deprecation import warn_renamed
from starling.rule.compiler import Plan, Rule, compile_rule
from starling.rule.formula import RuleError, dot, maximum, minimum, norm, sign, sqrt, where
from starling.rule.noise import normal_like, uniform_like
from starling.rule.peer import PeerRule, compile_peer_rule
from starling.rule.server_process import live

__all__ = [
    "PeerRule",
    "Plan",
    "Rule",
    "RuleError",
    "compile_peer_rule",
    "compile_rule",
    "dot",
    "live",
    "maximum",
    "minimum",
    "norm",
    "normal_like",
    "peer_program",
    "program",
    "sign",
    "sqrt",
    "uniform_like",
    "where",
]


def program(rule: Rule) -> dict[str, Any]:
    """Deprecated alias of `compile_rule`."""
    warn_renamed("starling.rule.program", "starling.rule.compile_rule")
    return compile_rule(rule)


def peer_program(rule: PeerRule) -> dict[str, Any]:
    """Deprecated alias of `compile_peer_rule`."""
    warn_renamed("starling.rule.peer_program", "starling.rule.compile_peer_rule")
    return compile_peer_rule(rule)
