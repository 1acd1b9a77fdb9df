"""Runs a Flower project as `flwr new` writes it.

The project's `ServerApp` runs only until it starts its strategy. That yields the initial weights and the configuration
that it would send. The run file's `[algorithm]` replaces the strategy.
"""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NoReturn
from unittest import mock

from flwr.app import Context, RecordDict
from flwr.common import parameters_to_ndarrays
from flwr.serverapp.strategy import Strategy

from starling.delivered.job import READ_DATA, DataNotGranted, Job
from starling.flower import Flower, _Node, _to_dictionary
from starling.flower_support import app_problem
from starling.launcher import work
from starling.model import Options, Report, Unsupported
from starling.settings import flatten_keys

RoundConfig = Callable[[int], Mapping[str, Any]]
# How the names of Flower's strategies with differential privacy start.
PRIVACY_WRAPPERS = ("DifferentialPrivacy", "DPFedAvg")
MOST_CLASSES = 200
PARTITION_KEYS = {"partition-id", "num-partitions"}


def serve(job: Job) -> None:
    """Serves the project's `ClientApp` to the worker."""
    # Each site holds one whole data set, unless its owner says otherwise.
    node_config: dict[str, Any] = {"partition-id": 0, "num-partitions": 1}
    with suppress(DataNotGranted):
        node_config["data-path"] = str(job.data_path(None))
    READ_DATA.clear()
    entry = job.entry
    server = entry["server_app"] and pkgutil.resolve_name(entry["server_app"])
    client = pkgutil.resolve_name(entry["client_app"])
    work(_Project(job, client, server, node_config | entry["node_config"]))


class _NodeConfig(dict[str, Any]):
    """Records the keys that an app reads."""

    def __init__(self, values: Mapping[str, Any], read: set[str]) -> None:
        super().__init__(values)
        self._read = read

    def __getitem__(self, key: str) -> Any:
        self._read.add(key)
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default


class PrivacyWrapperNeedsPrivacySection(Unsupported):
    """The run would lose the project's privacy. On real data, the coordinator learns only the name of this class."""


class _StrategyStarted(BaseException):
    """Stops a `ServerApp`, even one that catches `Exception`. The arguments are the weights and two configurations."""


class _NoGrid:
    def __getattr__(self, name: str) -> NoReturn:
        raise Unsupported(
            "the ServerApp sends messages itself; pass the initial weights to `strategy.start`, "
            "or name a script that builds `starling.flower.Flower` as `entry` in `[tool.starling]`"
        )


class _Project(Flower):
    """Asks the `ServerApp` again for each run, because the run's options may change the model."""

    def __init__(self, job: Job, client: Any, server: Any, node_config: dict[str, Any]) -> None:
        self._job, self._server, self._read_keys = job, server, set[str]()
        self._has_checked_partition = False
        watched = _NodeConfig(node_config, self._read_keys)
        super().__init__(client, node_config=watched, run_config=flatten_keys(job.entry["run_config"]))

    def fit(self, round: int, lr: float, report: Report) -> Mapping[str, Any]:
        result = super().fit(round, lr, report)
        if not self._has_checked_partition and "partition-id" in self._read_keys:
            self._has_checked_partition = True
            self._check_partition()
        return result

    def _check_partition(self) -> None:
        """Reports an app whose data depend on nothing that differs between sites, or that splits a site's own data."""
        given = self._job.entry["node_config"]
        has_path = READ_DATA.is_set() or bool(self._read_keys & ({"data-path", *given} - PARTITION_KEYS))
        if not self._job.is_simulated and not has_path and not given.get("partition-id"):
            self._report_finding("shared_partition")
        elif self._job.is_simulated and has_path and given["partition-id"] == 1 and "num-partitions" in self._read_keys:
            print(
                "note: the app reads both a path and its partition, so a simulated site may use only part of its data; "
                "for the defaults of real sites, pass `--node-config partition-id=0 --node-config num-partitions=1`",
                file=sys.stderr,
            )

    def _problem(self) -> str | None:
        return None  # The weights are not known until a run opens the model.

    def _build(self, index: int, options: Options) -> _Node:
        if problem := app_problem(self._client, None):
            raise Unsupported(problem)
        if not self._server:
            return super()._build(index, options)
        settings = flatten_keys(options)
        context = Context(1, 0, {}, RecordDict(), {**self._run_config, **settings})
        arrays, train, evaluate = _start(self._server, context, "privacy" in (self._run_context.features or ()))
        self._arrays = None if arrays is None else _to_dictionary(arrays)
        self._config = train
        node = super()._build(index, options)
        node.evaluation_config = evaluate
        return node


