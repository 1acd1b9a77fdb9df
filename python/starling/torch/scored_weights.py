"""Verifies that an evaluation scores the global weights.

Weight averaging swaps in other weights and restores them afterwards, so a comparison at the end would miss it. Each
tensor is therefore also compared when its layer is first called. A layer may change its own weights in its forward
pass, as under a norm constraint, because the exported model does the same.

`forward` may also swap weights or call a copy of a layer. That is refused if local training produced those weights.
Otherwise it may be quantisation or a frozen teacher, and causes a warning.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from starling.model import Failure
from starling.torch.fixed_state import plain_name
from starling.torch.local_copies import LocalCopies

# The class of a layer and the shapes of its parameters.
_Signature = tuple[type, tuple[torch.Size, ...]]


class WrongWeights(Failure):
    """The metrics describe other weights than those of the run's model."""

    def __init__(self, cause: str) -> None:
        super().__init__(
            f"the evaluation did not score the global weights: {cause}; evaluate the module as it is, and use "
            "`[average]` in the run file for a moving average of the weights",
            "model",
        )


class _Expected(NamedTuple):
    """The value of a layer's tensor before the evaluation. For a sharded tensor, it is this rank's shard."""

    layer: nn.Module
    attribute: str
    value: Tensor
    is_sharded: bool
    may_change: bool

    def matches(self, layer: nn.Module) -> bool:
        found: Any = getattr(layer, self.attribute, None)
        if self.is_sharded:
            if not hasattr(found, "to_local"):
                return True  # FSDP has replaced the shard with the gathered tensor.
            found = found.detach().to_local()
        if not isinstance(found, Tensor) or found.shape != self.value.shape:
            return False
        value = self.value.to(found.device, found.dtype)  # A trainer may move or cast the module.
        return torch.equal(found, value) or torch.allclose(found, value, rtol=0, atol=0, equal_nan=True)


