"""Recognises Flower apps that need their own server, and names the Starling feature that replaces each."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

TREES = 'for XGBoost, use an `[analysis]` of kind "trees" in the run file'
ANALYSES = "for federated statistics, use an `[analysis]` in the run file"
NO_WEIGHTS = (
    f"the Flower client has no initial weights; pass `Flower(…, arrays=model.state_dict())`; {TREES}; {ANALYSES}"
)
NO_TRAINING = f"the Flower app has no `fit` method or default `@app.train()` function; {ANALYSES}"
SECURE = "`[secure]` for secure aggregation"
PRIVACY = "`[privacy]` for clipping and noise"
# Flower's mods that are one half of a protocol, with the table of the run file that replaces each.
SERVER_MODS = {
    "secagg_mod": SECURE,
    "secaggplus_mod": SECURE,
    "fixedclipping_mod": PRIVACY,
    "adaptiveclipping_mod": PRIVACY,
}


def app_problem(app: Any, config: Callable[[int], Mapping[str, Any]] | None) -> str | None:
    """Returns why a `ClientApp` cannot take part in any run, or `None`."""
    functions = app._registered_funcs
    if app._call is None and "train.default" not in functions and set(functions) != {"evaluate.default"}:
        found = ", ".join(f"`{name}`" for name in functions) or "no function"
        return f"Starling sends no queries or custom actions, and found {found}: {NO_TRAINING}"
    handlers = [app._call, functions.get("train.default"), functions.get("evaluate.default")]
    mods = {name for handler in handlers for name in _flower_functions(handler) if name in SERVER_MODS}
    if "fixedclipping_mod" in mods and config is not None and "clipping_norm" in config(1):
        mods.remove("fixedclipping_mod")  # The user supplies what the server would send.
    if not mods:
        return None
    names, tables = ", ".join(f"`{mod}`" for mod in sorted(mods)), sorted({SERVER_MODS[mod] for mod in mods})
    return f"the app has mods that need a Flower server; remove {names}, and give the run file {' and '.join(tables)}"


def weights_problem(arrays: Mapping[str, Any]) -> str | None:
    """Returns why the initial weights cannot be averaged, or `None`."""
    if not arrays:
        return NO_WEIGHTS
    if not any(array.dtype.kind == "f" and array.size for array in arrays.values()):
        return f"the Flower client has no floating-point weights to average; {TREES}; {ANALYSES}"
    return None


def _flower_functions(handler: Any) -> Iterator[str]:
    """Yields the names of Flower's own functions in a handler. The mods of one function exist only in closures."""
    if str(getattr(handler, "__module__", "")).startswith("flwr.") and hasattr(handler, "__closure__"):
        yield handler.__name__
        for cell in handler.__closure__ or ():
            yield from _flower_functions(cell.cell_contents)