def _replace(strategy: Any, is_private: bool) -> None:
    """Reports that a strategy does not run. Refuses to drop a privacy wrapper, also inside another one."""
    names, inner = list[str](), strategy
    while inner is not None and len(names) < MOST_CLASSES:
        names += [kind.__name__ for kind in type(inner).__mro__]
        inner = getattr(inner, "strategy", None)
    wrapper = next((name for name in names if name.startswith(PRIVACY_WRAPPERS)), None)
    if wrapper and not is_private:
        raise PrivacyWrapperNeedsPrivacySection(
            f"PrivacyWrapperNeedsPrivacySection: the project's strategy does not run, so {wrapper} would add no noise; "
            "give the run file `[privacy]`"
        )
    if strategy is not None:
        print(f"note: the run's `[algorithm]` and `rounds` replace {type(strategy).__name__}", file=sys.stderr)


def _proximal_config(strategy: Any, key: str) -> dict[str, Any]:
    """Returns what Flower's `FedProx` adds to the training configuration. The client applies the term itself."""
    for inner in (strategy, getattr(strategy, "strategy", None)):
        if inner is not None and hasattr(inner, "proximal_mu"):
            return {key: inner.proximal_mu}
    return {}


def _extended(config: RoundConfig | None, more: Mapping[str, Any]) -> RoundConfig:
    return lambda number: {**(config(number) if config else {}), **more}


def _start(server: Any, context: Context, is_private: bool) -> tuple[Any, RoundConfig | None, RoundConfig | None]:
    """Returns the initial weights, and the configurations for training and for evaluation."""
    if server._main is None:
        if server._server_fn:
            components = server._server_fn(context)
            given, strategy = components.server, components.strategy
        else:
            given, strategy = server._server, server._strategy
        # Flower prefers the strategy of a custom server.
        strategy = getattr(given, "strategy", strategy)
        _replace(strategy, is_private)
        strategy = getattr(strategy, "strategy", strategy)
        parameters = getattr(strategy, "initial_parameters", None)
        train, evaluate = (getattr(strategy, f"on_{step}_config_fn", None) for step in ("fit", "evaluate"))
        if proximal := _proximal_config(strategy, "proximal_mu"):
            return parameters and parameters_to_ndarrays(parameters), _extended(train, proximal), evaluate
        return parameters and parameters_to_ndarrays(parameters), train, evaluate

    def start(
        strategy: Any,
        grid: Any,
        initial_arrays: Any,
        num_rounds: int = 0,
        timeout: float = 0,
        train_config: Any = None,
        evaluate_config: Any = None,
        *others: Any,
        **options: Any,
    ) -> NoReturn:
        _replace(strategy, is_private)
        config = {**(train_config or {}), **_proximal_config(strategy, "proximal-mu")}
        raise _StrategyStarted(initial_arrays, config, dict(evaluate_config or {}))

    try:
        with mock.patch.object(Strategy, "start", start):
            server._main(_NoGrid(), context)
    except _StrategyStarted as started:
        arrays, train_config, evaluate_config = started.args
        return arrays, lambda _: train_config, lambda _: evaluate_config
    return None, None, None
