"""The analyst's side of a computation: runs it on simulated or real sites, and reads its result."""

from __future__ import annotations

import os
import sys
import tempfile
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file

from starling.client import Client, Event, Run, _print_warning
from starling.errors import ExitError, StarlingError
from starling.launcher import simulate
from starling.model import Options, Tensor, Unsupported
from starling.sums.computation import Computation, ComputationError, Result, Rows, from_options, to_options
from starling.sums.encoding import read_options
from starling.sums.rounds import FINISHED, Rounds
from starling.sums.site import Site, SumsModel
from starling.sums.tables import Columns, column_names, has_names, row_shape, to_names

# The run settings that leave the sums exact, with the allowed keys of each table.
ALLOWED_SETTINGS: Mapping[str, Sequence[str]] = {
    "name": (),
    "project": (),
    "description": (),
    "tags": (),
    "secure": (),
    "cohort": ("timeout_s", "deadline_s", "rejoin_s"),
    "model": ("name",),
}
# The seconds before the state of a run is first checked, and the most between two checks.
FIRST_CHECK, LONGEST_WAIT = 3.0, 60.0
COMMON_CAUSES = (
    "; common causes are a computation or `by_site` that the site does not allow, a higher `min_count` there, too few "
    "rows, a rare class, another curve or model, rows of another shape, a column that is missing, unnamed, "
    "incomplete or nearly constant, or another version of the Python package"
)


