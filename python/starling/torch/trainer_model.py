"""The base class of the Hugging Face and Lightning integrations, which call a framework's trainer once per round."""

from __future__ import annotations

import sys
import zlib
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from typing import Any

from torch import nn
from torch.optim import Optimizer

from starling.model import Failure, Metric, Options, Tensor, Unsupported
from starling.torch.batch_stream import BatchStream, length
from starling.torch.custom_loop import Own
from starling.torch.data import preserve_generators, seed_generators
from starling.torch.loop import rounds
from starling.torch.trainer_state import TrainerState, peak_rate, scaled_rates
from starling.wire import Json


class TrainerModel(Own):
    """Implements everything that does not depend on the framework: data order, state, learning rate and metrics."""

    def __init__(self, module: nn.Module, train: Any, test: Any, examples: int | None) -> None:
        """`train` and `test` are data sets or streams. `examples` replaces the length of `train`."""
        if examples is None and length(train) is None:
            raise ValueError(
                "the training data has no length; pass `examples=`, which weights this site in the average"
            )
        self._trainer_state = TrainerState()
        super().__init__(
            module,
            train if examples is None else examples,
            state=[self._trainer_state],
            train=lambda _, settings: self._train_round(settings),
        )
        self._test = test
        self._reports_progress = True
        # The batches of the client that trained last.
        self._stream: tuple[int | None, BatchStream] | None = None
        self._is_announced = False

    @property
    def can(self) -> Sequence[str]:
        return ["fit", *(["evaluate"] if self._test is not None else [])]

    def open(self, options: Options, seed: int, threads: int) -> Sequence[Tensor]:
        self._stream, self._is_announced = None, False
        return super().open(options, seed, threads)

    def examples(self, client: int | None) -> tuple[int, int]:
        return super().examples(client)[0], length(self._test) or 0

    def close(self) -> None:
        self._stream = None
        super().close()

    def _federate(self, flags: Mapping[str, Any]) -> None:
        """Trains as a worker until the run ends."""
        with closing(rounds(self, **{"until_done": True, **flags})) as loop:
            for settings in loop:
                self._train_round(settings)

    @abstractmethod
    def _train_loader(self, indices: Sequence[int] | None) -> Any:
        """Returns the loader of this rank's batches, from the examples with these indices or from all."""

    @abstractmethod
    def _run_trainer(self, stream: BatchStream, settings: Json, cleanup: ExitStack) -> None:
        """Trains for one round, and sets `steps` and `loss`. It must call `_resume` before the first step."""

    @abstractmethod
    def _validate(self, indices: Sequence[int] | None) -> tuple[Mapping[str, float], int]:
        """Returns the trainer's metrics on the test examples with these indices or on all, and their number."""

    def _train_round(self, settings: Json) -> None:
        if "rounds" not in settings:
            raise Failure("the `starling` binary is older than the Python package; install equal versions", "protocol")
        client, indices = self.client, self.indices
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
        """Restores the state of the previous round, and applies the run's learning rate until `cleanup` is closed."""
        rate = peak_rate(optimizers[0])
        self._trainer_state.resume(optimizers, schedulers)
        factor = settings.get("lr_scale")
        source = f"the trainer's learning rate of {rate:g}"
        if factor is None:
            factor = settings["lr"] / rate if rate else 1.0
            source = f"`local.lr` from the run file instead of {source}"
        cleanup.enter_context(scaled_rates(optimizers, factor))
        if not self._is_announced and self._ranks.is_leader:
            print(f"starling: using {source}; the trainer sets the batch size and the steps per round", file=sys.stderr)
        self._is_announced = True

    def _after_optimizer_step(self, optimizer: Optimizer, steps: int) -> None:
        """Does nothing, because the trainer reports its progress and `TrainerState` separates the clients."""

    def _evaluate_module(
        self, client: int | None, split: str, examples: Sequence[int] | None = None
    ) -> Mapping[str, Metric]:
        if split != "held_out" or self._test is None:
            raise Unsupported(f"the trainer has no evaluation data for the split `{split}`")
        with preserve_generators():
            values, count = self._validate(examples)
        return {name: (float(value) * count, count) for name, value in values.items()}


def _derive_seed(*parts: int | None) -> int:
    return zlib.crc32(repr(parts).encode())
