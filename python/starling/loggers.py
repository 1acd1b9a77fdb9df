"""Per-round callbacks that record metrics in TensorBoard or MLflow.

Pass a logger as `on_round` to `starling.simulate` or `Client.watch`. The step of each value is its round, from 0.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from types import TracebackType
from typing import Any

from starling.extras import needs_extra
from starling.results import Round
from starling.settings import flatten_keys

__all__ = ["MLflowLogger", "TensorBoardLogger"]


class TensorBoardLogger:
    """Writes each metric as a TensorBoard scalar. It needs `pip install "./python[tensorboard]"`.

    Args:
        log_dir: The folder of this run's event file.

    Example:
        >>> from starling.loggers import TensorBoardLogger
        >>> with TensorBoardLogger("logs/baseline") as logger:
        ...     logger({"round": 0, "loss": 0.5})
    """

    def __init__(self, log_dir: str | os.PathLike[str]) -> None:
        with needs_extra("tensorboard"):
            from tensorboard.summary import Writer  # type: ignore[import-untyped]
        self._writer = Writer(os.fspath(log_dir))

    def __call__(self, metrics: Round) -> None:
        for name, value in _values(metrics).items():
            self._writer.add_scalar(name, value, int(metrics["round"]))
        self._writer.flush()

    def close(self) -> None:
        """Closes the event file. Every round has already been written to it."""
        self._writer.close()

    def __enter__(self) -> TensorBoardLogger:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()


class MLflowLogger:
    """Records the metrics in an MLflow run. It needs `pip install "./python[mlflow]"`.

    Inside `mlflow.start_run()`, the logger uses that run and leaves it open, unless an argument names another
    experiment, run or server. Otherwise it creates a run. In a `with` block, that run ends as finished, failed or
    killed, depending on how the block ends.

    Args:
        experiment: The name of the experiment, which is created if necessary. The default is the active experiment,
            from `mlflow.set_experiment` or MLflow's environment variables, or else `starling`.
        run_name: The name of the run. MLflow generates one by default.
        tracking_uri: The tracking server or database. The default is MLflow's, which `MLFLOW_TRACKING_URI` sets.
        params: Settings to record as parameters. The keys of nested dictionaries are joined with dots.

    Attributes:
        run_id: The ID of the MLflow run.

    Example:
        >>> from starling.loggers import MLflowLogger
        >>> with MLflowLogger("digits", params=settings) as logger:  # doctest: +SKIP
        ...     starling.simulate(model, settings, clients=10, on_round=logger)
    """

    def __init__(
        self,
        experiment: str | None = None,
        *,
        run_name: str | None = None,
        tracking_uri: str | None = None,
        params: Mapping[str, Any] | None = None,
    ) -> None:
        with needs_extra("mlflow"):
            import mlflow
        self._client = mlflow.MlflowClient(tracking_uri)
        # The IDs of the active run and experiment mean nothing on another server.
        is_active_server = tracking_uri is None or tracking_uri == mlflow.get_tracking_uri()
        run: Any = mlflow.active_run() if is_active_server else None
        experiment_id = None
        if experiment is None and is_active_server:
            # `mlflow.set_experiment` also sets this variable.
            experiment_id = run.info.experiment_id if run else os.getenv("MLFLOW_EXPERIMENT_ID")
        if not experiment_id:
            experiment_id = self._experiment_id(experiment or os.getenv("MLFLOW_EXPERIMENT_NAME") or "starling")
        self._owns_run = False
        if run is None or run.info.experiment_id != experiment_id or run_name not in (None, run.info.run_name):
            run, self._owns_run = self._client.create_run(experiment_id, run_name=run_name), True
        self.run_id: str = run.info.run_id
        for key, value in flatten_keys(params or {}).items():
            self._client.log_param(self.run_id, key, value)

    def _experiment_id(self, name: str) -> str:
        existing = self._client.get_experiment_by_name(name)
        return str(existing.experiment_id if existing else self._client.create_experiment(name))

    def __call__(self, metrics: Round) -> None:
        for name, value in _values(metrics).items():
            self._client.log_metric(self.run_id, name, value, step=int(metrics["round"]))

    def close(self, status: str = "FINISHED") -> None:
        """Ends the MLflow run, if this logger created it.

        Args:
            status: `"FINISHED"`, `"FAILED"` or `"KILLED"`.
        """
        if self._owns_run:
            self._client.set_terminated(self.run_id, status)

    def __enter__(self) -> MLflowLogger:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close("FINISHED" if error is None else "KILLED" if isinstance(error, KeyboardInterrupt) else "FAILED")


def _values(metrics: Round) -> Round:
    return {name: value for name, value in metrics.items() if name != "round"}
