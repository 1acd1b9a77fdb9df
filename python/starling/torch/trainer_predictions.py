"""Evaluates a Hugging Face `Trainer`, and derives `Scores` from the logits and labels of a classifier."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from torch import Tensor

from starling.model import Metric
from starling.scores import CLASSES_MAX, Omitted, Scores, SiteMean
from starling.torch.attributes import override_attributes
from starling.torch.trainer_torchmetrics import Counts, add_counts

# Entries of `Trainer.evaluate` that describe the machine instead of the model.
TIMINGS = re.compile(r"eval_(runtime|(samples|steps|tokens)_per_second|model_preparation_time|mem_\w+_delta)")
# The names that `Scores` takes under the key `scores`.
SCORE_NAMES = ("scores", "auroc", "average_precision", "f1", "calibration_error", "brier")
IGNORED_LABEL = -100


def evaluate_trainer(trainer: Any, data: Any, rows: int) -> dict[str, Metric]:
    """Returns the metrics on a data set of `rows` records. `None` selects the trainer's own."""
    recorder, earlier_logs = _PredictionRecorder(trainer), len(trainer.state.log_history)
    # TRL would prepare a data set again if it were passed to `evaluate`. A cached loader would hold other records.
    subset = {} if data is None else {"eval_dataset": data, "_eval_dataloaders": {}}
    with override_attributes(trainer, prediction_step=recorder.prediction_step, **subset):
        returned = trainer.evaluate(None)
    # A subclass may add metrics in its `log` method without returning them.
    values = {
        name: value for log in [*trainer.state.log_history[earlier_logs:], returned] for name, value in log.items()
    }
    metrics: dict[str, Metric] = {}
    for key, value in values.items():
        if key.startswith("eval_") and not TIMINGS.fullmatch(key):
            for name, metric in _flatten(key.removeprefix("eval_"), value, rows):
                metrics[name] = Omitted("two metrics have this name") if name in metrics else metric
    if counts := recorder.counts:
        key = "scores"
        if taken := [name for name in SCORE_NAMES if name in metrics]:
            key = "pooled_scores" if "pooled" in metrics else "pooled"
            _announce_prefix(taken[0], key)
        metrics[key] = counts if isinstance(counts, Omitted) else counts[0]
    return metrics


class _PredictionRecorder:
    """Counts a classifier's predictions before `preprocess_logits_for_metrics`, and without keeping them."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._step = trainer, trainer.prediction_step
        self.counts: Counts = []

    def prediction_step(self, model: Any, inputs: Any, prediction_loss_only: bool, *args: Any, **kwargs: Any) -> Any:
        names = self._trainer.label_names
        labels = inputs.get(names[0]) if len(names) == 1 else None
        # Token labels are excluded here, because a language model's logits may not fit in memory.
        if not isinstance(labels, Tensor) or not (labels.is_floating_point() or labels.numel() == len(labels)):
            return self._step(model, inputs, prediction_loss_only, *args, **kwargs)
        loss, outputs, labels = self._step(model, inputs, False, *args, **kwargs)
        logits = outputs[0] if isinstance(outputs, tuple | list) and outputs else outputs
        if isinstance(logits, Tensor) and isinstance(labels, Tensor) and self._is_classification(logits, labels):
            self._count(*self._trainer.accelerator.gather_for_metrics((logits.contiguous(), labels)))
        return (loss, None, None) if prediction_loss_only else (loss, outputs, labels)

    def _is_classification(self, logits: Tensor, labels: Tensor) -> bool:
        # A model sets this attribute in its first forward pass.
        problem = getattr(getattr(self._trainer.model, "config", None), "problem_type", None)
        if logits.ndim != 2 or not logits.is_floating_point() or logits.shape[1] > CLASSES_MAX:
            return False
        has_classes = logits.shape[1] > 1 and not labels.is_floating_point() and problem != "regression"
        return has_classes or problem == "multi_label_classification"

    def _count(self, logits: Tensor, labels: Tensor) -> None:
        try:
            self.counts = add_counts(self.counts, [Scores(logits, labels, logits=True, ignore_index=IGNORED_LABEL)])
        except ValueError as error:
            self.counts = Omitted(str(error))


def _flatten(name: str, value: Any, rows: int) -> Iterator[tuple[str, Metric]]:
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, int | float):
        yield name, (value * rows, rows) if name == "loss" else SiteMean(value, rows)
    elif isinstance(value, Mapping) and value:
        for key, part in value.items():
            yield from _flatten(f"{name}/{key}", part, rows)
    else:
        # A list may hold a value for each record, which must not leave the site.
        yield name, Omitted(f"a `{type(value).__name__}` is not a number; return each figure under its own name")


@cache
def _announce_prefix(name: str, key: str) -> None:
    text = f"`{name}` from `compute_metrics` is a mean over sites; the pooled figures are `{key}/auroc` and so on"
    print(f"starling: {text}", file=sys.stderr)
