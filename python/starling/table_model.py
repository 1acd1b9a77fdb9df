"""Predictions from a trained model of a table, with scikit-learn's interface.

The binary reads the rows, checks them and predicts, so the results and the warnings are those of `starling predict`.
NumPy and pandas are imported on first use.
"""

from __future__ import annotations

import json
import logging
import math
import os
import subprocess
import tempfile
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from starling.errors import StarlingError
from starling.launcher import find_binary
from starling.table_rows import array_columns, to_records

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import ArrayLike, NDArray
    from pandas import DataFrame

_LOG = logging.getLogger("starling")
_WARNING, _ERROR = "warning: ", "error: "
_BOOLEANS = {"False": False, "FALSE": False, "false": False, "True": True, "TRUE": True, "true": True}


class PredictionWarning(UserWarning):
    """Predictions may be wrong, for example because a column is empty or seems to have another unit.

    Example:
        >>> import warnings
        >>> import starling
        >>> with warnings.catch_warnings():
        ...     warnings.simplefilter("error", starling.PredictionWarning)  # Raises instead of predicting.
    """


class TableModel:
    """A trained network, regression or ensemble of trees. `starling.load` creates it.

    It follows scikit-learn's conventions for a fitted estimator, and can be pickled. Columns are matched by name, as
    by `starling predict`. Each call starts that command, so predict many rows at once.

    An array has the order of `feature_names_in_`. It is refused unless that is known to be the training table's order,
    as it is for most trees and for the elements of one list column.

    Attributes:
        classes_: The sorted classes. They are integers or booleans if pandas would read them as such. Only a
            classifier has this attribute and `predict_proba`.
        feature_names_in_: The columns that the model needs.
        n_features_in_: Their number.
        target: The name of the predicted column.
        metadata: The metadata of the model file, such as `schema`.

    Example:
        >>> import starling
        >>> model = starling.load("model.safetensors")  # doctest: +SKIP
        >>> model.classes_  # doctest: +SKIP
        array(['other', 'pneumonia'], dtype=object)
    """

    classes_: NDArray[Any]
    feature_names_in_: NDArray[Any]
    n_features_in_: int
    target: str
    metadata: dict[str, str]
    _contents: bytes
    _read: list[str]
    _levels: dict[str, list[str]]
    _accepts_arrays: bool
    #: The name of each of `classes_` in the binary's output.
    _class_names: list[str]

    def predict(
        self, X: DataFrame | ArrayLike | os.PathLike[str], *, threshold: float | Mapping[Any, float] | None = None
    ) -> NDArray[Any]:
        """Predicts a class or a number for each row.

        Args:
            X: A data frame with the model's columns, the path of a table, or an array.
            threshold: The probability from which a class is predicted, as in `{"relapse": 0.2}`. For yes and no, or
                1 and 0, the number is enough. By default, the likeliest class is predicted.

        Returns:
            One value for each row. A regression gives NaN, or `None` for a class, if a row lacks an input.

        Raises:
            StarlingError: A column is absent, or a cell does not fit its column.

        Example:
            >>> model.predict(patients, threshold={"pneumonia": 0.2})  # doctest: +SKIP
            array(['other', 'pneumonia'], dtype=object)
        """
        import numpy as np

        found = [row["prediction"] for row in self._predict(X, self._threshold_flags(threshold))]
        if not self._class_names:
            return np.array(found, dtype=float)
        classes = dict(zip(self._class_names, self.classes_.tolist(), strict=True))
        return np.array([classes.get(name) for name in found], dtype=object if None in found else self.classes_.dtype)

    def predict_proba(self, X: DataFrame | ArrayLike | os.PathLike[str]) -> NDArray[np.float64]:
        """Predicts the probability of each class.

        Args:
            X: A data frame with the model's columns, the path of a table, or an array.

        Returns:
            One row for each input row, and one column for each of `classes_`. A regression gives NaN if a row lacks
            an input.

        Raises:
            StarlingError: A column is absent, or a cell does not fit its column.

        Example:
            >>> model.predict_proba(patients)[:, 1]  # doctest: +SKIP
            array([0.007, 0.982])
        """
        import numpy as np

        found = [row["probabilities"] or {} for row in self._predict(X, [])]
        rows = [[row.get(name, math.nan) for name in self._class_names] for row in found]
        return np.array(rows, dtype=float).reshape(len(rows), len(self._class_names))

    def score(
        self, X: DataFrame | ArrayLike | os.PathLike[str], y: ArrayLike, sample_weight: ArrayLike | None = None
    ) -> float:
        """Returns the score that scikit-learn's tools use by default. It needs scikit-learn.

        Args:
            X: A data frame with the model's columns, the path of a table, or an array.
            y: The true class or number of each row.
            sample_weight: The weight of each row.

        Returns:
            The accuracy of a classifier, or R² for a number.

        Raises:
            ValueError: A label is none of the model's classes.

        Example:
            >>> model.score(patients, patients.diagnosis)  # doctest: +SKIP
            0.91
        """
        from sklearn.metrics import accuracy_score, r2_score

        if not self._class_names:
            return float(r2_score(y, self.predict(X), sample_weight=sample_weight))
        truth, positions = self._class_positions(y), {name: at for at, name in enumerate(self._class_names)}
        predicted = [positions.get(row["prediction"], -1) for row in self._predict(X, [])]
        return float(accuracy_score(truth, predicted, sample_weight=sample_weight))

    def fit(self, X: object = None, y: object = None) -> NoReturn:
        """Always fails. scikit-learn's tools recognise an estimator by this method.

        Args:
            X: Is ignored.
            y: Is ignored.

        Returns:
            Nothing.

        Raises:
            TypeError: A loaded model cannot be trained further.

        Example:
            >>> model.fit(patients, outcomes)  # doctest: +SKIP
            Traceback (most recent call last):
            TypeError: a loaded model is already trained…
        """
        raise TypeError("a loaded model is already trained; wrap it in `sklearn.frozen.FrozenEstimator` to skip `fit`")

    def __getattribute__(self, name: str) -> Any:
        # scikit-learn tests for this method with `hasattr`.
        if name == "predict_proba" and not self._class_names:
            raise AttributeError(f"this model predicts the number `{self.target}`, so it has no `predict_proba`")
        return super().__getattribute__(name)

    def __sklearn_is_fitted__(self) -> bool:
        return True

    def __sklearn_tags__(self) -> Any:
        from sklearn.utils import ClassifierTags, InputTags, RegressorTags, Tags, TargetTags

        is_classifier = bool(self._class_names)
        return Tags(
            estimator_type="classifier" if is_classifier else "regressor",
            target_tags=TargetTags(required=True),
            classifier_tags=ClassifierTags() if is_classifier else None,
            regressor_tags=None if is_classifier else RegressorTags(),
            input_tags=InputTags(allow_nan=True, categorical=True, string=True),
        )

    def __repr__(self) -> str:
        return f"<starling.TableModel: {self.target} from {self.n_features_in_} columns>"

    def _class_positions(self, y: ArrayLike) -> list[int]:
        import numpy as np

        exact = {name: at for at, name in enumerate(self._class_names)}
        loose = {_label_key(name): at for name, at in exact.items()}
        positions = []
        for label in np.asarray(y, dtype=object).ravel().tolist():
            if (at := exact.get(str(label), loose.get(_label_key(label)))) is None:
                raise ValueError(
                    f"y has the label {label!r}, but the classes of `{self.target}` are {self._class_names}"
                )
            positions.append(at)
        return positions

    def _threshold_flags(self, threshold: float | Mapping[Any, float] | None) -> list[str]:
        if not isinstance(threshold, Mapping):
            return [] if threshold is None else [f"--threshold={threshold}"]
        if len(threshold) != 1:
            raise ValueError(f"`threshold` names {len(threshold)} classes, expected one")
        ((name, probability),) = threshold.items()
        return [f"--threshold={name}={probability}"]

    def _predict(self, X: DataFrame | ArrayLike | os.PathLike[str], flags: Sequence[str]) -> list[dict[str, Any]]:
        records, source = None, "-"
        if isinstance(X, str | os.PathLike):
            source = os.path.abspath(X)
        else:
            records, doubts = to_records(X, self.feature_names_in_.tolist(), self._levels, self._accepts_arrays)
            for doubt in doubts:
                warnings.warn(doubt, PredictionWarning, stacklevel=3)
            if not records:
                return []
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "model")
            file.write_bytes(self._contents)
            arguments = ["predict", str(file), f"--data={source}", "--json", *self._read, *flags]
            lines, messages = _run(arguments, "\n".join(records or []))
        for message in messages:
            # Allowed text match: the prefix of every warning on standard error.
            if (text := message.removeprefix(_WARNING)) != message:
                warnings.warn(text, PredictionWarning, stacklevel=3)
            else:
                _LOG.info("%s", message)
        if records and len(lines) != len(records):
            raise StarlingError(f"only {len(lines)} of {len(records)} rows were read: {'; '.join(messages)}")
        return [json.loads(line) for line in lines]


