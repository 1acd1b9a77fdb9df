"""Federated reinforcement learning for language models, with verifiable rewards.

`GRPO` wraps a Hugging Face causal language model, a site's prompts and its reward function. Install the dependencies
with `pip install "./python[rl]"`.
"""

from starling.extras import needs_extra

with needs_extra("rl"):
    import torch as _torch  # noqa: F401

from starling.rl.config import HORA, PREPO, GRPOConfig, IcePop, TokenBudget
from starling.rl.evaluation import evaluate
from starling.rl.grpo import GRPO
from starling.rl.local_round import StepStats

__all__ = ["GRPO", "HORA", "PREPO", "GRPOConfig", "IcePop", "StepStats", "TokenBudget", "evaluate"]
