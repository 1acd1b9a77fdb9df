"""Runs an unchanged Flower client as a Starling worker.

`Flower` calls the client with the messages that Flower's `FedAvg` strategy sends. It starts no Flower server. Install
the dependencies with `pip install "./python[flower]"`.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from numbers import Real
from typing import Any

from starling.extras import needs_extra
from starling.model import Failure, Metric, Options

with needs_extra("flower"):
    import numpy as np
    from flwr.app import DEFAULT_TTL, Array, ArrayRecord, ConfigRecord, Context, Message, Metadata, RecordDict
    from flwr.client import Client, NumPyClient
    from flwr.clientapp import ClientApp
    from flwr.common import Code, EvaluateIns, FitIns, GetParametersIns, ndarrays_to_parameters, parameters_to_ndarrays

    try:
        from flwr.compat.common import recorddict_compat
    except ImportError:  # Its place in earlier versions of Flower.
        from flwr.common import recorddict_compat  # type: ignore[no-redef, attr-defined, unused-ignore]

from starling.array_layout import Arrays
from starling.numpy import FitConfig, NumPy, NumPyModel, copy_for_counting
from starling.settings import flatten_keys

__all__ = ["Flower"]

# The metric by which Flower's strategies weight a reply.
EXAMPLES = "num-examples"
RoundConfig = Callable[[int], Mapping[str, Any]]


class Flower(NumPy):
    """Wraps a Flower `NumPyClient`, `Client` or `ClientApp` for `starling.work` and `starling.simulate`.

    The client's `config` holds the run's `[model.options]` and `server-round`, which counts from 1. The client chooses
    its own learning rate, batch size and epochs, so the run's `[local]` table has no effect. For the site's
    `policy.min_records`, return the number of distinct records that a round trained on as the metric `records-used`.

    Args:
        client: The Flower client or app.
        arrays: The initial weights that a `ServerApp` would send: an `ArrayRecord`, or a list of arrays or state
            dictionary to build one from. They are required unless the client implements `get_parameters`.
        node_config: The app's `context.node_config`. For a simulation, pass a function of the client index.
        run_config: The app's `context.run_config`. The run's `[model.options]` override its values.
        config: A function of the server round that returns more entries for `config`, like `on_fit_config_fn`.
        examples: The number of training examples, as for `starling.numpy.NumPy`. Without it, a copy of the client
            trains once to count them.
        buffers: Name patterns of statistics, as for `starling.numpy.NumPy`.

    Raises:
        TypeError: If `client` is not a Flower client or app.

    Example:
        >>> import starling
        >>> from starling.flower import Flower
        >>> starling.work(Flower(app, node_config={"partition-id": 3}), config="worker.toml")  # doctest: +SKIP
    """

    _STATE_ADVICE = "pass a `ClientApp`, and keep that state in `context.state`"

    def __init__(
        self,
        client: NumPyClient | Client | ClientApp,
        *,
        arrays: Any = None,
        node_config: Mapping[str, Any] | Callable[[int], Mapping[str, Any]] | None = None,
        run_config: Mapping[str, Any] | None = None,
        config: RoundConfig | None = None,
        examples: int | Callable[[int], int] | None = None,
        buffers: Sequence[str] = (),
    ) -> None:
        if not isinstance(client, NumPyClient | Client | ClientApp):
            raise TypeError(f"expected a Flower NumPyClient, Client or ClientApp, not `{type(client).__name__}`")
        if callable(node_config) and not isinstance(client, ClientApp):
            raise TypeError("a client object holds one site's data; use a `ClientApp` with a `client_fn` for several")
        self._client, self._run_config, self._config = client, run_config or {}, config
        self._arrays = None if arrays is None else _to_dictionary(arrays)
        if callable(node_config):
            super().__init__(
                per_client=lambda index, options: self._node(client, index, node_config(index), options),
                examples=examples,
                buffers=buffers,
            )
        else:
            super().__init__(
                lambda options: self._node(client, 0, node_config or {}, options), examples=examples, buffers=buffers
            )

    def load(self, file: str | os.PathLike[str], options: Options | None = None) -> Any:
        """Reads the weights of a run or a simulation.

        Args:
            file: A safetensors file from `starling run export` or from a simulation's output folder.
            options: The run's `[model.options]`, if the shapes of the weights depend on them.

        Returns:
            The arrays by name, in the client's order.
        """
        return super().load(file, options).get_weights()

    def _node(self, client: Any, index: int, node_config: Mapping[str, Any], options: Options) -> _Node:
        settings = flatten_keys(options)
        context = Context(1, index + 1, dict(node_config), RecordDict(), {**self._run_config, **settings})
        app = client if isinstance(client, ClientApp) else ClientApp(lambda context: client.to_client())
        # An app has `_call` if it was built from a `client_fn`, and then expects the older message layout.
        node = (_MessageNode if app._call is None else _ClientFnNode)(app, context, settings, self._config)
        node.set_weights(self._arrays or node.initial_weights())
        if not isinstance(client, ClientApp):
            self._arrays = node.get_weights()  # In a later run, the client object holds trained weights.
        return node

    def _reuses_object(self) -> bool:
        return not isinstance(self._client, ClientApp)

    def _spare(self, index: int) -> NumPyModel:
        if isinstance(self._client, ClientApp):
            return super()._spare(index)
        return self._node(copy_for_counting(self._client), index, {}, self._options)


class _Node:
    """One Flower node: an app, its context and the weights that a server would hold for it."""

    def __init__(self, app: ClientApp, context: Context, settings: Options, config: RoundConfig | None) -> None:
        self._app, self._context, self._settings, self._config = app, context, settings, config
        self._weights: dict[str, Any] = {}
        self._server_round = 0

    def initial_weights(self) -> dict[str, Any]:
        raise Failure("the Flower client has no initial weights; pass `Flower(…, arrays=model.state_dict())`", "model")

    def get_weights(self) -> dict[str, Any]:
        return self._weights

    def set_weights(self, weights: Any) -> None:
        self._weights = dict(weights)

    def get_state(self) -> tuple[RecordDict, int]:
        return self._context.state, self._server_round

    def set_state(self, state: tuple[RecordDict, int]) -> None:
        self._context.state, self._server_round = state

    def fit(self, config: FitConfig) -> Mapping[str, Any]:
        self._server_round = config.round + 1
        self._weights, examples, metrics = self._train()
        used = metrics.get("records-used", metrics.get("records_used"))
        return {"examples": examples, "records_used": used, "loss": _rename_metrics(metrics, "train").get("loss")}

    def evaluate(self) -> Mapping[str, Metric]:
        examples, metrics = self._evaluate()
        means = _rename_metrics(metrics, "eval") if examples else {}
        return {name: (mean * examples, examples) for name, mean in means.items()}

    def _train(self) -> tuple[dict[str, Any], Any, Mapping[str, Any]]:
        raise NotImplementedError

    def _evaluate(self) -> tuple[Any, Mapping[str, Any]]:
        raise NotImplementedError

    def _round_config(self) -> dict[str, Any]:
        more = self._config(self._server_round) if self._config else {}
        return {**self._settings, "server-round": self._server_round, **more}

    def _send(self, message_type: str, content: RecordDict) -> RecordDict:
        run, node, group = self._context.run_id, self._context.node_id, str(self._server_round)
        metadata = Metadata(run, "starling", 0, node, "", group, time.time(), DEFAULT_TTL, message_type)
        reply = self._app(Message(content=content, metadata=metadata), self._context)  # type: ignore[call-overload]
        if reply.has_error():
            # Not a `Failure`, because the reason may quote private data.
            raise RuntimeError(f"the Flower client replied to `{message_type}` with an error: {reply.error.reason}")
        return reply.content


class _MessageNode(_Node):
    """An app with `@app.train()` and `@app.evaluate()` functions."""

    def _train(self) -> tuple[dict[str, Any], Any, Mapping[str, Any]]:
        reply = self._send("train", self._content())
        if len(reply.array_records) != 1:
            raise Failure("the train function must reply with exactly one ArrayRecord", "model")
        return _to_dictionary(next(iter(reply.array_records.values()))), *self._metrics(reply)

    def _evaluate(self) -> tuple[Any, Mapping[str, Any]]:
        if "evaluate.default" not in self._app._registered_funcs:
            return 0, {}
        return self._metrics(self._send("evaluate", self._content()))

    def _content(self) -> RecordDict:
        arrays = ArrayRecord({name: Array(array) for name, array in self._weights.items()})
        return RecordDict({"arrays": arrays, "config": ConfigRecord(self._round_config())})

    def _metrics(self, reply: RecordDict) -> tuple[Any, Mapping[str, Any]]:
        records = [dict(record) for record in reply.metric_records.values()]
        if len(records) != 1 or EXAMPLES not in records[0]:
            raise Failure(f"a reply must have exactly one MetricRecord, with the key `{EXAMPLES}`", "model")
        examples = records[0].pop(EXAMPLES)
        return int(examples) if isinstance(examples, float) and examples.is_integer() else examples, records[0]


class _ClientFnNode(_Node):
    """An app that builds a `NumPyClient` or a `Client`."""

    def initial_weights(self) -> dict[str, Any]:
        request = recorddict_compat.getparametersins_to_recorddict(GetParametersIns({}))
        reply = recorddict_compat.recorddict_to_getparametersres(self._send("get_parameters", request), True)
        arrays = parameters_to_ndarrays(reply.parameters)
        return {f"array_{index}": array for index, array in enumerate(arrays)} or super().initial_weights()

    def _train(self) -> tuple[dict[str, Any], Any, Mapping[str, Any]]:
        request = recorddict_compat.fitins_to_recorddict(FitIns(self._parameters(), self._round_config()), True)
        reply = recorddict_compat.recorddict_to_fitres(self._send("train", request), True)
        if reply.status.code != Code.OK:
            raise RuntimeError(f"the Flower client did not train: {reply.status.message}")
        arrays = parameters_to_ndarrays(reply.parameters)
        if len(arrays) != len(self._weights):
            raise Failure(f"`fit` returned {len(arrays)} arrays, expected the {len(self._weights)} it got", "model")
        return dict(zip(self._weights, arrays, strict=True)), reply.num_examples, reply.metrics

    def _evaluate(self) -> tuple[Any, Mapping[str, Any]]:
        instruction = EvaluateIns(self._parameters(), self._round_config())
        request = recorddict_compat.evaluateins_to_recorddict(instruction, True)
        reply = recorddict_compat.recorddict_to_evaluateres(self._send("evaluate", request))
        if reply.status.code not in (Code.OK, Code.EVALUATE_NOT_IMPLEMENTED):
            raise RuntimeError(f"the Flower client did not evaluate: {reply.status.message}")
        return reply.num_examples, {**reply.metrics, "loss": reply.loss}

    def _parameters(self) -> Any:
        return ndarrays_to_parameters(list(self._weights.values()))


def _to_dictionary(arrays: Arrays | ArrayRecord) -> dict[str, Any]:
    if isinstance(arrays, Mapping):
        return {name: _to_array(value) for name, value in arrays.items()}
    return {str(index): _to_array(value) for index, value in enumerate(arrays)}


def _to_array(value: Any) -> Any:
    """Copies a Flower array, a PyTorch tensor, or a NumPy array or scalar."""
    if isinstance(value, Array):
        return value.numpy()
    return np.array(value.detach().cpu().numpy() if hasattr(value, "detach") else value)


def _rename_metrics(metrics: Mapping[str, Any], stage: str) -> dict[str, float]:
    """Keeps the numbers under valid names, and renames the loss and the accuracy of Flower's templates."""
    numbers = {
        re.sub(r"[^A-Za-z0-9_./-]", "_", name): float(value)
        for name, value in metrics.items()
        if isinstance(value, Real)
    }
    for usual, name in ((f"{stage}_loss", "loss"), (f"{stage}_acc", "accuracy"), (f"{stage}_accuracy", "accuracy")):
        if usual in numbers and name not in numbers:
            numbers[name] = numbers.pop(usual)
    return numbers