class Simulation:
    """Sites whose data is on this machine.

    Args:
        sites: A list of sites, or a dictionary of them by name. Each is an array or a pandas frame, a pair `(x, y)`,
            or a `Site`. Only a `Site` has an owner's limits, but the computation's `min_count` always applies.
        settings: More run settings, as for `Federation`.
        in_process: Whether to average the sites' vectors in this process instead of starting the simulator. The result
            is the same. This is faster, and needs no `starling` binary, but accepts no `settings`.

    Example:
        >>> import numpy as np
        >>> from starling.sums import Simulation
        >>> Simulation({"north": np.eye(6), "south": np.ones((9, 6))}, settings={"secure": {}}).names
        ('north', 'south')
    """

    def __init__(
        self,
        sites: Sequence[Any] | Mapping[str, Any],
        *,
        settings: Mapping[str, Any] | None = None,
        in_process: bool = False,
    ) -> None:
        if isinstance(sites, str) or not isinstance(sites, Sequence | Mapping) or not sites:
            raise ComputationError("expected a list or dictionary with the data of each site, such as `[x1, x2]`")
        if in_process and settings:
            raise ComputationError("`settings` need the simulator; leave out `in_process`")
        named = sites if isinstance(sites, Mapping) else {f"site-{at + 1}": site for at, site in enumerate(sites)}
        self._sites = {str(name): site for name, site in named.items()}
        self._settings, self._in_process = _checked(settings), in_process

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the sites. Those of a list are `site-1`, `site-2` and so on."""
        return tuple(self._sites)

    def column_names(self, columns: Columns | None = None, *, any_order: bool = False) -> tuple[str, ...]:
        """Resolves the columns of a computation.

        Args:
            columns: Their names, or their number if the sites have arrays. By default, all columns are used, and every
                site must have the same ones in the same order.
            any_order: Whether the first site's order may stand for all. Leave it off if a model, a formula or an array
                refers to the columns by position.

        Returns:
            The names. Columns of an array are called `x0`, `x1` and so on.
        """
        if columns is not None:
            return to_names(columns)
        first: tuple[str, ...] = ()
        tables = [_unrestricted(site, [])._x for site in self._sites.values()]
        for name, table in zip(self.names, tables, strict=True):
            with _naming(name):
                own, other = column_names(table), f"`{self.names[0]}`"
                first = first or own
                if own != first and not has_names(table) and not has_names(tables[0]):
                    raise ComputationError(
                        f"the array has {len(own)} columns, but that of {other} has {len(first)}; use the same "
                        "columns everywhere, or pad sequences to one length"
                    )
                if different := set(own) ^ set(first):
                    raise ComputationError(
                        f"only one of this site and {other} has the column `{min(different)}`; pass `columns`"
                    )
                if own != first and not any_order:
                    raise ComputationError(
                        f"the columns are in another order than at {other}, and their order matters here; pass "
                        "`columns` with the names in the intended order"
                    )
        return first

    def _row_shape(self) -> tuple[int, ...]:
        """Returns the shape of a row at the first site."""
        with _naming(self.names[0]):
            return row_shape(_unrestricted(self._sites[self.names[0]], [])._x)

    def run(self, computation: Computation[Result], *, model: Any = None) -> Result:
        """Runs a computation on the sites.

        Args:
            computation: The computation.
            model: The `Rows.model` of each site that is not given as a `Site`.

        Returns:
            Its result.

        Raises:
            ComputationError: If a site's data or limits do not allow it. The message names the site.
        """
        rounds, rows = _rounds(computation, self.names), []
        for index, (name, data) in enumerate(self._sites.items()):
            with _naming(name):
                site = _unrestricted(data, [type(computation)], model)
                rows.append(site._select(site._admit(to_options(rounds.computation)), index))
        if self._in_process:
            return _run_in_process(rounds, rows)
        settings = _run_settings(rounds.computation, self._settings)
        with tempfile.TemporaryDirectory() as out:
            try:
                simulate(_SimulatedSites(rounds, rows), settings, clients=len(rows), out=out, quiet=True)
            except ExitError as error:
                raise ComputationError(str(error)) from error.__cause__
            return load(Path(out, "model.safetensors"), type(computation))


class Federation:
    """Real sites, whose workers each serve a `Site`.

    Args:
        client: The coordinator's `Client`, or a `LocalFederation`.
        sites: The names of the workers. Every round needs all of them.
        settings: More run settings: `secure`, `name`, `project`, `description`, `tags`, `cohort.timeout_s`,
            `cohort.rejoin_s`, and `model.name` if the workers do not call their model `sums`. Other keys, such as
            `privacy` and `compression`, are refused because the sums would not be exact.
        timeout: The maximum number of seconds to wait for a run, which continues afterwards.
        signing_key: A key from `starling run key create`, for sites that accept only signed runs.

    Attributes:
        last_run: The most recently submitted run, or `None`.

    Example:
        >>> from starling import Client
        >>> from starling.sums import Federation
        >>> sites = Federation(Client("https://fl.example.org:7077"), ["a", "b", "c"], settings={"secure": {}})
    """

    def __init__(
        self,
        client: Client,
        sites: Sequence[str],
        *,
        settings: Mapping[str, Any] | None = None,
        timeout: float | None = None,
        signing_key: str | os.PathLike[str] | None = None,
    ) -> None:
        if isinstance(sites, str) or not all(isinstance(name, str) and "*" not in name for name in sites):
            raise ComputationError(f"`sites` is {sites!r}; expected a list with the full name of each worker")
        self._client, self._names, self._settings = client, tuple(sites), _checked(settings)
        self._timeout, self._signing_key = timeout, signing_key
        self.last_run: Run | None = None

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the sites."""
        return self._names

    def column_names(self, columns: Columns | None = None, *, any_order: bool = False) -> tuple[str, ...]:
        """Resolves the columns of a computation.

        Args:
            columns: Their names, or their number if the sites have arrays. It is required.
            any_order: Not used, because `columns` gives the order.

        Returns:
            The names.
        """
        if columns is None:
            raise ComputationError("a federation needs `columns`: their names, or their number if sites have arrays")
        return to_names(columns)

    def run(self, computation: Computation[Result], *, model: Any = None) -> Result:
        """Submits a computation, and waits for the owners' approval and for its result.

        Args:
            computation: The computation.
            model: Not sent. Each real site passes its own to `Site`.

        Returns:
            Its result.

        Raises:
            ComputationError: If the totals do not allow the computation to continue.
            StarlingError: If the run fails for another reason. If a site declines, the run is cancelled.
            TimeoutError: If the run has not ended within `timeout`.
        """
        self.last_run = None
        settings = _run_settings(_rounds(computation, self._names).computation, self._settings)
        settings["cohort"]["workers"] = self._names
        run = self.last_run = self._client.submit(settings, signing_key=self._signing_key)
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "model.safetensors")
            try:
                self.last_run = self._watch(run)
            except StarlingError:
                # Sites may hide why they failed. A cause in the public totals can be found again here.
                with suppress(StarlingError):
                    rounds, vector = _read(self._client.export(run, file), type(computation))
                    rounds.advance(vector)
                raise
            return load(self._client.export(run, file), type(computation))

    def _watch(self, run: Run) -> Run:
        printed: set[str] = set()
        causes: list[str] = []
        has_ended = threading.Event()

        def abandon(text: str, reports: Iterable[Mapping[str, Any]]) -> None:
            # The coordinator would wait for the site's repair, for as long as it takes.
            is_hidden = any(_code(report.get("cause")) == "hidden" for report in reports)
            causes.append(text + (COMMON_CAUSES if is_hidden else ""))
            with suppress(StarlingError):  # The run may have failed already.
                self._client.cancel(run)

        def on_event(event: Event) -> None:
            if event.get("kind") == "worker_excluded" and event.get("worker") in self._names:
                abandon(event["detail"], [event])
                raise StarlingError(event["detail"])
            _print_warning(event, printed)

        def check_state() -> None:
            wait = FIRST_CHECK
            while not has_ended.wait(wait):
                wait = min(2 * wait, LONGEST_WAIT)
                with suppress(StarlingError):  # The coordinator may be restarting.
                    state = self._client.show(run)
                    # No event reports that the sites cannot start the run.
                    if (reason := state.reason) and _code(state.cause) == "no_initial_weights":
                        abandon(reason, state.declines)
                    elif reason and reason not in printed:
                        printed.add(reason)
                        print(f"note: run {run.id}: {reason}", file=sys.stderr)

        checker = threading.Thread(target=check_state, daemon=True)
        checker.start()
        try:
            return self._client.watch(run, on_event=on_event, timeout=self._timeout)
        except TimeoutError as error:
            raise TimeoutError(": ".join(filter(None, [str(error), self._client.show(run).reason]))) from None
        except StarlingError:
            if not causes:
                raise
            raise StarlingError(f"run {run.id} has ended, because it needs every site: {causes[0]}") from None
        finally:
            has_ended.set()
            checker.join()


