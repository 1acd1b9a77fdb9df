"""Decides which stock callbacks of Lightning and Transformers can be federated.

A callback is supported if several rounds at one site give the weights of uninterrupted training. Classes are matched by
name, because Lightning has two distributions.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from starling.model import Unsupported

FRAMEWORKS = ("lightning", "lightning_fabric", "pytorch_lightning", "transformers")

_STOPS = "it would stop one site on its local scores; set `evaluation.best` and `evaluation.stop` in the run file"
_AVERAGES = "it would replace the global weights with one site's average; use `[average]` in the run file"
_TUNES = "it would search again in each round; run the `Tuner` on a separate trainer first"
# The reason and the remedy for each refused class. They also apply to its subclasses.
REFUSED = {
    "BaseFinetuning": "it changes which parameters the optimiser holds; train the head in one run, and start a second "
    "run from its weights",
    "BatchSizeFinder": _TUNES,
    "EarlyStopping": _STOPS,
    "EarlyStoppingCallback": _STOPS,
    "LearningRateFinder": _TUNES,
    "ModelPruning": "each site would prune different weights; prune the final model",
    "OnExceptionCheckpoint": "it makes `fit` load a local checkpoint over the global weights; use `ModelCheckpoint`",
    "ServableModuleValidator": "it would start a server in each round; validate the final model",
    "StochasticWeightAveraging": _AVERAGES,
    "WeightAveraging": _AVERAGES,
}
# Supported classes that only write to this process's terminal, logs or files. Simulated clients share them.
OUTPUT_ONLY = {
    "DeviceStatsMonitor",
    "JITCheckpointCallback",
    "LearningRateMonitor",
    "ModelSummary",
    "NotebookProgressCallback",
    "PrinterCallback",
    "ProgressBar",
    "ProgressCallback",
    "RichModelSummary",
    "RichProgressBar",
    "SaveConfigCallback",
    "TQDMProgressBar",
    "ThroughputMonitor",
}
# The other supported classes, including the base classes of user-defined callbacks.
PER_CLIENT = {
    "BasePredictionWriter",
    "Callback",
    "Checkpoint",
    "DefaultFlowCallback",
    "ExportableState",
    "GradientAccumulationScheduler",
    "LambdaCallback",
    "ModelCheckpoint",
    "SpikeDetection",
    "Timer",
    "TrainerCallback",
}
ONCE_PER_FIT = ("setup", "teardown", "on_fit_start", "on_fit_end", "on_train_start", "on_train_end")


class UnsupportedTrainer(Unsupported, ValueError):
    """A trainer setting that cannot be federated. If a factory built the trainer, the run is declined with the text."""


def check_callbacks(callbacks: Iterable[Any]) -> None:
    """Raises `UnsupportedTrainer` for the first callback that would give a wrong result."""
    for callback in callbacks:
        if (reason := _refusal(callback)) is not None:
            raise UnsupportedTrainer(f"the callback `{type(callback).__name__}` cannot be federated, because {reason}")


def is_stock(kind: type) -> bool:
    """Returns whether a framework defines this class."""
    return kind.__module__.partition(".")[0] in FRAMEWORKS


def is_tracker(callback: Any) -> bool:
    """Returns whether this is one of Transformers' experiment trackers, which `report_to` selects."""
    return any(kind.__module__ == "transformers.integrations.integration_utils" for kind in type(callback).__mro__)


def has_client_state(callback: Any) -> bool:
    """Returns whether each run and each simulated client needs its own copy of the callback's state."""
    return not is_tracker(callback) and OUTPUT_ONLY.isdisjoint(_stock_names(callback))


def _stock_names(callback: Any) -> list[str]:
    return [kind.__name__ for kind in type(callback).__mro__ if is_stock(kind)]


def _refusal(callback: Any) -> str | None:
    names = _stock_names(callback)
    for name in names:
        if name in REFUSED:
            return REFUSED[name]
    if "Timer" in names and callback.time_remaining() is not None:
        return "its limit would restart in each round; remove `max_time`, and limit the round with `max_steps`"
    if "LambdaCallback" in names and (hooks := [hook for hook in ONCE_PER_FIT if hook in vars(callback)]):
        return f"its `{hooks[0]}` would run in each round; subclass `Callback` if that is intended"
    if names and names[0] not in OUTPUT_ONLY | PER_CLIENT and not is_tracker(callback):
        return "this version of Starling does not know how it behaves across rounds; remove it, or upgrade Starling"
    return None
