"""`Torch`, which computes losses and gradients of a PyTorch module for the run's algorithm."""

from __future__ import annotations

import copy
import os
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import IO, Any

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from starling import model
from starling.launcher import SOCKET
from starling.model import Metric, Options, Report, Unsupported
from starling.torch.adapter import Adapter, MakeModule, Measure
from starling.torch.batch_counters import BatchCounters
from starling.torch.clipping import Clipper, RecordGradients
from starling.torch.data import Batches, BatchReader, Collate, Data, DataSets, LoaderSettings, seed_generators
from starling.torch.local_steps import LocalSteps
from starling.torch.losses import WeightedLosses, loss_ratio, mean_loss
from starling.torch.metrics import format_metrics, means
from starling.torch.modes import is_all_evaluating, mode_dependent_layers, start_training, tolerate_single_values
from starling.torch.optimizer import CustomOptimizer, MakeOptimizer, OptimizerFactory
from starling.torch.ranks import world_size
from starling.torch.reachable import Reachable
from starling.torch.records import PROCESS_SECRET, RecordBatches, RecordReader
from starling.torch.reference_models import SHOW, ReferenceModels, takes_reference_models
from starling.torch.sampling import SamplerSource, check_sampler, sample_epoch
from starling.torch.state import Snapshot
from starling.torch.step_graphs import StepGraphs
from starling.torch.step_losses import StepLosses
from starling.torch.weights import plain_name

Loss = Callable[..., Tensor | tuple[Tensor, Any]]
# The learning rate of plain SGD in `Torch.alone`.
LOCAL_TEST_LR = 0.1