Sites = Simulation | Federation | Sequence[Any] | Mapping[str, Any]


def as_sites(sites: Sites) -> Simulation | Federation:
    """Lets a function accept plain data as well as a `Simulation` or a `Federation`.

    Args:
        sites: One of these, or the first argument of `Simulation`.

    Returns:
        An object that runs computations.

    Example:
        >>> import numpy as np
        >>> from starling.sums import as_sites
        >>> as_sites([np.eye(2), np.eye(2)]).column_names()
        ('x0', 'x1')
    """
    return sites if isinstance(sites, Simulation | Federation) else Simulation(sites)


def load(file: str | os.PathLike[str], kind: type[Computation[Result]]) -> Result:
    """Reads the result of a finished run.

    Args:
        file: The run's model, from `starling run export` or, at a site, from `starling worker export`.
        kind: The class of the computation.

    Returns:
        The result.

    Raises:
        ComputationError: If the file belongs to another computation, or its sums are not exact and complete.

    Example:
        >>> from starling import explore, sums
        >>> positions = sums.load("map.safetensors", explore.JointMap).place(frame)  # doctest: +SKIP
    """
    rounds, vector = _read(file, kind)
    return rounds.result(vector)


def _read(file: str | os.PathLike[str], kind: type[Computation[Result]]) -> tuple[Rounds[Result], Any]:
    try:
        tensors = load_file(os.fspath(file))
    except SafetensorError as error:
        raise ComputationError(f"{os.fspath(file)} is not a valid safetensors file: {error}") from error
    if tensors.keys() != {"options", "sums"}:
        raise ComputationError(f"{os.fspath(file)} is not the model of a computation from sums")
    rounds = Rounds(from_options(kind, read_options(tensors["options"])))
    return rounds, np.concatenate([tensors["options"], tensors["sums"]])


