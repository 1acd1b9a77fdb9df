"""Federated training of custom models.

`work` runs this process as a worker in a federation, and `simulate` trains with simulated clients on one machine. For
PyTorch, wrap your module in `starling.torch.Torch`. For any other framework, subclass `Model`. Importing this package
does not import PyTorch.
"""

from starling.errors import ExitError, StarlingError
from starling.launcher import simulate, work
from starling.model import Failure, Model, Tensor, Unsupported
from starling.results import plot

__all__ = ["ExitError", "Failure", "Model", "StarlingError", "Tensor", "Unsupported", "plot", "simulate", "work"]
