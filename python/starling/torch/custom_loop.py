"""`Own`, the model behind a custom training loop. `starling.torch.loop` drives it."""

from __future__ import annotations

import copy
import pickle
import sys
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from numbers import Integral
from pathlib import Path
from typing import IO, Any, cast

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import Subset, default_collate

from starling.metric_encoding import Evaluation
from starling.model import Cancelled, Failure, Metric, Options, Report, Tensor, Unsupported
from starling.torch.adapter import Adapter, MakeModule, Measure
from starling.torch.data import Collate, Data, DataSets, LoaderSettings, preserve_generators
from starling.torch.loop_state import LoopState, Stateful
from starling.torch.metrics import MetricSums, format_metrics, means
from starling.torch.modes import preserve_modes
from starling.torch.rank_metrics import combine_ranks
from starling.torch.ranks import Ranks, world_size
from starling.torch.record_counting import RecordCounter, SizedIterator, identifiers, start_epoch
from starling.torch.safetensors import decode
from starling.torch.sharded import FullCopy, is_sharded, unwrap
from starling.torch.weights import Weights
from starling.wire import Json, fit_response

# Reports the number of completed steps and, if it is known, their total. Raises `Cancelled` if the round has ended.
ReportProgress = Callable[[int, int | None], None]
# Keys of a `fit` request that the loop does not receive.
INTERNAL_KEYS = ("ask", "progress", "client", "indices", "context")


class _Settings(dict[str, Any]):
    """What a loop receives in each round. It notices whether the loop has looked at the options."""

    has_given_options = False

    def __getitem__(self, key: str) -> Any:
        self.has_given_options |= key == "options"
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default

    def __iter__(self) -> Iterator[str]:  # Makes `**settings` and `dict(settings)` use `__getitem__`.
        return super().__iter__()


