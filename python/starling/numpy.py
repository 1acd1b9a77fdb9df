"""Federated training of any model whose weights are NumPy arrays, such as a scikit-learn or Keras model.

The model needs four methods: `get_weights`, `set_weights`, `fit` and `evaluate`. `NumPy` wraps it for `starling.work`
and `starling.simulate`. Install the dependencies with `pip install "./python[numpy]"`.
"""

from __future__ import annotations

import copy
import os
import pickle
import random
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from numbers import Integral
from typing import IO, Any, NamedTuple, Protocol, TypeVar

from starling.extras import needs_extra
from starling.heartbeat import heartbeat
from starling.model import Failure, Metric, Model, Options, Report, Tensor, Unsupported
from starling.threads import TorchThreads

with needs_extra("numpy"):
    import numpy as np

    from starling.array_layout import ArrayLayout, Arrays

__all__ = ["FitConfig", "NumPy", "NumPyModel"]

METHODS = ("get_weights", "set_weights", "fit", "evaluate")
Self = TypeVar("Self", bound="NumPy")


class FitConfig(NamedTuple):
    """The settings of one round, which `NumPyModel.fit` receives.

    Attributes:
        round: The round number, from 0.
        lr: The run's learning rate for this round. The model may ignore it.
        seed: A 32-bit seed that depends on the run's seed, the round and the worker.
        options: The `[model.options]` table of the run file.

    Example:
        >>> from starling.numpy import FitConfig
        >>> FitConfig(round=0, lr=0.1, seed=7, options={"epochs": 2}).options["epochs"]
        2
    """

    round: int
    lr: float
    seed: int
    options: Options


class NumPyModel(Protocol):
    """The four methods that `NumPy` calls. A model does not have to inherit from this class.

    A model with state besides its weights, such as an optimiser's moments, may also implement `get_state()` and
    `set_state(state)` with any value that can be pickled. A worker then keeps a separate state for each run.

    Example:
        >>> import numpy as np
        >>> from starling.numpy import NumPy
        >>> class Mean:  # Learns the mean of some numbers.
        ...     values, mean = np.array([1.0, 2.0, 6.0]), np.zeros(1)
        ...     def get_weights(self):
        ...         return [self.mean]
        ...     def set_weights(self, weights):
        ...         (self.mean,) = weights
        ...     def fit(self, config):
        ...         self.mean = self.values.mean(keepdims=True)
        ...         return {"examples": 3}
        ...     def evaluate(self):
        ...         return {"loss": (((self.values - self.mean) ** 2).sum(), 3)}
        >>> model = NumPy(Mean())
    """

    def get_weights(self) -> Arrays:
        """Reads the weights. This must work before the first call of `fit`.

        Returns:
            A list of arrays, or a dictionary of arrays by name.
        """

    def set_weights(self, weights: Any) -> None:
        """Replaces the weights.

        Args:
            weights: New arrays with the structure, shapes and types that `get_weights` returned.
        """

    def fit(self, config: FitConfig) -> Mapping[str, Any]:
        """Trains on the local data for one round.

        Args:
            config: The settings of the round.

        Returns:
            A mapping with `examples`, the number of training examples, and optionally `loss`, `steps` and
            `records_used`. The last is the number of distinct records that this call trained on. Without it, the
            worker cannot check the update against the site's `policy.min_records`.
        """

    def evaluate(self) -> Mapping[str, Metric]:
        """Evaluates on the local held-out data.

        Returns:
            Each metric by name, as `(sum, count)`. The mapping is empty if there is no held-out data.
        """


