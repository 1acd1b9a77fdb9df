"""Per-record gradients of equally shaped records in one `vmap` call.

Each record must get the gradient that it would get alone. Plain `vmap` does not provide that: its dropout depends on
the position in the batch, it cannot evaluate an `if` on a tensor, and it skips some range checks.
"""

from __future__ import annotations

import inspect
import random
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from starling.torch.data import map_leaves
from starling.torch.ghost_clipping import LinearFactors, OuterProducts
from starling.torch.records import Record, tensors_of

Loss = Callable[[Any, Any], Tensor]

_DROPOUTS = (F.dropout, F.dropout1d, F.dropout2d, F.dropout3d)
_SIGNATURES = {f: inspect.signature(f) for f in (*_DROPOUTS, F.cross_entropy, F.nll_loss, F.embedding)}


class GroupGradients(NamedTuple):
    """Gradients and losses with one row per record, and the outcomes of the conditions that the model tested."""

    gradients: list[Tensor | OuterProducts]
    losses: Tensor
    branches: tuple[bool, ...]

    def record(self, position: int) -> list[Tensor]:
        """Returns the gradient of one record."""
        return [g[position] if isinstance(g, Tensor) else g.record(position) for g in self.gradients]


class Divergence(BaseException):
    """The records of a group take different branches. It is no `Exception`, so that a model does not catch it."""

    def __init__(self, outcomes: list[bool]) -> None:
        super().__init__()
        self.outcomes = outcomes


def group_gradients(
    module: nn.Module, loss: Loss, records: Sequence[Record], factored: frozenset[int] = frozenset()
) -> GroupGradients:
    """Computes the gradients of records that have the same signature.

    `factored` holds the indices of the trainable parameters whose gradients are returned as `OuterProducts`.

    Raises:
        NotFactorable: If some of those gradients do not have that form.
        Divergence: If the group has to be split.
        Exception: If `vmap` cannot run the model, or one of the records is invalid.
    """
    # The parameters are replaced for the whole loss, so that a penalty on `model.weight` has a gradient.
    whole = _ModuleWithLoss(module, loss)
    parameters = {name: p.detach() for name, p in whole.named_parameters() if p.requires_grad}
    device = next(iter(parameters.values())).device
    factors = LinearFactors({index: p for index, p in enumerate(parameters.values()) if index in factored})
    variables = [p.new_zeros(len(p)) if index in factored else p for index, p in enumerate(parameters.values())]
    mode = _PerRecordMode([record.seed for record in records], device, factors)

    def record_loss(variables: list[Tensor], tensors: list[Tensor], position: Tensor) -> Any:
        remaining = iter(tensors)
        batch = map_leaves(records[0].batch, lambda leaf: None if leaf is None else next(remaining))
        mode.position = position
        factors.start_forward({index: variables[index] for index in factored})
        weights = {name: factors.weights.get(index, variables[index]) for index, name in enumerate(parameters)}
        with mode:
            return torch.func.functional_call(whole, weights, (batch,)), factors.finish_forward()

    stacked = [torch.stack(parts) for parts in zip(*(tensors_of(record.batch) for record in records), strict=True)]
    each = torch.func.vmap(
        torch.func.grad_and_value(record_loss, has_aux=True), in_dims=(None, 0, 0), randomness="error"
    )
    generators = _python_generator_states()
    gradients, (losses, inputs) = each(variables, stacked, torch.arange(len(records), device=device))
    if _python_generator_states() != generators:
        raise RuntimeError("the loss draws from `random` or NumPy, which would give all records the same numbers")
    factors.reject_other_uses(losses)
    if losses.requires_grad:
        raise RuntimeError("the loss holds a reference to a parameter instead of reading it from the module")
    gradients = [OuterProducts(g, inputs[index]) if index in factored else g for index, g in enumerate(gradients)]
    return GroupGradients(gradients, losses, tuple(mode.branches))