class ScoredWeights:
    """Compares a module's federated tensors with the values that they have when this object is created."""

    def __init__(
        self, module: nn.Module, names: Collection[str], local: LocalCopies, warn: Callable[[str], None]
    ) -> None:
        self._local, self._warn = local, warn
        self._layers = {id(layer): layer for layer in module.modules()}
        self._expected = dict(_snapshot(module, set(names)))
        # The tensors of the layers that have not been called, and of those that are in their first call.
        self._uncalled: dict[int, list[str]] = {}
        self._running: dict[int, list[str]] = {}
        for name, expected in self._expected.items():
            self._uncalled.setdefault(id(expected.layer), []).append(name)
        self._names = dict(self._uncalled)
        self._alike: dict[_Signature, list[int]] = {}
        for key in self._names:
            self._alike.setdefault(_signature(self._layers[key]), []).append(key)
        # Called copies with other weights, and layers that had other weights in every call so far. The flag is set if
        # local training produced those weights.
        self._copies: dict[_Signature, bool] = {}
        self._swapped: dict[int, bool] = {}
        self._called: set[int] = set()
        self._self_modified: set[str] = set()
        self._replaced: list[str] = []
        self._has_used_weights = False
        self._thread = threading.get_ident()

    @contextmanager
    def verified(self) -> Iterator[None]:
        """Raises `WrongWeights` after the block. An error inside it would leave other ranks waiting."""
        with ExitStack() as hooks:
            if not any(hasattr(layer, "_orig_mod") for layer in self._layers.values()):  # Hooks cause recompilation.
                hooks.enter_context(register_module_forward_pre_hook(self._before_call))
                hooks.enter_context(register_module_forward_hook(self._after_call))
            yield
        self.compare()
        if self._replaced:
            raise WrongWeights(f"`{self._replaced[0]}` was changed by a callback, a hook, the optimiser or `measure`")
        if self._copies and not self._has_used_weights:
            raise WrongWeights("it called a copy of the module that has other weights")
        self._check_substitutes()

    def _check_substitutes(self) -> None:
        doubts = []
        for key, is_local in self._swapped.items():
            name = self._names[key][0]
            if is_local:
                raise WrongWeights(f"`forward` replaced `{name}` with a copy from this site's training")
            if self._self_modified.isdisjoint(self._names[key]):
                doubts.append(f"`forward` replaced `{name}` and then restored it")
        for signature, is_local in self._copies.items():
            alike = self._alike[signature]
            unused = [key for key in alike if key not in self._called]
            name = self._names[(unused or alike)[0]][0]
            if is_local and unused == alike:
                raise WrongWeights(f"it used a copy from this site's training instead of `{name}`")
            if is_local or unused:
                doubts.append(f"it called a layer outside the module that looks like a copy of `{name}`")
        if doubts:
            self._warn(
                f"the evaluation may not score the global weights: {doubts[0]}; if the other weights come from local "
                "training, as a moving average does, metrics that use them do not describe the run's model"
            )

    def compare(self) -> None:
        """Compares all parameters now, which also covers those that are used without a call of their layer."""
        constant = (name for name, expected in self._expected.items() if not expected.may_change)
        self._replaced += self._changed(name for name in constant if name not in self._self_modified)

    def _changed(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if not self._expected[name].matches(self._expected[name].layer)]

    def _before_call(self, layer: nn.Module, _inputs: Any) -> None:
        if torch.compiler.is_compiling() or threading.get_ident() != self._thread:
            return
        if id(layer) in self._swapped and not self._has_other_parameters(layer):
            del self._swapped[id(layer)]
        if id(layer) in self._called:
            return
        self._called.add(id(layer))
        if id(layer) in self._layers:
            names = [name for part in layer.modules() for name in self._uncalled.pop(id(part), ())]
            self._running[id(layer)] = names
            self._replaced += self._changed(names)
            self._has_used_weights |= bool(names)
            if self._has_other_parameters(layer):
                self._swapped[id(layer)] = self._local.is_source_of(layer)
        else:
            self._compare_copy(layer)

    def _has_other_parameters(self, layer: nn.Module) -> bool:
        names = self._names.get(id(layer), ())
        return bool(self._changed(name for name in names if not self._expected[name].may_change))

    def _after_call(self, layer: nn.Module, _inputs: Any, _output: Any) -> None:
        if not torch.compiler.is_compiling() and id(layer) in self._running:
            self._self_modified.update(self._changed(self._running.pop(id(layer))))

    def _compare_copy(self, layer: nn.Module) -> None:
        """Compares a layer outside the module with the module's layers of the same class and shape."""
        signature = _signature(layer)
        if not signature[1] or signature not in self._alike or self._copies.get(signature):
            return
        is_local = self._local.is_local(layer)
        if is_local or signature not in self._copies:
            alike = (self._names[key] for key in self._alike[signature])
            if not any(all(self._expected[name].matches(layer) for name in names) for names in alike):
                self._copies[signature] = is_local


def _signature(layer: nn.Module) -> _Signature:
    return type(layer), tuple(p.shape for p in layer.parameters(recurse=False) if not nn.parameter.is_lazy(p))


def _snapshot(module: nn.Module, names: set[str]) -> Iterator[tuple[str, _Expected]]:
    for prefix, layer in module.named_modules():
        tensors: dict[str, Any] = dict([*layer._parameters.items(), *layer._buffers.items()])
        for attribute, tensor in tensors.items():
            name = plain_name(f"{prefix}.{attribute}" if prefix else attribute)
            if name.replace("_checkpoint_wrapped_module.", "") in names or name in names:
                is_sharded = hasattr(tensor, "to_local")
                value = (tensor.detach().to_local() if is_sharded else tensor.detach()).to("cpu", copy=True)
                # Any batch may update a quantisation observer, or renormalise the rows of an embedding.
                may_change = attribute in layer._buffers or getattr(layer, "max_norm", None) is not None
                yield name, _Expected(layer, attribute, value, is_sharded, may_change)