class Torch(Adapter):
    """Wraps a PyTorch module, its loss and its data for `starling.work` or `starling.simulate`.

    The run file chooses the algorithm, the batch size and the learning rate. Parameters with `requires_grad` and
    floating-point buffers, such as BatchNorm's statistics, are uploaded. Frozen parameters and all other buffers are
    only checked by hash, and must not change. Layers in evaluation mode stay in it, unless the whole module is.

    Args:
        module: The module, or a function that builds it from the run's `[model.options]` dictionary. The function is
            called for each run with seeded random generators, so all workers start from the same weights.
        loss: A function `loss(model, batch)` that returns the mean loss of the batch as a scalar tensor. If that is not
            a mean over records, as with tokens, return `(sum, count)` so that the reported loss is pooled exactly. If
            it takes a third argument `seen`, it can call `seen.NAME(x)` to run a reference model that the algorithm
            provides with `Plan(show=...)`.
        train: The training data: any indexable data set with a length. For a simulation, it can also be a function from
            the client index to a data set.
        test: The held-out data for evaluation, in the same form as `train`.
        measure: A function `measure(model, batch)` that returns each metric by name as `(sum, count)`, `Scores` or
            `SiteMean`. An optional third element, `"sqrt"` or `"exp"`, is applied to the final ratio. The loss is
            always reported.
        optimizer: A function that builds a PyTorch optimiser from a list of parameters. It only works with algorithms
            that do not modify the local steps, such as FedAvg. It keeps its own rates, unless the run file sets
            `local.lr`.
        keep_optimizer_state: Whether the optimiser keeps its state, such as Adam's moments, between the rounds of a
            run. By default, a worker keeps it and a simulated client does not. With `True` or `False`, a simulation
            equals a real federation. With `True`, it holds one state for each client in this process.
        sampler: The sampler of each epoch's training examples, such as a `WeightedRandomSampler`, or a function from a
            client's data set to its sampler. By default, every epoch is a uniform shuffle.
        device: The device to move the module to, such as `"cpu"` or `"cuda:1"`. By default, a module on the CPU follows
            the `device` of the worker or the simulation, and any other module stays where it is.
        cuda_graphs: Whether to replay the forward and backward pass as a CUDA graph, if that gives the same results.
        collate_fn: Combines a list of examples into a batch.
        test_batch: The batch size for evaluation.
        **loader: Other keyword arguments for `DataLoader`, such as `num_workers` and `pin_memory`.

    Raises:
        TypeError: If `train` or `test` is a `DataLoader` or has no length, or `loader` sets the batch size or order.
        ValueError: If the module has no trainable parameters, has lazy or complex ones, or ties them through `.data`.

    Example:
        >>> import torch
        >>> from starling.torch import Torch
        >>> x = torch.randn(200, 4)
        >>> data = torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())
        >>> def loss(model, batch):
        ...     return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
        >>> def measure(model, batch):
        ...     return {"accuracy": ((model(batch[0]).argmax(1) == batch[1]).sum(), len(batch[1]))}
        >>> model = Torch(torch.nn.Linear(4, 2), loss, train=data, measure=measure)
        >>> metrics = model.alone(rounds=1)
        round 1: training loss ...; train: accuracy ..., loss ...
    """

    # The state of the module and the loss before they saw any record.
    _first_state: Snapshot | None

    def __init__(
        self,
        module: nn.Module | MakeModule,
        loss: Loss,
        train: Data,
        test: Data | None = None,
        measure: Measure | None = None,
        *,
        optimizer: MakeOptimizer | None = None,
        keep_optimizer_state: bool | None = None,
        sampler: SamplerSource | None = None,
        device: str | None = None,
        cuda_graphs: bool = False,
        collate_fn: Collate = default_collate,
        test_batch: int = 256,
        **loader: Any,
    ) -> None:
        if isinstance(optimizer, torch.optim.Optimizer):
            raise TypeError(
                "`optimizer` is already built; pass a function of the parameters, as in "
                f"`optimizer=lambda parameters: torch.optim.{type(optimizer).__name__}(parameters, lr=…)`"
            )
        if sampler is not None:
            check_sampler(sampler)
        if world_size() > 1 and isinstance(module, nn.Module) and _is_distributed(module):
            raise ValueError(
                "`Torch` trains in one process, but this module is distributed over several ranks; "
                "keep your own loop and use `for settings in rounds(Own(module, ...), ...)` on every rank"
            )
        self._loss, self._sampler = loss, sampler
        # Whether the loss has been seen to return `(sum, count)`.
        self._loss_has_count = False
        self._make_optimizer = None if optimizer is None else OptimizerFactory(optimizer)
        self._keep_optimizer_state = keep_optimizer_state
        # Whether the binary started this process, so that it may be one of several that serve a simulation.
        self._is_subprocess = SOCKET in os.environ
        # The factor for the optimiser's own learning rates, or `None` if the run sets the rate.
        self._lr_scale: float | None = None
        # The notes that have been printed since the last `close`.
        self._notes: set[str] = set()
        self._takes_references = takes_reference_models(loss)
        # Reference models, and a loss that is a method of this object, read state that changes in every round.
        self._may_capture = cuda_graphs and not self._takes_references and getattr(loss, "__self__", None) is not self
        self._graphs: StepGraphs | None = None
        # BatchNorm layers, which mix the examples of a batch. Empty until the module has been built.
        self._batch_norms: dict[str, nn.modules.batchnorm._BatchNorm] = {}
        self._custom_optimizer: CustomOptimizer | None = None
        self._record_gradients: RecordGradients | None = None
        loading = LoaderSettings(collate_fn, loader)
        self._reader, self._record_reader = BatchReader(loading), RecordReader(loading)
        # Whether the binary has announced private steps, whose seeds are secret.
        self._is_private = False
        super().__init__(module, DataSets(train, test), loading, measure, test_batch=test_batch, device=device)

    @property
    def can(self) -> Sequence[str]:
        sample = [] if self._sampler is None else ["sample"]
        if self._make_optimizer is not None:
            return ["batches", "fit", "evaluate", *sample]
        return ["batches", "gradient", "run", "evaluate", *([] if self._batch_norms else ["clipped_gradient"]), *sample]

    @property
    def resumes_adam(self) -> bool:
        return True

    @property
    def keeps_state(self) -> bool:
        has_optimizer_state = self._make_optimizer is not None and self._keep_optimizer_state is not False
        return has_optimizer_state or bool(self._counters)

    def open(self, options: Options, seed: int, threads: int) -> Sequence[model.Tensor]:
        self._custom_optimizer = None  # The worker restores the state of a run that continues.
        # The simulated client that trains, and the optimiser states of the others.
        self._client: int | None = None
        self._client_states: dict[int, dict[str, Any]] = {}
        self._is_private = self._has_sampled = False
        # Whether no round of this run has been trained yet.
        self._is_new_run = True
        tensors = super().open(options, seed, threads)
        self._counters.reset()
        self._graphs = None
        self._end_private_steps()
        if self._first_state is None:
            self._first_state = Snapshot(Reachable([self.module, self._loss]), exclude=self.weights.buffers)
        return tensors

    def _set_module(self, module: nn.Module) -> None:
        super()._set_module(module)
        self.weights.check_not_aliased()
        self._batch_norms = {n: m for n, m in module.named_modules() if isinstance(m, nn.modules.batchnorm._BatchNorm)}
        self._counters = BatchCounters(self._batch_norms.values())
        self._first_state = self._graphs = None
        self._references = ReferenceModels(self.module, self.weights)

    def bind(self, parts: Mapping[str, memoryview]) -> None:
        if not self._takes_references and (shown := [name for name in parts if name.startswith(SHOW)]):
            name = shown[0].removeprefix(SHOW)
            text = f"the run's algorithm provides the reference model `{name}`, but the loss takes no third argument"
            raise Unsupported(f"{text}: loss(model, batch, seen)")
        super().bind(parts)

    def sample(self, client: int | None, examples: Sequence[int] | None, seed: int) -> Sequence[int]:
        if self._sampler is None:
            raise Unsupported("this model has no `sampler`")
        self._has_sampled = True
        return sample_epoch(self._sampler, self.data(client, "train"), examples, seed)

    def batches(self, client: int | None, batches: list[list[int]], seed: int) -> None:
        if self._sampler is not None and not (self._has_sampled or self._is_private):
            raise Unsupported("this version of the `starling` binary would ignore `sampler`; upgrade it")
        self._counters.select(client)
        if not self._is_private:
            self._start_training()
        self._client = client
        self._references.begin(is_evaluating=False)
        self._reader.announce(Batches(self.data(client, "train"), batches, seed), read_ahead=not self._is_private)

    def gradient(self, batch: int, again: bool = False) -> float:
        self._refuse_with_optimizer()
        self.weights.load()
        loss = self._backward(batch, again).item()
        self.weights.store_gradients()
        self.weights.store_buffers()
        if batch == len(self._reader.batches) - 1:
            self.weights.check_fixed_state()
        return loss

    def begin_private(self) -> None:
        self._is_private = True

    def clipped_gradient(self, batch: int, norm: float, layers: bool = False) -> bool:
        self._refuse_with_optimizer()
        if self._sampler is not None:
            raise Unsupported("`dp_sgd` samples records at the rate that its accounting assumes; remove `sampler`")
        if self._batch_norms:
            name = plain_name(next(iter(self._batch_norms)))
            raise Unsupported(f"`{name}` mixes the examples of a batch; use GroupNorm or LayerNorm")
        weights, announced = self.weights, self._reader.batches
        if self._first_state is not None:
            self._first_state.restore()  # An evaluation or an earlier run may have left traces of records in it.
        weights.refresh()
        weights.load()
        self._start_training()
        secret = b"" if self._is_private else PROCESS_SECRET
        records = RecordBatches(announced.data, announced.examples[batch], announced.seed + batch, secret)
        sums = [torch.zeros(p.shape, device=p.device) for p in weights.trained]
        clipper = Clipper(weights.names, sums, norm, by_layer=layers)
        gradients = self._record_gradients or RecordGradients(self.module, self._checked_loss, self._loss)
        self._record_gradients = gradients
        try:
            if len(records) and not gradients.passed_trial:
                self._record_reader.check_repeatable(records, weights.device)
            gradients.accumulate(partial(self._record_reader.read, records, weights.device), clipper, weights.buffers)
        except Unsupported:
            raise
        except Exception as error:
            # The errors of single records are handled above. This one, such as a failed GPU, affects all of them.
            traceback.print_exc()
            raise Unsupported("the model cannot compute private steps; see the worker's log for details") from error
        for place, total in zip(weights.gradients, sums, strict=True):
            place.copy_(total)
        if failed := len(records) - clipper.added:
            print(f"{failed} of {len(records)} records count as a zero gradient", file=sys.stderr)
        return clipper.added > 0 or not failed

    def _end_private_steps(self) -> None:
        self._record_reader.close()
        if self._record_gradients is not None:
            self._record_gradients.close()
            self._record_gradients = None

    def run(self, plan: Mapping[str, Any], vectors: Sequence[str], steps: int, report: Report) -> float:
        self._refuse_with_optimizer()
        weights = self.weights
        local_steps = LocalSteps(weights.load_trained(), plan, {name: weights.on_device(name) for name in vectors})
        losses = StepLosses(report)
        for step in range(steps):
            losses.add(local_steps.step(partial(self._gradient_at, local_steps.w, step)))
            if losses.has_diverged:
                break
        total = losses.total()
        for name, values in {"weights": local_steps.w, **local_steps.carried()}.items():
            weights.store_vector(name, values)
        weights.store_buffers()
        weights.check_fixed_state()
        return total / steps

    def set_lr_scale(self, scale: float | None) -> None:
        self._lr_scale = scale

    def fit(self, round: int, lr: float, report: Report) -> Mapping[str, Any]:
        weights, steps = self.weights, len(self._reader.batches)
        weights.load()
        optimizer = self._optimizer_for_round(round)
        factor = optimizer.factor_for(lr) if self._lr_scale is None else self._lr_scale
        if self._is_new_run and self._lr_scale is None:
            own, used = (", ".join(f"{rate * by:.3g}" for rate in optimizer.own_rates) for by in (1.0, factor))
            print(
                f"note: the run sets the learning rate, so the optimiser uses {used} in place of {own}", file=sys.stderr
            )
        self._is_new_run = False
        total = 0.0
        with optimizer.round(weights.trained_views, factor):
            for step in range(steps):
                total += optimizer.step(partial(self._loss_and_gradients, step))
                report(step + 1)
        weights.store_buffers()
        weights.check_fixed_state()
        self._end_optimizer_round(optimizer)
        records = {index for batch in self._reader.batches.examples for index in batch}
        return {"steps": steps, "loss": total / steps, "records_used": len(records)}

    def _optimizer_for_round(self, round: int) -> CustomOptimizer:
        """Returns the optimiser with the state that this worker or simulated client carries into the round."""
        if self._client is not None or self._keep_optimizer_state is False:
            self._custom_optimizer = None
        optimizer = self._optimizer()
        if self._client is not None and self._keep_optimizer_state:
            if self._is_subprocess:
                self._note_once("each process keeps its own optimiser states for the clients; use `--processes 1`")
            elif self._is_new_run and round > 0:
                self._note_once("a checkpoint has no optimiser states, so the clients resume with new optimisers")
            if (state := self._client_states.get(self._client)) is not None:
                optimizer.load_state_dict(copy.deepcopy(state))  # The saved state must survive a failed round.
        return optimizer

    def _end_optimizer_round(self, optimizer: CustomOptimizer) -> None:
        if self._client is None or not optimizer.has_state:
            return
        if self._keep_optimizer_state:
            self._client_states[self._client] = copy.deepcopy(optimizer.state_dict())
        elif self._keep_optimizer_state is None:
            self._note_once(
                "a simulated client starts each round with a new optimiser, but a real worker keeps its state; "
                "for equal results, pass `keep_optimizer_state=True` or `False` to `Torch`"
            )

    def _optimizer(self) -> CustomOptimizer:
        if self._make_optimizer is None:
            raise Unsupported("this model has no `optimizer`, so the run's algorithm must take its local steps")
        if self._custom_optimizer is None:
            self._custom_optimizer = CustomOptimizer(self._make_optimizer, self.weights.trained)
        return self._custom_optimizer

    def save_state(self, file: IO[bytes]) -> None:
        optimizer = None if self._custom_optimizer is None else self._custom_optimizer.state_dict()
        torch.save({"optimizer": optimizer, "counters": self._counters.values()}, file)

    def load_state(self, file: IO[bytes]) -> None:
        # Only this model has written the file. An optimiser's state may hold any Python object.
        state = torch.load(file, weights_only=False)
        self._is_new_run = False
        self._counters.restore(state["counters"])
        if state["optimizer"] is not None:
            self._optimizer().load_state_dict(state["optimizer"])

    def evaluate(self, client: int | None, split: str, examples: Sequence[int] | None = None) -> Mapping[str, Metric]:
        self._references.begin(is_evaluating=True)
        try:
            return super().evaluate(client, split, examples)
        finally:
            self._references.begin(is_evaluating=False)

    def close(self) -> None:
        self._graphs = None
        super().close()
        self._reader.close()
        self._end_private_steps()
        self._notes.clear()
        self._client_states = {}
        self._first_state = None  # The user may change the module before the next run.

    def alone(
        self,
        rounds: int = 1,
        lr: float | None = None,
        batch: int = 32,
        *,
        options: Options | None = None,
        seed: int = 0,
    ) -> dict[str, float]:
        """Trains locally, without the binary or a coordinator, and prints the metrics after each round.

        Use this to test a model before joining a federation: errors are raised with their full traceback. Each round is
        one epoch of plain SGD, or of `optimizer` if one was given. The module's weights are restored afterwards.

        Args:
            rounds: The number of rounds.
            lr: The learning rate. By default, `optimizer` keeps its own and plain SGD uses 0.1.
            batch: The batch size.
            options: The `[model.options]` to pass to the function that builds the module.
            seed: The seed for building the module and shuffling the data.

        Returns:
            The metrics of the last round, on the test data or, if there is none, on the training data.

        Raises:
            Failure: If a batch cannot be read, or `loss` or `measure` returns a value of the wrong form.
            Unsupported: If `options` is given but the module is already built.
        """
        self.open(options or {}, seed, threads=0)
        self.bind({name: memoryview(bytearray(4 * self.weights.size)) for name in ("weights", "gradient")})
        self.weights.reset()
        self.weights.load()
        self.set_lr_scale(1.0 if lr is None else None)
        before = [(buffer, buffer.clone()) for buffer in self.module.buffers()]
        split, tested = ("train", "train") if self.data(None, "held_out") is None else ("held_out", "test")
        found: dict[str, float] = {}
        try:
            for number in range(rounds):
                loss = self._round_alone(seed + number, LOCAL_TEST_LR if lr is None else lr, batch)
                found = means(self.evaluate(None, split))
                print(f"round {number + 1}: training loss {loss:.4g}; {tested}: {format_metrics(found)}", flush=True)
        finally:
            self.close()
            self.weights.reset()
            self.weights.load()
            for buffer, old in before:
                buffer.copy_(old)
            # Weights that the user loads after this call become the next run's initial weights.
            self._set_module(self.module)
        return found

    def _round_alone(self, seed: int, lr: float, size: int) -> float:
        examples, _ = self.examples(None)
        if self._sampler is None:
            order = torch.randperm(examples, generator=torch.Generator().manual_seed(seed)).tolist()
        else:
            order = list(self.sample(None, None, seed))
        batches = [order[at : at + size] for at in range(0, len(order), size)]
        self.batches(None, batches, seed * examples)
        if self._make_optimizer is not None:
            return float(self.fit(seed, lr, lambda step: None)["loss"])
        total = 0.0
        for step in range(len(batches)):
            total += self.gradient(step)
            for place, gradient in zip(self.weights.trained_views, self.weights.gradients, strict=True):
                place.sub_(gradient, alpha=lr)
        return total / len(batches)

    def _start_training(self) -> None:
        if is_all_evaluating(self.module) and mode_dependent_layers(self.module):
            self._note_once(
                "the whole module is in evaluation mode, so it switches to training mode; to keep dropout or BatchNorm "
                "off, call `train()` on the module and then `eval()` on those layers"
            )
        start_training(self.module)

    def _note_once(self, text: str) -> None:
        if text not in self._notes:
            self._notes.add(text)
            print(f"note: {text}", file=sys.stderr)

    def _refuse_with_optimizer(self) -> None:
        if self._make_optimizer is not None:
            text = "this model uses a custom optimiser"
            raise Unsupported(f"{text}; choose an algorithm that does not modify the local steps, such as fedavg")

    def _gradient_at(self, values: list[Tensor], batch: int, again: bool) -> tuple[Tensor, list[Tensor]]:
        self.weights.set_trained(values)
        return self._backward(batch, again), self.weights.new_gradients()

    def _loss_and_gradients(self, number: int) -> float:
        return self._backward(number, again=False).item()

    def _backward(self, number: int, again: bool) -> Tensor:
        """Returns the loss of a batch, and leaves the gradients in the parameters' `grad` attributes."""
        weights, announced = self.weights, self._reader.batches
        batch = self._reader.batch(number, weights.device)
        before = [buffer.clone() for buffer in weights.buffers] if again else []
        seed_generators(announced.seed + number)  # A repeated batch gets the same dropout masks.
        is_single = len(announced.examples[number]) == 1  # BatchNorm cannot estimate a variance from one example.
        if is_single and self._batch_norms:
            with tolerate_single_values(list(self._batch_norms.values())):
                loss = self._eager_step(batch)
        elif self._may_capture and weights.device.type == "cuda":
            self._graphs = self._graphs or StepGraphs(self._eager_step, [self.module, self._loss], self._note_once)
            loss = self._graphs.step(batch, weights.trained, announced.seed + number)
        else:
            loss = self._eager_step(batch)
        if weights.buffers:
            weights.refresh()  # The forward pass may have replaced buffers with new tensors.
        for buffer, old in zip(weights.buffers, before, strict=again):
            buffer.copy_(old)  # A repeated batch must not update the running statistics twice.
        self._check_loss(announced.data, len(announced.examples[number]))
        return loss

    def _eager_step(self, batch: Any) -> Tensor:
        for p in self.weights.trained:
            p.grad = None
        loss = self._checked_loss(self.module, batch)
        torch.autograd.backward(loss)
        return loss.detach()

    def _check_metrics(self, client: int | None, split: str) -> None:
        super()._check_metrics(client, split)
        self._check_loss(self.data(client, split), self._test_batch)

    def _check_loss(self, data: Any, size: int) -> None:
        if self._loss_has_count:
            self._check_sums("loss", lambda batch: {"loss": self._call_loss(self.module, batch)}, data, size)

    def _measure_batch(self, batch: Any, size: int) -> Mapping[str, Any]:
        found = dict(self._measure(self.module, batch)) if self._measure is not None else {}
        if "loss" not in found:
            with WeightedLosses() as weighted:
                loss = self._call_loss(self.module, batch)
            found["loss"] = weighted.ratio(loss) or loss_ratio(loss, size)
        return found

    def _checked_loss(self, module: Any, batch: Any) -> Tensor:
        return mean_loss(self._call_loss(module, batch))

    def _call_loss(self, module: Any, batch: Any) -> Any:
        loss = self._loss(module, batch, self._references) if self._takes_references else self._loss(module, batch)
        self._loss_has_count |= isinstance(loss, tuple)
        return loss


def _is_distributed(module: nn.Module) -> bool:
    """Returns whether DDP or FSDP wraps any part of the module. Compares names to avoid importing FSDP."""
    wrappers = {"DistributedDataParallel", "FSDPModule", "FullyShardedDataParallel"}
    return any(base.__name__ in wrappers for part in module.modules() for base in type(part).__mro__)