def load(path: str | os.PathLike[str], *, read: Sequence[str] = ()) -> TableModel:
    """Loads a built-in model of a table: a network, a regression or trees. Predicting needs pandas.

    Args:
        path: A `.safetensors` or `.json` file from `starling simulate`, `run export` or `worker export`.
        read: Reading options, as for `--read`, such as `["missing_values=-999"]`.

    Returns:
        The model, which no longer depends on the file.

    Raises:
        StarlingError: The file is not such a model. For a custom model, use `starling.torch.load`.

    Example:
        >>> import starling
        >>> model = starling.load("trees/model.json")  # doctest: +SKIP
        >>> model.predict_proba("new.csv")  # doctest: +SKIP
        array([[0.993, 0.007],
               [0.018, 0.982]])
    """
    import numpy as np

    model = TableModel()
    model._contents = Path(path).read_bytes()
    model._read = [f"--read={option}" for option in ([read] if isinstance(read, str) else read)]
    (line,), _ = _run(["describe-model", "--", os.fspath(path)], "")
    description = json.loads(line)
    model.target, model.metadata = description["target"], description["metadata"]
    # A network's file starts with a length of eight bytes, whose last is zero. The other models are JSON.
    ordered = array_columns(description["columns"], is_network=model._contents[7] == 0)
    model._levels, model._accepts_arrays = description["levels"], ordered is not None
    model.feature_names_in_ = np.array(ordered or description["columns"], dtype=object)
    model.n_features_in_ = len(model.feature_names_in_)
    classes = sorted(zip(_class_values(description["classes"]), description["classes"], strict=True))
    model._class_names = [name for _, name in classes]
    if classes:
        model.classes_ = np.array([value for value, _ in classes], object if isinstance(classes[0][0], str) else None)
    return model