class NumPy(Model):
    """Wraps a `NumPyModel` for `starling.work` and `starling.simulate`.

    A worker needs the number of training examples before its first round. Unless you pass `examples`, it counts them by
    calling `fit` once on a copy of the model, which it then discards.

    Args:
        model: The model, or a function `options -> model` that builds a new one for each run.
        per_client: Instead of `model`, a function `(client, options) -> model` that builds the model and loads the data
            of one client. A simulation needs this. A real worker selects its client with `as_client`.
        examples: The number of training examples, or a function of the client index that returns it.
        buffers: Name patterns, such as `"array_3"` or `"*.scale"`, of statistics that are averaged separately from the
            algorithm. Integer arrays and arrays with the usual names of BatchNorm statistics are always buffers.

    Raises:
        TypeError: Unless exactly one of `model` and `per_client` is given, or if the model lacks a method.

    Example:
        >>> import starling
        >>> from starling.numpy import NumPy
        >>> starling.work(NumPy(Classifier()), config="worker.toml")  # doctest: +SKIP
    """

    # How to keep a separate state for each run.
    _STATE_ADVICE = "implement `get_state` and `set_state`"

    def __init__(
        self,
        model: NumPyModel | Callable[[Options], NumPyModel] | None = None,
        *,
        per_client: Callable[[int, Options], NumPyModel] | None = None,
        examples: int | Callable[[int], int] | None = None,
        buffers: Sequence[str] = (),
    ) -> None:
        if (model is None) == (per_client is None):
            raise TypeError("expected either `model` or `per_client`")
        is_factory = isinstance(model, type) or (callable(model) and not hasattr(model, "get_weights"))
        self._instance = None if model is None or is_factory else _checked(model)
        self._factory: Any = model if is_factory else None
        self._per_client, self._given_examples = per_client, examples
        self._buffers = [buffers] if isinstance(buffers, str) else list(buffers)
        self._own_client: int | None = None
        self._options: Options = {}
        self._models: dict[int, NumPyModel] = {}
        self._counts: dict[int, tuple[int, int]] = {}
        self._initial: Arrays | None = None
        # The pickled state of a model object before its first run.
        self._initial_state: bytes | None = None
        self._has_trained = self._has_noted_state = False
        self._threads = TorchThreads()
        # The client and the seed of the next local run.
        self._next: tuple[int | None, int] = (None, 0)

    def as_client(self: Self, number: int) -> Self:
        """Selects one client of `per_client`, so that the same script can run as a real worker.

        Args:
            number: The index of the client.

        Returns:
            A model for that client. This model is unchanged.
        """
        selected = copy.copy(self)
        selected._own_client = number
        return selected

    def load(self, file: str | os.PathLike[str], options: Options | None = None) -> Any:
        """Loads the weights of a run or a simulation into the model.

        Args:
            file: A safetensors file from `starling run export` or from a simulation's output folder.
            options: The run's `[model.options]`, if a function builds the model from them.

        Returns:
            The model, with the loaded weights.

        Raises:
            ValueError: If the file's tensors do not match the model.
        """
        model = self._build(self._own_client or 0, options or {})
        model.set_weights(ArrayLayout(model.get_weights(), self._buffers).read_file(file))
        return model

    def open(self, options: Options, seed: int, threads: int) -> Sequence[Tensor]:
        self._options, self._models, self._counts = options, {}, {}
        model: Any = self._model(self._own_client or 0)
        self._threads.set(threads)  # Building the model may have imported PyTorch.
        # A model object still holds the weights and state of the previous run, which depend on this site's data.
        if self._instance is None or self._initial is None:
            self._initial = copy.deepcopy(model.get_weights())
        if self._instance is not None and _has_state(model):
            self._initial_state = self._initial_state or pickle.dumps(model.get_state())
            model.set_state(pickle.loads(self._initial_state))
        elif self._has_trained and self._reuses_object():
            self._note_state("this model object has trained in another run")
        self._layout = ArrayLayout(self._initial, self._buffers)
        return self._layout.tensors

    def save_state(self, file: IO[bytes]) -> None:
        model: Any = self._model(self._index(None))
        pickle.dump(model.get_state() if _has_state(model) else None, file)

    def load_state(self, file: IO[bytes]) -> None:
        model: Any = self._model(self._index(None))
        if _has_state(model):
            model.set_state(pickle.load(file))  # Only this model has written the file.
        else:
            self._note_state("this run continues after another run, an unfinished round or a restart")

    def close(self) -> None:
        self._threads.restore()

    def _reuses_object(self) -> bool:
        """Returns whether every run trains the same object."""
        return self._instance is not None

    def _note_state(self, event: str) -> None:
        if not self._has_noted_state:
            self._has_noted_state = True
            advice = f"if the model has other state, such as an optimiser's, {self._STATE_ADVICE}"
            print(f"note: {event}, and only its weights are restored; {advice}", file=sys.stderr)

    def bind(self, parts: Mapping[str, memoryview]) -> None:
        self._vector = np.frombuffer(parts["weights"], dtype=np.float32)

    def initial(self, seed: int) -> None:
        assert self._initial is not None
        self._layout.write(self._initial, self._vector)

    def examples(self, client: int | None) -> tuple[int, int]:
        index = self._index(client)
        if index not in self._counts:
            with _random_state_restored():
                self._counts[index] = self._count(index)
        return self._counts[index]

    def batches(self, client: int | None, batches: list[list[int]], seed: int) -> None:
        self._next = (client, seed % 2**32)

    def fit(self, round: int, lr: float, report: Report) -> Mapping[str, Any]:
        client, seed = self._next
        expected, model = self.examples(client)[0], self._loaded(client)
        with heartbeat(report):
            result = model.fit(FitConfig(round, lr, seed, self._options))
        count = _example_count(result)
        if self._given_examples is None and count != expected:
            raise Failure(
                "the number of training examples changed between rounds, but a worker's weight is fixed for a run; "
                "pass `examples` to set it",
                "data",
            )
        self._layout.write(model.get_weights(), self._vector)
        self._has_trained = True
        loss, steps = result.get("loss"), result.get("steps")
        return {
            "steps": None if steps is None else int(steps),
            "records_used": result.get("records_used"),
            **({} if loss is None else {"loss": float(loss)}),
        }

    def evaluate(self, client: int | None, split: str, examples: Sequence[int] | None) -> Mapping[str, Metric]:
        if split != "held_out" or examples is not None:
            raise Unsupported("a NumPy model is evaluated only on all of its held-out data")
        return _metrics(self._loaded(client))

    def _index(self, client: int | None) -> int:
        """Returns the index of the data to use for a simulated client, or for this worker if `client` is `None`."""
        if client is None and self._per_client is not None and self._own_client is None:
            raise Unsupported("this model has data for several clients; select one with `as_client`")
        if client is not None and (self._per_client is None or self._own_client is not None):
            raise Failure(
                "this model holds one site's data, which cannot be partitioned; simulate `NumPy(per_client=…)`, "
                "or give `Flower` a function as its `node_config`",
                "data",
            )
        return (self._own_client or 0) if client is None else client

    def _build(self, index: int, options: Options) -> NumPyModel:
        if self._instance is not None:
            return self._instance
        return _checked(self._factory(options) if self._per_client is None else self._per_client(index, options))

    def _model(self, index: int) -> NumPyModel:
        if index not in self._models:
            self._models[index] = self._build(index, self._options)
        return self._models[index]

    def _loaded(self, client: int | None) -> NumPyModel:
        model = self._model(self._index(client))
        model.set_weights(self._layout.read(self._vector))
        return model

    def _spare(self, index: int) -> NumPyModel:
        """Returns a model whose training has no effect on the one that takes part in the run."""
        return self._build(index, self._options) if self._instance is None else copy_for_counting(self._instance)

    def _count(self, index: int) -> tuple[int, int]:
        given = self._given_examples
        model = self._spare(index) if given is None else self._model(index)
        model.set_weights(copy.deepcopy(self._initial))
        metrics = _metrics(model)
        # The loss is measured on every example, while another metric may count only some of them.
        test = metrics["loss"][1] if "loss" in metrics else max((metric[1] for metric in metrics.values()), default=0)
        if given is None:
            return _example_count(model.fit(FitConfig(0, 0.01, 0, self._options))), int(test)
        return int(given(index) if callable(given) else given), int(test)