class Own(Adapter):
    """Wraps a module that you train with your own loop. Pass it to `rounds`.

    Args:
        module: The module that the loop trains. It may be wrapped in `DistributedDataParallel`, or sharded with
            `fully_shard`. A function can build it from the run's `[model.options]`; the loop then uses `own.module`.
        examples: The number of local training examples on all ranks together, which weights this worker in the average.
            To use `train_data`, pass the data set instead, or a function from a simulated client's index to its data
            set.
        test: The held-out data set for `measure`, or the number of held-out records for `evaluate`.
        measure: A function `measure(model, batch)` that returns metrics, as for `Torch`. Without it or `evaluate`,
            this worker does not evaluate.
        evaluate: Instead of `measure`, the script's own evaluation of the module. It takes no arguments, and returns
            each metric by name as `(sum, count)`, `Scores` or `SiteMean`. It runs in evaluation mode, without
            gradients. Several ranks may each evaluate all records, or divide them without padding.
        state: Objects with `state_dict` and `load_state_dict`, such as the optimiser and the scheduler. Each run and
            each simulated client gets its own copy of their state.
        train: The loop's body as a function `train(own, settings)`, where `settings` is what `rounds` yields. With it,
            you can pass this model to `starling.simulate` and `starling.work`.
        collate_fn: Combines a list of test examples into a batch.
        test_batch: The batch size for evaluation.
        **loader: Keyword arguments for the `DataLoader` of the test data, such as `num_workers`.

    Attributes:
        steps: The number of steps per round, which some algorithms need. Unless the loop sets it, the steps of a
            PyTorch optimiser are counted.
        loss: The mean loss of the current round, which is reported as the training loss. The loop may set it in each
            round. The losses of several ranks are averaged.

    Raises:
        TypeError: If `test` does not fit `measure` or `evaluate`, or `loader` sets the batch size or order.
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

    _passes_options = True
    _moves_batches = False

    def __init__(
        self,
        module: nn.Module | MakeModule,
        examples: int | Data,
        test: int | Data | None = None,
        measure: Measure | None = None,
        *,
        evaluate: Callable[[], Mapping[str, Any]] | None = None,
        state: Sequence[Stateful] = (),
        train: Callable[[Own, Json], Any] | None = None,
        collate_fn: Collate = default_collate,
        test_batch: int = 256,
        **loader: Any,
    ) -> None:
        if isinstance(test, Integral) != (evaluate is not None) or (evaluate is not None and measure is not None):
            raise TypeError(
                "pass either a data set as `test` with `measure`, or the number of held-out records as `test` with "
                "`evaluate`"
            )
        self._evaluate, self._test_count = evaluate, int(test) if isinstance(test, Integral) else None
        self._count, data = data_sets(examples, None if evaluate is not None else cast("Data | None", test))
        self._full_copy: FullCopy | None = None
        source = unwrap(module) if isinstance(module, nn.Module) else module  # `TrainerModel` may pass a factory.
        super().__init__(source, data, LoaderSettings(collate_fn, loader), measure, test_batch=test_batch)
        self.steps: int | None = None
        self.loss: float | None = None
        self._state, self._train = LoopState(state), train
        self._ranks = Ranks()
        self._records = RecordCounter()
        # The round's steps by optimiser, or by `None` as the loop has reported them.
        self._counted_steps: Counter[int | None] = Counter()
        self._has_given_options = False
        self._request: Mapping[str, Any] = {}
        self._report: ReportProgress | None = None
        # Whether the loop has asked for its client's data, and whether it reports its own progress.
        self._uses_client_data = self._reports_progress = False

    @property
    def client(self) -> int | None:
        """The index of the simulated client that this round trains, or `None` on a real worker."""
        self._uses_client_data = True
        return self._request.get("client")

    @property
    def indices(self) -> Sequence[int] | None:
        """The indices of this round's examples if the run partitions the data set, or `None` for all examples."""
        self._uses_client_data = True
        return self._request.get("indices")

    @property
    def train_data(self) -> Any:
        """The training examples of this round: the data set, or a simulated client's part of it."""
        return select(self.data(self.client, "train"), self.indices)

    def track(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Iterates over a data loader, and counts the records of each batch as used in this round.

        The worker compares the number of distinct records with the site's `policy.min_records`. Without this method or
        `report_records`, that number is unknown.

        Args:
            loader: A `DataLoader` of training data. Call this method again for each epoch.

        Returns:
            An iterator over the loader's batches, with the loader's length. The loop must train on every batch that it
            takes.
        """
        batches = self._count_records(loader)
        return SizedIterator(batches, loader) if isinstance(loader, Sized) else batches

    def _count_records(self, loader: Iterable[Any]) -> Iterator[Any]:
        for batch, records in start_epoch(loader):
            self._records.add(records)
            yield batch

    def report_records(self, records: Iterable[Hashable]) -> None:
        """Counts records as used in this round, for a loop that forms its own batches.

        Args:
            records: The indices or other identifiers of the records, in a list, an array or a tensor. An identifier
                counts once, across all calls and ranks. The worker receives only their number.
        """
        self._records.add(identifiers(records))

    def report_progress(self, done: int, total: int | None = None) -> bool:
        """Reports the progress of the current round. Without this call, each optimiser step is reported.

        Args:
            done: The number of completed steps.
            total: The number of steps in this round.

        Returns:
            Whether the update is still wanted. If not, the loop may end the round early. With several ranks, the result
            is always true, because they must stop together.
        """
        self._reports_progress, self._counted_steps[None] = True, done
        return self._send_progress(done, total) or self._ranks.size > 1

    @property
    def can(self) -> Sequence[str]:
        return ["fit", *(["evaluate"] if self._measure or self._evaluate else [])]

    def check_servable(self) -> None:
        if self._train is None:
            raise ValueError(
                "this `Own` model does not contain its training loop; pass the loop's body as `Own(..., train=...)`, "
                "or iterate over `rounds(own, ...)` or `simulated_rounds(own, ...)`"
            )
        if world_size() > 1:
            raise ValueError(
                f"this script has {world_size()} ranks; use `rounds` or `federate` to make them one worker"
            )

    def open(self, options: Options, seed: int, threads: int) -> Sequence[Tensor]:
        self._ranks.forward("open", options, seed, threads)
        if self._ranks.size > 1:  # Each rank has its own device, and only the first receives the settings.
            self._requested_device, self._requested_precision = "auto", self._ranks.gather(self._requested_precision)[0]
        if self._full_copy is not None and not self._is_serving:
            self._full_copy.gather()  # The script may have loaded a checkpoint since the copy was made.
        tensors = super().open(options, seed, threads)
        self._seed, self._has_given_options = seed, self._make is not None
        self._state.reset()
        return tensors

    def examples(self, client: int | None) -> tuple[int, int]:
        train, test = super().examples(client)
        return train if self._count is None else self._count, test if self._test_count is None else self._test_count

    def labels(self) -> Sequence[int]:
        if self._count is not None:
            raise Unsupported("a partition needs the class labels; pass the data set to `Own` instead of its length")
        return super().labels()

    def data(self, client: int | None, split: str) -> Any:
        if split == "train" and self._count is not None:
            raise Unsupported("the training data is not available; pass the data set to `Own` instead of its length")
        return super().data(client, split)

    def bind(self, parts: Mapping[str, memoryview]) -> None:
        self.weights.bind(parts, may_share=False)  # The loop may move the module or use it afterwards.

    def evaluate(self, client: int | None, split: str, examples: Sequence[int] | None = None) -> Mapping[str, Metric]:
        self._ranks.forward("evaluate", client, split, examples)
        self._run_context = self._ranks.gather(self._run_context)[0]  # All ranks must take the same forward passes.
        self._load_global_weights()
        return self._evaluate_verified(client, split, examples)

    def _evaluate_module(
        self, client: int | None, split: str, examples: Sequence[int] | None = None
    ) -> Mapping[str, Metric]:
        if self._evaluate is None:
            return super()._evaluate_module(client, split, examples)
        if split != "held_out" or examples is not None:
            raise Unsupported("`evaluate` scores only all held-out records together; pass a data set with `measure`")
        with preserve_modes(self.module), preserve_generators(), torch.no_grad():
            self.module.eval()
            # The ranks of a distributed model must take the same forward passes.
            found = self._evaluate() if self._ranks.size > 1 else self._sum_check.evaluate(self, self._evaluate)
        sums, records = MetricSums(), self._test_count or 0
        if isinstance(found, Mapping):
            sums.add(found)
        by_rank = self._ranks.gather(sums.metrics())
        if not isinstance(found, Mapping) and self._ranks.is_leader:
            raise Failure('`evaluate` must return its metrics by name, as in `{"loss": (total, count)}`', "model")
        return Evaluation(combine_ranks(by_rank, records) if len(by_rank) > 1 else by_rank[0], records, {})

    @property
    def keeps_state(self) -> bool:
        return bool(self._state)

    def describe_round(self, request: Mapping[str, Any]) -> None:
        self._request = request

    def fit(self, round: int, lr: float, report: Report) -> Mapping[str, Any]:
        if self._train is None:
            raise Unsupported("this model has no `train` function; iterate over `rounds` instead")
        with self._local_round({**self._request, "round": round, "lr": lr}, cast(ReportProgress, report)) as settings:
            self._train(self, settings)
        result = self.finish()
        return {**result, "loss": self.loss} if "loss" in result else result

    def save_state(self, file: IO[bytes]) -> None:
        self._ranks.forward("save_state")
        pickle.dump(self._ranks.gather(self._state.serialise()), file)

    def load_state(self, file: IO[bytes]) -> None:
        self._restore_state(pickle.load(file))

    def begin(self) -> None:
        """Loads the global weights into the module. `rounds` calls this at the start of each round."""
        self.loss = None  # Discards the loss of the previous round.
        self._records, self._counted_steps = RecordCounter(), Counter()
        self._load_global_weights()

    def finish(self) -> Json:
        """Writes the module's weights to shared memory. `rounds` calls this at the end of each round.

        Returns:
            The `steps`, `loss` and `records_used` to report to the binary.

        Raises:
            Failure: If a frozen parameter has changed, because the change would be missing from the run's model.
        """
        self._check_nothing_unfrozen()
        if self._full_copy is not None:
            self._full_copy.gather()
        self.weights.refresh()
        self._used_device = self._training_device().type
        if self._ranks.size == 1:  # Several ranks each have their own device.
            self._placement.compare(self._training_device())
        self._ranks.check_replicas(self.weights.names, self.weights.trained)
        losses = [loss for loss in self._ranks.gather(_number(self.loss)) if loss is not None]
        self.loss = sum(losses) / len(losses) if losses else None
        self._ranks.run_on_leader(self.weights.check_fixed_state)
        if self._ranks.is_leader:
            self.weights.store()
        # With several optimisers, as in a GAN, each takes its own part of a step.
        by_optimizers = [count for key, count in self._counted_steps.items() if key is not None]
        counted = max(by_optimizers, default=self._counted_steps.get(None))
        result = {
            "steps": counted if self.steps is None else self.steps,
            "records_used": self._records.total(self._ranks),
        }
        return fit_response(result if self.loss is None else {**result, "loss": self.loss})

    def alone(self, rounds: int = 1, *, options: Options | None = None) -> Iterator[Json]:
        """Replaces `rounds` for a local test without a federation, and prints the test metrics after each round.

        Args:
            rounds: The number of rounds.
            options: What a run would have in `[model.options]`.

        Yields:
            A dictionary with the keys `round`, counted from 0, and `options`.
        """
        if self._make is not None:
            self._options = options or {}
            self._set_module(self._build_module(self._make))
        for number in range(rounds):
            yield {"round": number, "options": copy.deepcopy(options or {})}
            if self._evaluate or (self._measure is not None and self.data(None, "held_out") is not None):
                metrics = means(self._evaluate_module(None, "held_out"))
                print(f"round {number + 1}: {format_metrics(metrics)}", flush=True)

    @contextmanager
    def _local_round(self, request: Mapping[str, Any], report: ReportProgress | None) -> Iterator[Json]:
        """Prepares the module and the loop's state for a `fit` request, and yields the settings for the loop."""
        self._ranks.forward("fit", request)
        self._request, self._report = request, report if request.get("progress") else None
        self._state.select(request.get("client"), request.get("round", 0))
        self.begin()
        steps = 0

        def after_step(optimizer: Optimizer, *_: Any) -> None:
            nonlocal steps
            steps += 1
            self._counted_steps[id(optimizer)] += 1
            self._after_optimizer_step(optimizer, steps)

        settings = _Settings({key: value for key, value in request.items() if key not in INTERNAL_KEYS})
        settings["options"] = copy.deepcopy(self._options)
        try:
            with register_optimizer_step_post_hook(after_step), self._local_copies.watching(self.module):
                yield settings
        finally:
            if self._request is request:  # A later loop may already use the model.
                self._report = None
        if self._options and not (self._has_given_options or settings.has_given_options):
            self._report_finding("ignores_options")
        self._has_given_options = True
        is_partitioned = request.get("client") is not None or request.get("indices") is not None
        if is_partitioned and not self._uses_client_data:
            self._uses_client_data = True  # Warns only once.
            print(
                "warning: the loop does not read `own.train_data`, `own.indices` or `own.client`, so every client "
                "trains on the same examples; pass the data set to `Own` and train on `own.train_data`",
                file=sys.stderr,
            )

    def _after_optimizer_step(self, optimizer: Optimizer, steps: int) -> None:
        self._state.check_not_shared(optimizer)
        if not self._reports_progress:
            self._send_progress(steps, self.steps)

    def _send_progress(self, done: int, total: int | None) -> bool:
        try:
            if self._report is not None:
                self._report(done, total)
        except Cancelled:
            return False
        return True

    def _set_module(self, module: nn.Module) -> None:
        self._full_copy = FullCopy(module) if is_sharded(module) else None
        self.module = module
        self.weights = Weights(module if self._full_copy is None else self._full_copy.module)
        self._trainable = self._trainable_flags()

    def _load_global_weights(self) -> None:
        self.weights.refresh()
        if self._ranks.is_leader:
            self.weights.load()
        self._distribute_weights()

    def _load_final_model(self, file: Path) -> None:
        """Loads a file that rank 0 can read into all ranks."""
        self.weights.refresh()
        self._ranks.run_on_leader(lambda: self._read_weights(file))
        self._distribute_weights()

    @torch.no_grad()
    def _read_weights(self, file: Path) -> None:
        """Reads the federated tensors. `load` would also compare hashes, and refuse a cache that training changed."""
        found, _ = decode(bytearray(file.read_bytes()))
        tensors = self.weights.tensors()
        for tensor in tensors:
            if tensor.name not in found or tuple(found[tensor.name].shape) != tuple(tensor.shape):
                raise Failure(
                    f"{file} has no tensor `{tensor.name}` of shape {list(tensor.shape)}, so it belongs to another "
                    "model; for a simulation, choose a new `out`",
                    "model",
                )
        for tensor, part in zip(tensors, self.weights.federated, strict=True):
            part.copy_(found[tensor.name])

    def _distribute_weights(self) -> None:
        """Copies the weights of rank 0 to the other ranks, and to the shards."""
        self._ranks.broadcast(self.weights.federated)
        if self._full_copy is not None:
            self._full_copy.scatter()

    def _restore_state(self, states: list[bytes]) -> None:
        """Restores the loop's state from one entry for each rank."""
        if len(states) != self._ranks.size:
            text = f"the saved optimiser state is for {len(states)} ranks, not {self._ranks.size}, so it is reset"
            print(f"warning: {text}", file=sys.stderr)
            return
        self._ranks.forward("load_state", states)
        self._state.restore(states[self._ranks.rank])

    def _trainable_flags(self) -> dict[str, bool]:
        return {name: p.requires_grad for name, p in self.module.named_parameters()}

    def _check_nothing_unfrozen(self) -> None:
        for name, is_trainable in self._trainable_flags().items():
            if is_trainable and not self._trainable.get(name, False):
                raise Failure(
                    f"`{name}` has `requires_grad` now, but not when the run started, so it would never be uploaded; "
                    "before the loop, set `requires_grad` on every parameter that the run will train, and freeze "
                    "layers inside the loop",
                    "model",
                )


def data_sets(examples: int | Data, test: Data | None) -> tuple[int | None, DataSets]:
    """Returns the number of training examples if only that is known, and the data sets."""
    if callable(examples) or hasattr(examples, "__len__"):
        return None, DataSets(cast(Data, examples), test)
    return cast(int, examples), DataSets((), test)


def select(data: Any, indices: Sequence[int] | None) -> Any:
    """Returns the examples with these indices, or the whole data set for `None`."""
    if indices is None:
        return data
    # A Hugging Face data set keeps its class, which a `Trainer` needs to drop unused columns.
    return data.select(indices) if hasattr(data, "column_names") else Subset(data, indices)


def _number(loss: Any) -> float | None:
    return None if loss is None else float(loss.detach() if hasattr(loss, "detach") else loss)
