"""`SelfTraining`, which trains a classifier on a site's labels and on pseudo-labels for its other records."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Literal, get_args

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Dataset, TensorDataset

from starling.model import Failure, Report
from starling.partial.partwise import DEFAULT_LR
from starling.partial.pseudo_labels import align_to_shares, cluster_targets, teacher_targets
from starling.torch.adapter import MakeModule, Measure
from starling.torch.data import Batches, Data, _checked, _is_function
from starling.torch.metrics import evaluate_batches
from starling.torch.optimizer import MakeOptimizer
from starling.torch.torch_model import Torch

# The label of a record without a label, as in scikit-learn.
UNLABELLED = -1
Method = Literal["labels-only", "pseudo-labels", "clusters"]


class SelfTraining(Torch):
    """A `Torch` for a classifier whose records have no labels at some sites.

    First train on the sites with labels, using the default method. Then start a run of all sites from that model, with
    another `method`. In each round, the received model is the teacher: a site labels its records with it, and trains on
    the confident ones. Self-training can reinforce the teacher's errors, so compare both models on held-out labels.

    Features, clusters and pseudo-labels stay at the site. Only records with a label or a confident pseudo-label count
    towards `policy.min_records`, and a site without any declines the round.

    Args:
        module: A module that maps a batch of inputs to class logits, or a function that builds it, as for `Torch`.
        train: A data set of `(input, label)` pairs, in which the label -1 marks an unlabelled record. For a simulation,
            it can also be a function from the client index to a data set.
        test: The held-out data, in the same form. Accuracy and loss cover its labelled records.
        measure: A function `measure(model, batch)` that returns further metrics by name as `(sum, count)`.
        method: `"labels-only"` uses no unlabelled record. `"pseudo-labels"` uses the teacher's most likely class.
            `"clusters"` labels clusters of the site's features, and lets the teacher correct doubtful records, after
            GaitDCCR (arXiv 2501.16608). Its time grows with the square of the site's size.
        class_shares: The relative frequency of each class among the site's unlabelled records, if it is known. The
            teacher's probabilities are rescaled to match it.
        threshold: The probability that a pseudo-label needs for its record to be used.
        head: For `"clusters"`, the name of the submodule whose input is clustered. The default is the last `nn.Linear`.
        optimizer: A function that builds a PyTorch optimiser from a list of parameters. The default is plain SGD.
        **keywords: Other keyword arguments of `Torch`.

    Raises:
        ValueError: If `method` is unknown, `threshold` is not between 0 and 1, or `class_shares` is invalid.

    Example:
        >>> import torch
        >>> from starling.partial import SelfTraining
        >>> unlabelled = torch.utils.data.TensorDataset(torch.randn(200, 4), torch.full((200,), -1))
        >>> model = SelfTraining(torch.nn.Linear(4, 3), unlabelled, method="clusters")
    """

    def __init__(
        self,
        module: nn.Module | MakeModule,
        train: Data,
        test: Data | None = None,
        measure: Measure | None = None,
        *,
        method: Method = "labels-only",
        class_shares: Sequence[float] | None = None,
        threshold: float = 0.8,
        head: str | None = None,
        optimizer: MakeOptimizer | None = None,
        **keywords: Any,
    ) -> None:
        if method not in get_args(Method):
            raise ValueError(f"`method` is {method!r}; expected one of {get_args(Method)}")
        self._shares = None if class_shares is None else torch.tensor(class_shares, dtype=torch.float32)
        if self._shares is not None and method == "labels-only":
            raise ValueError("`class_shares` has no effect with 'labels-only'; choose another `method`")
        if self._shares is not None and not (self._shares.min() >= 0 and 0 < self._shares.sum() < torch.inf):
            raise ValueError(f"`class_shares` is {class_shares}; expected a frequency of at least 0 for each class")
        if not 0 < threshold < 1:
            raise ValueError(f"`threshold` is {threshold}; expected a probability above 0 and below 1")
        if "collate_fn" in keywords:
            raise ValueError("`SelfTraining` does not support `collate_fn`; pad the inputs in the data set")
        self._method, self._threshold, self._head = method, threshold, head
        self._round_request: Mapping[str, Any] = {}
        # The soft label of each training record in this round. The row of a record that is not used is zero.
        self._targets = torch.empty(0)
        source: Any = _checked("train", train)
        indexed = (lambda client: _with_indices(source(client))) if _is_function(source) else _with_indices(source)
        optimizer = optimizer or partial(torch.optim.SGD, lr=DEFAULT_LR)
        super().__init__(module, self._soft_loss, indexed, test, measure, optimizer=optimizer, **keywords)

    def describe_round(self, request: Mapping[str, Any]) -> None:
        self._round_request = request

    def fit(self, round: int, lr: float, report: Report) -> Mapping[str, Any]:
        announced, request = self._reader.batches, self._round_request
        progress = min(round / max((request.get("rounds") or 1) - 1, 1), 1.0)
        self.weights.load()
        self._targets = self._label(announced.data, request.get("indices") or range(len(announced.data)), progress)
        sampled = sorted({index for batch in announced.examples for index in batch})
        used = int(self._targets[sampled].any(1).sum())
        report(0)  # The model works, so a run that leaves it no labels must not count towards ending the process.
        # An update of zero would dilute the mean, and would not hide the other sites' updates under masks.
        if not used and self._method == "labels-only":
            raise Failure("no record of this round has a label; leave this site out, or choose another `method`")
        if not used:
            raise Failure(
                f"no record of this round has a label or a pseudo-label with probability {self._threshold}; start from "
                "a model that the sites with labels have trained, or lower `threshold`"
            )
        # Unused records add zeros to the mean loss of a batch, which must not lower the reported loss.
        shares = [float(self._targets[list(batch)].any(1).float().mean()) for batch in announced.examples]
        result = super().fit(round, lr, report)
        return {**result, "loss": result["loss"] * len(shares) / sum(shares), "records_used": used}

    def _label(self, data: Any, records: Sequence[int], progress: float) -> Tensor:
        """Returns the soft label of each record of the data set. Only `records` belong to this site."""
        features, logits, labels = self._teach(data, records)
        classes = logits.shape[1]
        if labels.ndim != 1 or labels.is_floating_point() or ((labels < UNLABELLED) | (labels >= classes)).any():
            raise Failure(f"a label is invalid; expected integers from 0 to {classes - 1}, or -1 for none", "data")
        if not logits.isfinite().all():
            raise Failure("the teacher's output is not finite; check the inputs for missing values", "data")
        is_labelled = labels != UNLABELLED
        known = functional.one_hot(labels[is_labelled].long(), classes).float()
        probabilities = logits.softmax(1)
        probabilities[is_labelled] = known
        if self._shares is not None:
            if len(self._shares) != classes:
                raise Failure(f"`class_shares` has {len(self._shares)} entries; expected {classes}", "model")
            probabilities[~is_labelled] = align_to_shares(probabilities[~is_labelled], self._shares)
        if features is None or is_labelled.all():
            own, confidence = teacher_targets(probabilities)
        else:
            own, confidence = cluster_targets(features, probabilities, progress)
        own[(confidence < self._threshold) | (self._method == "labels-only")] = 0
        own[is_labelled] = known
        targets = torch.zeros(len(data), classes)
        targets[list(records)] = own
        return targets.to(self.weights.device)

    def _teach(self, data: Any, records: Sequence[int]) -> tuple[Tensor | None, Tensor, Tensor]:
        """Returns the features, if the method needs them, the logits and the labels of the records."""
        features: list[Tensor] = []
        logits: list[Tensor] = []
        labels: list[Tensor] = []

        def record_features(head: nn.Module, inputs: tuple[Tensor, ...]) -> None:
            features.append(inputs[0].flatten(1).float().cpu())

        def predict(batch: Any, size: int) -> Mapping[str, Any]:
            logits.append(self.module(batch[0]).float().cpu())
            labels.append(batch[1].cpu())
            return {}

        batches = [list(records[at : at + self._test_batch]) for at in range(0, len(records), self._test_batch)]
        hook = self._head_module().register_forward_pre_hook(record_features) if self._method == "clusters" else None
        try:
            evaluate_batches(self.module, Batches(data, batches, 0), self._test_reader, predict)
        finally:
            if hook is not None:
                hook.remove()
        if hook is not None and sum(map(len, features)) != len(records):
            raise Failure("the head must run once for each record; name the module's last layer in `head`", "model")
        return torch.cat(features) if features else None, torch.cat(logits), torch.cat(labels)

    def _head_module(self) -> nn.Module:
        modules: dict[str, nn.Module] = dict(self.module.named_modules())
        linear = [name for name, module in modules.items() if isinstance(module, nn.Linear)]
        name = linear[-1] if self._head is None and linear else self._head
        if name is None or name not in modules:
            known = ", ".join(filter(None, modules))
            raise Failure(f"cannot find the head `{name or 'nn.Linear'}`; set `head` to one of: {known}", "model")
        return modules[name]

    def _soft_loss(self, module: nn.Module, batch: Any) -> Tensor:
        inputs, _, indices = batch
        return functional.cross_entropy(module(inputs), self._targets[indices])

    def _measure_batch(self, batch: Any, size: int) -> Mapping[str, Any]:
        inputs, labels = batch[:2]
        logits, count = self.module(inputs), int((labels != UNLABELLED).sum())
        loss = functional.cross_entropy(logits, labels.long(), ignore_index=UNLABELLED, reduction="sum")
        found = {"accuracy": ((logits.argmax(1) == labels).sum(), count), "loss": (loss, count)}
        return {**found, **(self._measure(self.module, [inputs, labels]) if self._measure else {})}


class _IndexedRecords(Dataset[Any]):
    def __init__(self, data: Any) -> None:
        self._data = data

    def __len__(self) -> int:
        return len(self._data)

    def __getitem__(self, index: int) -> tuple[Any, Any, int]:
        record = self._data[index]
        if not isinstance(record, tuple | list) or len(record) != 2:
            raise Failure("a record is not an `(input, label)` pair; give an unlabelled record the label -1", "data")
        return record[0], record[1], index


def _with_indices(data: Any) -> Dataset[Any]:
    """Appends its index to each record, by which the loss finds the record's soft label."""
    if type(data) is TensorDataset and len(data.tensors) == 2:
        return TensorDataset(*data.tensors, torch.arange(len(data)))
    return _IndexedRecords(_checked("train", data))