def copy_for_counting(model: Any) -> Any:
    """Returns a deep copy of a model, to count its examples by training it."""
    try:
        return copy.deepcopy(model)
    except Exception as error:
        raise Failure("the model cannot be copied to count its training examples; pass `examples`", "model") from error


def _checked(model: Any) -> NumPyModel:
    missing = [name for name in METHODS if not callable(getattr(model, name, None))]
    if missing:
        raise TypeError(f"`{type(model).__name__}` has no method `{missing[0]}`; expected {', '.join(METHODS)}")
    checked: NumPyModel = model
    return checked


def _has_state(model: object) -> bool:
    return hasattr(model, "get_state") and hasattr(model, "set_state")


def _example_count(result: object) -> int:
    count = result.get("examples") if isinstance(result, Mapping) else None
    if not isinstance(count, Integral) or int(count) < 0:
        raise Failure('`fit` must return the number of training examples, as in `{"examples": len(x)}`', "model")
    return int(count)


def _metrics(model: NumPyModel) -> Mapping[str, Metric]:
    metrics = model.evaluate()
    if not isinstance(metrics, Mapping) or not all(
        isinstance(metric, tuple | list) and len(metric) in (2, 3) for metric in metrics.values()
    ):
        raise Failure('`evaluate` must return each metric as `(sum, count)`, as in `{"loss": (loss * n, n)}`', "model")
    return metrics


@contextmanager
def _random_state_restored() -> Iterator[None]:
    """Restores the global random generators after the block, so that counting does not change a seeded script."""
    torch = sys.modules.get("torch")
    python_state, numpy_state, torch_state = random.getstate(), np.random.get_state(), torch and torch.get_rng_state()
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        if torch is not None:
            torch.set_rng_state(torch_state)
