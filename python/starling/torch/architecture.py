"""Identifies a module's layers, including those without weights."""

import hashlib

from torch import nn


def architecture_fingerprint(module: nn.Module) -> str:
    """Hashes the name and class of each layer, and the settings of PyTorch's own, such as a dropout rate."""
    digest = hashlib.sha256()
    for name, layer in module.named_modules():
        # Another layer's description may hold an address or a trained value.
        settings = layer.extra_repr() if type(layer).__module__.startswith("torch.nn.modules.") else ""
        digest.update(f"{name} {type(layer).__name__}({settings})\n".encode())
    return digest.hexdigest()
