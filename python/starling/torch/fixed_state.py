"""The parts of a module that are not sent: frozen parameters, buffers that cannot be averaged, and extra state.

They must be equal on all workers and must not change during a run. Otherwise the exported model would differ from
the trained one.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from starling.model import Failure
from starling.torch.fingerprints import buffer_fingerprint, checksum, parameter_fingerprint

# Marks a fixed buffer among the `frozen` entries of a weights file, as in the binary's `spec::FIXED_BUFFER_PREFIX`.
BUFFER_PREFIX = "buffer:"
EXTRA_STATE = "_extra_state"
# BatchNorm's step counter, which each worker advances for itself.
COUNTER = "num_batches_tracked"


class _Baseline(NamedTuple):
    """A value at the start of a run. `fingerprint` is used after a cast to another precision."""

    dtype: torch.dtype | None
    checksum: object
    fingerprint: str

    def matches(self, value: Any) -> bool:
        if getattr(value, "dtype", None) == self.dtype:
            return checksum(value) == self.checksum
        return buffer_fingerprint(value) == self.fingerprint


class FixedState:
    """Fingerprints the values of a module that are not sent, and detects changes to them."""

    def __init__(self, module: nn.Module, sent: Collection[str]) -> None:
        self._module, self._sent = module, set(sent)
        self._baselines: dict[str, _Baseline] = {}
        # The initial fingerprints of non-persistent buffers that training has changed, such as caches.
        self._caches: dict[str, str] = {}

    def parameter_fingerprints(self) -> list[tuple[str, str]]:
        """Returns the name and fingerprint of each frozen parameter."""
        return [(name, parameter_fingerprint(p)) for name, p in self._parameters()]

    def buffer_fingerprints(self) -> list[tuple[str, str]]:
        """Returns the name and fingerprint of each fixed buffer and each extra state."""
        return [(name, self._caches.get(name) or buffer_fingerprint(value)) for name, value in self._buffers()]

    def watch(self) -> None:
        """Takes the current values as those that `check` expects."""
        self._baselines = {
            name: _Baseline(getattr(value, "dtype", None), checksum(value), buffer_fingerprint(value))
            for name, value in [*self._parameters(), *self._buffers()]
            if name not in self._caches
        }

    def check(self) -> None:
        """Raises `Failure` if a frozen parameter, a persistent buffer or an extra state has changed since `watch`."""
        if not self._baselines:
            return
        parameters = dict(self._parameters())
        values = {**parameters, **dict(self._buffers())}
        for name, baseline in list(self._baselines.items()):
            if name in values and baseline.matches(values[name]):
                continue
            if name in parameters:
                raise Failure(
                    f"the frozen parameter `{name}` changed during the run, but only parameters that had "
                    "`requires_grad` at its start are sent; set `requires_grad` before the run, or register it as a "
                    "buffer if it changes without gradients",
                    "model",
                )
            if name in map(plain_name, self._module.state_dict()):
                raise Failure(
                    f"`{name}` changed during the run, but it cannot be averaged, so the exported model would lack the "
                    "change; keep the value in a finite floating-point buffer, or in a buffer with `persistent=False` "
                    "if the trained model does not need it",
                    "model",
                )
            self._caches[name] = self._baselines.pop(name).fingerprint
            text = f"the non-persistent buffer `{name}` changed during the run; it is neither sent nor exported"
            print(f"warning: {text}; register it with `persistent=True` if the trained model needs it", file=sys.stderr)

    def _parameters(self) -> Iterator[tuple[str, Tensor]]:
        for name, p in self._module.named_parameters():
            # peft keeps the untrained original of a layer that it trains, and never uses it.
            if plain_name(name) not in self._sent and ".original_module." not in name:
                yield plain_name(name), p

    def _buffers(self) -> Iterator[tuple[str, Any]]:
        for name, buffer in self._module.named_buffers():
            if plain_name(name) not in self._sent and not name.endswith(COUNTER) and not nn.parameter.is_lazy(buffer):
                yield plain_name(name), buffer
        for name, layer in layers_with_extra_state(self._module).items():
            yield name, layer.get_extra_state()


def layers_with_extra_state(module: nn.Module) -> dict[str, nn.Module]:
    """Returns the layers that implement `get_extra_state`, by the key of that state in `state_dict()`."""
    return {
        plain_name(f"{name}.{EXTRA_STATE}" if name else EXTRA_STATE): layer
        for name, layer in module.named_modules()
        if type(layer).get_extra_state is not nn.Module.get_extra_state
    }


def plain_name(name: str) -> str:
    """Removes the prefix that `torch.compile` adds to a name, because other workers may not compile the model."""
    return name.replace("_orig_mod.", "")
