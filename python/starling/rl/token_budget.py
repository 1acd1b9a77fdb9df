"""A token budget that carries unfinished rollouts over to later steps (C3PO++).

Paper: Ling Team, "Every Step Evolves: Scaling Reinforcement Learning for Trillion-Scale Thinking Model", 2025
(arXiv:2510.18855). Only the abstract and short summaries were available. Here, generation and training alternate in one
process, new prompts enter once per step, and a group waits for its last rollout, because advantages need all rewards.

No group is dropped or outlives its round. A round must train on all prompts that the worker assigns to it, or it
could fall below `policy.min_records`.
"""

from __future__ import annotations

from starling.rl.config import TokenBudget
from starling.rl.rollouts import Group, count_tokens, rollouts_of


def is_reached(budget: TokenBudget, pool: list[Group]) -> bool:
    """Returns whether generation may stop in a step that is not the round's last."""
    is_overdue = any(group.age >= budget.max_age and not group.is_finished for group in pool)
    return not is_overdue and count_tokens([group for group in pool if group.is_finished]) >= budget.tokens


def carry_over(pool: list[Group]) -> list[Group]:
    """Returns the unfinished groups, aged by one step."""
    groups = [group for group in pool if not group.is_finished]
    for group in groups:
        group.age += 1
    for rollout in rollouts_of(groups):
        rollout.stale = len(rollout.tokens)
    return groups