class IndexChecks(TorchFunctionMode):
    """Checks labels and token ids before a kernel sees them: on a GPU, a failed check disables the whole process."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        invalid = _invalid_indices(func, args, kwargs)
        if invalid is not None and self._truth(invalid.any()):
            raise IndexError(f"`{func.__name__}` was given an index that is out of range")
        return func(*args, **kwargs)

    def _truth(self, condition: Tensor) -> bool:
        return bool(condition)


class _PerRecordMode(IndexChecks):
    """Makes dropout and conditions behave under `vmap` as they do for each record alone."""

    # The record's position in the group, as a tensor that `vmap` maps over.
    position: Tensor

    def __init__(self, seeds: list[int], device: torch.device, factors: LinearFactors) -> None:
        super().__init__()
        self._seeds, self._device, self._factors = seeds, device, factors
        self._generator_states: list[Tensor] = []
        self.branches: list[bool] = []

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is Tensor.__bool__:
            self.branches.append(self._truth(args[0]))
            return self.branches[-1]
        if func is F.linear:
            return self._factors.linear(*args, **kwargs)
        if func in _DROPOUTS:
            return self._dropout(func, **_arguments(func, args, kwargs))
        if func is F.scaled_dot_product_attention and (args[4] if len(args) > 4 else kwargs.get("dropout_p")):
            return self._attention(*args, **kwargs)
        return super().__torch_function__(func, types, args, kwargs)

    def _truth(self, condition: Tensor) -> bool:
        outcomes: list[bool] = []

        def read(values: Tensor) -> Tensor:
            outcomes.extend(bool(value) for value in values)
            return torch.zeros(len(values))

        self._outside_vmap(read, condition.detach().bool() & (self.position >= 0))
        if len(set(outcomes)) > 1:
            raise Divergence(outcomes)
        return outcomes[0]

    def _dropout(self, func: Any, input: Tensor, p: float, training: bool = True, inplace: bool = False) -> Tensor:
        if not training or p == 0:
            return input
        shape, dtype = input.shape, input.dtype

        def draw(_: Tensor) -> Tensor:
            ones = torch.ones(shape, dtype=dtype, device=self._device)
            return torch.stack(self._for_each_record(lambda: func(ones, p)))

        masks = self._outside_vmap(draw, self.position)
        return input.mul_(masks) if inplace else input * masks

    def _attention(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_mask: Tensor | None = None,
        dropout_p: float = 0.0,
        is_causal: bool = False,
        scale: float | None = None,
        enable_gqa: bool = False,
    ) -> Tensor:
        """`scaled_dot_product_attention`, written out so that its dropout is per record."""
        if enable_gqa:
            key, value = (x.repeat_interleave(query.size(-3) // x.size(-3), -3) for x in (key, value))
        scores = (query * (query.size(-1) ** -0.5 if scale is None else scale)) @ key.transpose(-2, -1)
        if is_causal:
            attn_mask = torch.ones(scores.shape[-2:], dtype=torch.bool, device=scores.device).tril()
        if attn_mask is not None:
            scores = scores.masked_fill(~attn_mask, -torch.inf) if attn_mask.dtype == torch.bool else scores + attn_mask
        return self._dropout(F.dropout, scores.softmax(-1), dropout_p) @ value

    def _for_each_record(self, draw: Callable[[], Tensor]) -> list[Tensor]:
        """Calls `draw` with PyTorch's global generator in the state that each record has reached."""
        is_cuda = self._device.type == "cuda"
        generator = torch.cuda.default_generators[self._device.index] if is_cuda else torch.default_generator
        states = self._generator_states
        if not states:
            states += [generator.manual_seed(seed).get_state() for seed in self._seeds]
        drawn = []
        for position, state in enumerate(states):
            generator.set_state(state)
            drawn.append(draw())
            states[position] = generator.get_state()
        return drawn

    @staticmethod
    def _outside_vmap(function: Callable[[Tensor], Tensor], tensor: Tensor) -> Tensor:
        result: Tensor = _OutsideVmap.apply(function, tensor)
        return result


class _OutsideVmap(torch.autograd.Function):
    """Applies a function to the values of all records at once. Its argument and result have one row per record."""

    @staticmethod
    def forward(function: Any, tensor: Tensor) -> Tensor:
        raise RuntimeError("expected a tensor that `vmap` maps over")

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Any) -> None:
        ctx.mark_non_differentiable(output)

    @staticmethod
    def vmap(info: Any, in_dims: Any, *args: Any) -> tuple[Tensor, int]:
        function, tensor = args
        return function(tensor.movedim(in_dims[1], 0)), 0


class _ModuleWithLoss(nn.Module):
    def __init__(self, module: nn.Module, loss: Loss) -> None:
        super().__init__()
        self.module, self._loss = module, loss

    def forward(self, batch: Any) -> Tensor:
        return self._loss(self.module, batch)


def _arguments(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    bound = _SIGNATURES[func].bind(*args, **kwargs)
    bound.apply_defaults()
    return dict(bound.arguments)


def _invalid_indices(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor | None:
    """Marks the indices that are out of range, for the functions that take labels or token ids."""
    ignored = None
    if func is F.cross_entropy or func is F.nll_loss:
        given = _arguments(func, args, kwargs)
        scores, indices, ignored = given["input"], given["target"], given["ignore_index"]
        count = scores.size(min(1, scores.ndim - 1))
    elif func is F.embedding:
        given = _arguments(func, args, kwargs)
        indices, count = given["input"], len(given["weight"])
    elif func is F.one_hot:
        indices, count = args[0], args[1] if len(args) > 1 else kwargs.get("num_classes", -1)
    else:
        return None
    if indices.is_floating_point() or count < 0:
        return None
    invalid: Tensor = (indices < 0) | (indices >= count)
    return invalid if ignored is None else invalid & (indices != ignored)


def _python_generator_states() -> Any:
    if numpy := sys.modules.get("numpy"):
        _, key, *rest = numpy.random.get_state()
        return random.getstate(), key.tobytes(), rest
    return random.getstate()