class _SimulatedSites(SumsModel):
    def __init__(self, rounds: Rounds[Any], rows: Sequence[Rows]) -> None:
        self._rounds, self._all_rows = rounds, rows

    def open(self, options: Options, seed: int, threads: int) -> Sequence[Tensor]:
        return self._rounds.encoding.tensors

    def examples(self, client: int | None) -> tuple[int, int]:
        return len(self._rows(client).x), 0

    def _rows(self, client: int | None) -> Rows:
        if client is None:  # This answer makes the simulator ask for each client's own rows.
            raise Unsupported("this model has data for several clients")
        return self._all_rows[client]


def _run_in_process(rounds: Rounds[Result], sites: Sequence[Rows]) -> Result:
    vector = rounds.encoding.initial()
    for _ in range(rounds.computation.steps()):
        step, state = rounds.advance(vector)
        if step == FINISHED:
            return rounds.finish(state)
        total = np.zeros(len(vector))
        for name, rows in zip(rounds.computation.sites, sites, strict=True):
            with _naming(name):
                total += rounds.answer(step, state, rows)[0]
        vector = (total / len(sites)).astype(np.float32)
    return rounds.result(vector)


def _rounds(computation: Computation[Result], names: tuple[str, ...]) -> Rounds[Result]:
    """Rebuilds the computation from its options, as a site will."""
    return Rounds(from_options(type(computation), to_options(replace(computation, sites=names))))


def _run_settings(computation: Computation[Any], extra: Mapping[str, Any]) -> dict[str, Any]:
    count = len(computation.sites)
    return {
        "name": computation.name,
        **extra,
        "rounds": computation.steps() + 1,
        "model": {"kind": "external", "name": "sums", **extra.get("model", {}), "options": to_options(computation)},
        "algorithm": {"kind": "fedavg", "weighting": "uniform"},
        "cohort": {**extra.get("cohort", {}), "min_workers": count, "min_updates": count},
        "evaluation": {"every": 0},
    }


def _checked(settings: Mapping[str, Any] | None) -> dict[str, Any]:
    for key, value in (settings or {}).items():
        given = value if isinstance(value, Mapping) else {}
        inner = [name for name in given if name not in ALLOWED_SETTINGS.get(key, ())]
        if key not in ALLOWED_SETTINGS or inner:
            allowed = ", ".join(path for top, keys in ALLOWED_SETTINGS.items() for path in _paths(top, keys))
            raise ComputationError(
                f"the setting `{_paths(key, inner if key in ALLOWED_SETTINGS else ())[0]}` is not supported, because "
                f"a computation needs exact sums over all sites; the supported settings are {allowed}"
            )
    return dict(settings or {})


def _paths(table: str, keys: Sequence[str]) -> list[str]:
    return [f"{table}.{key}" for key in keys] or [table]


def _unrestricted(data: Any, allow: Sequence[type[Computation[Any]]], model: Any = None) -> Site:
    """Wraps data that the analyst holds, and so has no owner's limits."""
    if isinstance(data, Site):
        return data
    x, y = data if isinstance(data, tuple) and len(data) == 2 else (data, None)
    return Site(x, y, allow=allow, model=model, min_count=1, per_site=True, rare_values=True)


@contextmanager
def _naming(site: str) -> Iterator[None]:
    try:
        yield
    except ComputationError as error:
        raise ComputationError(f"site `{site}`: {error}") from None


def _code(cause: Mapping[str, Any] | None) -> str | None:
    return str(cause["code"]) if cause else None
