"""Keeps the reference model of a TRL trainer, such as `DPOTrainer`, at the weights that the run starts from.

TRL copies the reference from the script's model. A run may start from other weights, such as those of an SFT run.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from starling.torch.fingerprints import checksum
from starling.torch.fixed_state import plain_name

REMEDY = "load the run's initial weights with `starling.torch.load` before you create the trainer"


class ReferencePolicy:
    """The reference of a trainer that has the attribute `ref_model`. One that differs from the model is left alone."""

    def __init__(self, trainer: Any) -> None:
        self._model, self._reference = trainer.model, trainer.ref_model
        self._script_checksums = _checksums(self._model)
        self._is_copy = self._reference is None or _have_equal_weights(self._model, self._reference)
        is_precomputed = getattr(trainer.args, "precompute_ref_log_probs", False)
        self._is_replaceable = self._reference is not None and not is_precomputed
        self._script_weights: dict[str, Tensor] = {}
        # The run's initial weights, and those that the current client has adopted. Each is `None` until it is known,
        # and empty if the script's weights apply.
        self._initial: dict[str, Tensor] | None = None
        self._adopted: dict[str, Tensor] | None = None

    def state_dict(self) -> dict[str, Any]:
        return {"adopted": self._adopted}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._adopted = state["adopted"]
        self._load(self._adopted or self._script_weights)

    def end_run(self) -> None:
        """Forgets the run's initial weights."""
        self._initial = None

    def begin_round(self, round: int) -> None:
        """Sets the reference in a client's first round. The model must hold the global weights."""
        if self._adopted is None and self._is_copy:
            if self._initial is None:
                self._initial = self._find_initial_weights(round)
            self._adopted = self._initial
            self._load(self._adopted)

    def begin_evaluation(self, warn: Callable[[str], None]) -> None:
        """Warns if the site has not seen the run's initial weights. The model must hold the global weights."""
        if self._adopted is None and self._is_copy and _checksums(self._model) != self._script_checksums:
            warn(
                "the reference model keeps the script's weights: this site evaluates before it has trained; "
                f"if the run started from other weights, its metrics are wrong, so {REMEDY}"
            )

    def _find_initial_weights(self, round: int) -> dict[str, Tensor]:
        if _checksums(self._model) == self._script_checksums:
            return {}
        if round == 0 and self._is_replaceable:
            print("starling: the trainer's reference model now holds the run's initial weights", file=sys.stderr)
            return _copy_weights(self._model)
        if round == 0:
            cause = "the run starts from other weights, but an adapter's or a precomputed reference cannot be replaced;"
        else:
            cause = "this site missed round 0; if the run started from other weights,"
        print(f"warning: the reference model keeps the script's weights: {cause} {REMEDY}", file=sys.stderr)
        return {}

    @torch.no_grad()
    def _load(self, weights: dict[str, Tensor]) -> None:
        if weights:
            self._script_weights = self._script_weights or _copy_weights(self._reference)
            for name, tensor in _tensors(self._reference).items():
                tensor.copy_(weights[name])


def _tensors(module: nn.Module) -> dict[str, Tensor]:
    return {plain_name(name): value for name, value in module.state_dict().items() if isinstance(value, Tensor)}


def _copy_weights(module: nn.Module) -> dict[str, Tensor]:
    return {name: tensor.to("cpu", copy=True) for name, tensor in _tensors(module).items()}


def _have_equal_weights(model: nn.Module, reference: nn.Module) -> bool:
    first, second = _tensors(model), _tensors(reference)
    return first.keys() == second.keys() and all(torch.equal(first[name].to(x), x) for name, x in second.items())


def _checksums(module: nn.Module) -> list[object]:
    # A new LoRA adapter has a random A at each site, which has no effect while B is zero.
    return [checksum(p) for name, p in module.named_parameters() if p.requires_grad and "lora_A" not in name]
