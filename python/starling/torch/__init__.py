"""Federated training of PyTorch models.

`Torch` wraps a module, its loss and its data, and trains it with the run's algorithm. `Own` and `rounds` federate an
existing training loop instead. `Masked` learns N:M sparsity masks for a trained network.
"""

try:
    import torch as _torch  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("PyTorch is not installed: pip install torch", name="torch") from error

from starling.torch.files import load, save
from starling.torch.loop import Own, rounds, simulated_rounds
from starling.torch.masks import Masked, mask_loss
from starling.torch.torch_model import Torch

__all__ = ["Masked", "Own", "Torch", "load", "mask_loss", "rounds", "save", "simulated_rounds"]
