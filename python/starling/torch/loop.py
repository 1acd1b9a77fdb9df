"""Federates an existing training loop: loads the global weights before each round, and uploads the result after it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

from torch import nn
from torch.utils.data import default_collate

from starling.launcher import BinaryProcess
from starling.model import Metric, Unsupported
from starling.torch.adapter import Adapter, Measure
from starling.torch.data import Collate, Data, DataSets, LoaderSettings
from starling.torch.metrics import format_metrics, means
from starling.wire import Json, Responder, finite


class Own(Adapter):
    """Wraps a module that you train with your own loop. Pass it to `rounds`.

    Args:
        module: The module that the loop trains.
        examples: The number of local training examples, which weights this worker in the average.
        test: The held-out data set for evaluation.
        measure: A function `measure(model, batch)` that returns metrics, as for `Torch`. Without it, this worker does
            not evaluate.
        collate_fn: Combines a list of test examples into a batch.
        test_batch: The batch size for evaluation.
        **loader: Keyword arguments for the `DataLoader` of the test data, such as `num_workers`.

    Attributes:
        steps: The number of steps per round, which some algorithms use to weight workers. The loop may set it.
        loss: The mean loss of the current round, which is reported as the training loss. The loop may set it in each
            round.

    Raises:
        TypeError: If `test` is not an indexable data set, or `loader` sets the batch size or order.
        ValueError: If the module has no trainable parameters, or has lazy or complex ones.

    Example:
        >>> import torch
        >>> from starling.torch import Own
        >>> net, x = torch.nn.Linear(4, 1), torch.randn(100, 4)
        >>> optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
        >>> own = Own(net, examples=len(x))
        >>> for _ in own.alone(rounds=3):  # In a federation: `for _ in rounds(own, ...)`.
        ...     optimizer.zero_grad()
        ...     net(x).square().mean().backward()
        ...     optimizer.step()
    """

    def __init__(
        self,
        module: nn.Module,
        examples: int,
        test: Data | None = None,
        measure: Measure | None = None,
        *,
        collate_fn: Collate = default_collate,
        test_batch: int = 256,
        **loader: Any,
    ) -> None:
        super().__init__(module, DataSets((), test), LoaderSettings(collate_fn, loader), measure, test_batch=test_batch)
        self.steps: int | None = None
        self.loss: float | None = None
        self._examples = examples

    @property
    def can(self) -> Sequence[str]:
        return ["fit", *(["evaluate"] if self._measure is not None else [])]

    def examples(self, client: int | None) -> tuple[int, int]:
        return self._examples, super().examples(client)[1]

    def data(self, client: int | None, split: str) -> Any:
        if split == "train":
            raise Unsupported("the training data is not available, because the model uses a custom training loop")
        return super().data(client, split)

    def bind(self, parts: Mapping[str, memoryview]) -> None:
        self.weights.bind(parts, may_share=False)  # The loop may move the module or use it afterwards.

    def evaluate(self, client: int | None, split: str, examples: Sequence[int] | None = None) -> Mapping[str, Metric]:
        self.weights.refresh()
        return super().evaluate(client, split, examples)

    def begin(self) -> None:
        """Loads the global weights into the module. `rounds` calls this at the start of each round."""
        self.loss = None  # Discards the loss of the previous round.
        self.weights.refresh()
        self.weights.load()

    def finish(self) -> Json:
        """Writes the module's weights to shared memory. `rounds` calls this at the end of each round.

        Returns:
            The `steps` and `loss` to report to the binary.
        """
        self.weights.refresh()
        self.weights.store()
        return {"steps": self.steps, **({} if self.loss is None else {"loss": finite(self.loss)})}

    def alone(self, rounds: int = 1) -> Iterator[Json]:
        """Replaces `rounds` for a local test without a federation, and prints the test metrics after each round.

        Args:
            rounds: The number of rounds.

        Yields:
            A dictionary with the key `round`, counted from 0.
        """
        for number in range(rounds):
            yield {"round": number}
            if self._measure is not None and self.data(None, "held_out") is not None:
                metrics = means(self._evaluate_module(None, "held_out"))
                print(f"round {number + 1}: {format_metrics(metrics)}", flush=True)


# The binary of the previous loop. A notebook keeps a generator alive after an exception, and so also its binary.
_last: BinaryProcess | None = None


def rounds(own: Own, *, command: Sequence[str] = ("starling", "worker"), **flags: Any) -> Iterator[Json]:
    """Runs this process as a federated worker, and yields once for each round of local training.

    At the start of the loop body, the module holds the round's global weights. At the end of the body, its weights are
    uploaded. Parameters are updated in place, so an optimiser or trainer that was created before the loop keeps its
    state and its learning rate schedule.

    Args:
        own: The wrapped module.
        command: The command to start, as for `starling.work`.
        **flags: Command-line flags, as for `starling.work`. For example, `name="site-3"` becomes `--name=site-3`.

    Yields:
        A dictionary with the keys `round` (the round number) and `lr` (the run's learning rate for that round).

    Raises:
        FileNotFoundError: If the `starling` binary is not installed.
        SystemExit: If the binary fails.

    Example:
        >>> from starling.torch import Own, rounds
        >>> own = Own(net, examples=len(train))  # doctest: +SKIP
        >>> for _ in rounds(own, name="site-3", coordinator="https://fl.example.org:7077"):  # doctest: +SKIP
        ...     train_one_epoch(net)
    """
    global _last
    if _last is not None:
        _last.stop()
    with closing(own), BinaryProcess(command, flags) as binary:
        _last = binary
        responder = Responder(own, binary.connection, is_child=binary.is_parent)
        while True:
            with binary.interruptible():
                fit = responder.serve(until="fit")
            if fit is None:
                break
            own.begin()
            yield {key: value for key, value in fit.items() if key != "ask"}
            if not responder.reply(own.finish()):
                break
