"""The base class of the Hugging Face and Lightning integrations, which call a framework's trainer once per round."""

from __future__ import annotations

import copy
import os
import sys
import zlib
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from typing import Any

from torch import nn
from torch.optim import Optimizer

from starling.model import Metric, Options, Tensor, Unsupported
from starling.torch.batch_stream import BatchStream, length
from starling.torch.custom_loop import Own, data_sets
from starling.torch.data import preserve_generators, seed_generators
from starling.torch.loop import rounds
from starling.torch.loop_state import LoopState, Stateful
from starling.torch.ranks import world_size
from starling.torch.sharded import unwrap
from starling.torch.trainer_callback_state import CallbackState
from starling.torch.trainer_callbacks import UnsupportedTrainer, check_callbacks
from starling.torch.trainer_corrections import DriftCorrection, ProximalTerm
from starling.torch.trainer_state import TrainerState, peak_rate, scaled_rates
from starling.wire import Json


class TrainerModel(Own):
    """Implements everything that does not depend on the framework: data order, state, learning rate and metrics."""

    def __init__(self, source: Any, examples: int | None) -> None:
        """`source` is the argument of `_attach`, or a function from a run's options to it."""
        self._trainer: Any = None
        self._train_set: Any = None
        self._test: Any = None
        self._examples = examples
        self._factory: Callable[[Options], Any] | None = source if callable(source) else None
        # The options and the seed of the factory's last trainer.
        self._built_for: tuple[Options, int] | None = None
        # The batches of the client that trained last.
        self._stream: tuple[int | None, BatchStream] | None = None
        self._drift: DriftCorrection | None = None
        self._is_announced = False
        super().__init__(self._build, 0, train=lambda _, settings: self._train_round(settings))
        self._reports_progress = True
        if self._factory is None:
            self._make = None
            self._set_module(unwrap(self._attach(source)))

    @property
    def can(self) -> Sequence[str]:
        may_evaluate = self._test is not None or self._trainer is None
        return ["fit", "corrected_fit", *(["evaluate"] if may_evaluate else [])]

    def open(self, options: Options, seed: int, threads: int) -> Sequence[Tensor]:
        if options and self._factory is None:
            raise Unsupported(
                f"the run sets `[model.options]` {', '.join(options)}, but this worker's trainer is already built; "
                "pass a function that builds the trainer from the options"
            )
        self._begin_run()
        return super().open(options, seed, threads)

    def examples(self, client: int | None) -> tuple[int, int]:
        return super().examples(client)[0], length(self._test) or 0

    def close(self) -> None:
        self._stream = self._built_for = None
        super().close()
        self._release_trainer()

    def _own_data_sets(self) -> list[Any]:
        return [self._train_set, self._test]

    def _begin_run(self) -> None:
        self._stream, self._is_announced = None, False

    def _release_trainer(self) -> None:
        """Ends what the trainer keeps open across rounds."""

    def _build(self, options: Options) -> nn.Module:
        """Calls the factory if needed. A worker opens a run's model several times, and a trainer is slow to build."""
        if self._factory is None or self._built_for == (options, self._seed):
            return self.module
        self._built_for = None
        module = unwrap(self._attach(self._factory(copy.deepcopy(options))))
        super()._set_module(module)
        self._built_for = options, self._seed
        return module

    def _set_module(self, module: nn.Module) -> None:
        if self._factory is None:  # `_build` sets a new module, and keeps the initial weights of a reused one.
            super()._set_module(module)

    def _set_parts(self, module: nn.Module, train: Any, test: Any, callbacks: Iterable[Any], *state: Stateful) -> None:
        """Registers the data sets or streams of a new trainer, and everything that it keeps between rounds."""
        check_callbacks(callbacks)
        if self._examples is None and length(train) is None:
            raise UnsupportedTrainer(
                "the training data has no length; pass `examples=`, which weights this site in the average"
            )
        self._count, self._data = data_sets(train if self._examples is None else self._examples, None)
        self._train_set, self._test = train, test
        self._trainer_state, self._callback_state = TrainerState(), CallbackState(callbacks, module)
        self._state = LoopState([self._trainer_state, *state, self._callback_state])

    def _federate(self, flags: Mapping[str, Any]) -> Any:
        """Trains as a worker until the run ends. Returns the last trainer."""
        has_ranks = int(os.environ.get("WORLD_SIZE", "1")) > 1 and flags.get("distributed", True)
        if self._factory is not None and has_ranks and world_size() == 1:
            raise ValueError(
                "the ranks must connect before a trainer factory runs; "
                "call `torch.distributed.init_process_group()` before `federate`"
            )
        with closing(rounds(self, **{"until_done": True, **flags})) as loop:
            for settings in loop:
                self._train_round(settings)
        return self._trainer

    @abstractmethod
    def _attach(self, source: Any) -> nn.Module:
        """Validates a trainer, sets `_trainer` and calls `_set_parts`. Returns the module to train."""

    @abstractmethod
    def _train_loader(self, indices: Sequence[int] | None) -> Any:
        """Returns the loader of this rank's batches, from the examples with these indices or from all."""

    @abstractmethod
    def _run_trainer(self, stream: BatchStream, settings: Json, cleanup: ExitStack) -> None:
        """Trains for one round, and sets `steps` and `loss`.

        It must call `_resume` before the first step, and `_correct_step` after each.
        """

    @abstractmethod
    def _validate(self, indices: Sequence[int] | None) -> Mapping[str, Metric]:
        """Returns the trainer's metrics on the test examples with these indices or on all."""

    def _train_round(self, settings: Json) -> None:
        client, indices = self.client, self.indices
        self._callback_state.begin_round()
        with preserve_generators(), ExitStack() as cleanup:
            if self._stream is None or self._stream[0] != client:
                data_seed = _derive_seed(self._seed, client)  # Equal on all ranks, which split one order among them.
                seed_generators(data_seed)
                self._stream = client, BatchStream(self._train_loader(indices), data_seed)
            stream = self._stream[1]
            stream.seek(self._trainer_state.position)
            seed_generators(_derive_seed(self._seed, client, settings["round"], self._ranks.rank))
            self._run_trainer(stream, settings, cleanup)
        self._trainer_state.position = stream.position
        self._trainer_state.suspend()

    def _resume(
        self,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[tuple[Any, int | None]],
        settings: Json,
        cleanup: ExitStack,
    ) -> None:
        """Restores the previous round's state, and applies the run's rate and algorithm until `cleanup` is closed."""
        rate = peak_rate(optimizers[0])
        self._trainer_state.resume(optimizers, schedulers)
        factor = settings.get("lr_scale")
        source = f"the trainer's learning rate of {rate:g}"
        if factor is None:
            factor = settings["lr"] / rate if rate else 1.0
            source = f"`local.lr` from the run file instead of {source}"
        cleanup.enter_context(scaled_rates(optimizers, factor))
        self.weights.refresh()
        if settings.get("prox"):
            cleanup.enter_context(ProximalTerm(self.weights.trained, settings["prox"]).applied_to(optimizers))
        self._drift = DriftCorrection(self.weights, self._ranks, settings["lr"]) if settings.get("shift") else None
        if self._drift is not None:
            self._drift.follow_schedule(optimizers, self._trainer_state, cleanup)
        if not self._is_announced and self._ranks.is_leader:
            print(f"starling: using {source}; the trainer sets the batch size and the steps per round", file=sys.stderr)
        self._is_announced = True

    def _correct_step(self) -> None:
        if self._drift is not None:
            self._drift.apply()

    def _after_optimizer_step(self, optimizer: Optimizer, steps: int) -> None:
        """Does nothing, because the trainer reports its progress and `TrainerState` separates the clients."""

    def _evaluate_module(
        self, client: int | None, split: str, examples: Sequence[int] | None = None
    ) -> Mapping[str, Metric]:
        if split != "held_out" or self._test is None:
            raise Unsupported(f"the trainer has no evaluation data for the split `{split}`")
        with preserve_generators():
            return self._validate(examples)


def _derive_seed(*parts: int | None) -> int:
    return zlib.crc32(repr(parts).encode())