def _class_values(names: list[str]) -> list[Any]:
    """Gives classes the type that pandas would give their column, unless that would merge two of them."""
    for convert in (_BOOLEANS.__getitem__, int, float):
        try:
            values = [convert(name) for name in names]
        except (KeyError, ValueError):
            continue
        # A leading zero marks a code, such as `007`.
        is_code = any(name[:1] == "0" and name[1:2].isdigit() for name in names)
        if len(set(values)) == len(values) and all(map(math.isfinite, values)) and not is_code:
            return values
    return names


def _label_key(label: object) -> object:
    """Returns what the spellings of one class have in common, such as `Yes`, `yes` and `True`, or `1` and `1.0`."""
    text = " ".join(str(label).lower().split())
    try:
        return float({"no": "0", "false": "0", "yes": "1", "true": "1"}.get(text, text))
    except ValueError:
        return text


def _run(arguments: list[str], standard_input: str) -> tuple[list[str], list[str]]:
    """Runs the binary, and returns the lines of its output and of its messages."""
    command = [find_binary("starling"), *arguments]
    ended = subprocess.run(command, input=standard_input.encode(), capture_output=True, check=False)
    lines, messages = ([line.decode() for line in stream.splitlines()] for stream in (ended.stdout, ended.stderr))
    if ended.returncode != 0:
        # Allowed text match: the prefix of the error, which follows any notes.
        reason = "\n".join(["", *messages]).split(f"\n{_ERROR}", 1)[-1]
        raise StarlingError(reason.strip(), ended.returncode)
    return lines, messages
