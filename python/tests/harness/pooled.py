"""The standard for every feature: the pooled answer, or a message that names the cause."""

import io
import re
from collections.abc import Callable, Collection
from pathlib import Path

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.linear_model import LogisticRegression

from harness.consortium import LABEL, Consortium
from harness.targets import Outcome

Answer = NDArray[np.float64]
NUMERIC = ["age", "weight", "smoker"]


class SilentlyWrong(AssertionError):
    """A run finished without the pooled answer, and no message names the cause."""


def assert_pooled_or_explained(
    outcome: Outcome, answer: Callable[[Path], Answer], pooled: Answer, tolerance: float, causes: Collection[str] = ()
) -> None:
    """Compares the `answer` of each model or report with `pooled`. Each cause is a pattern for one line of output.

    A run that stops must name one of the causes. A run that finishes with another answer must name all of them.
    """
    text = f"{outcome.error or ''}\n{outcome.messages}"
    named = [re.search(cause, text) for cause in causes]
    if outcome.error:
        assert any(named), f"the run stopped without naming any of {causes}: {text}"
    elif not (named and all(named)):
        error = np.abs([answer(model) - pooled for model in outcome.models]).max()
        if not error <= tolerance:
            raise SilentlyWrong(f"the answer is off by {error:.2g}, and the messages lack one of {causes}: {text}")


def logistic_risks(train: pd.DataFrame, test: pd.DataFrame, weight_decay: float) -> Answer:
    """Returns scikit-learn's risks for `test` at the optimum of the `linear` model on `train`."""

    def inputs(rows: pd.DataFrame) -> Answer:
        scaled = (rows[NUMERIC] - train[NUMERIC].mean()) / train[NUMERIC].std(ddof=0)
        return np.column_stack([scaled, rows["sex"] == "female", rows["sex"] == "male", np.ones(len(rows))])

    # A two-class softmax splits each coefficient between two weights, which halves the penalty. It decays its bias too.
    model = LogisticRegression(C=2 / (weight_decay * len(train)), fit_intercept=False, tol=1e-9)
    return np.asarray(model.fit(inputs(train), train[LABEL]).predict_proba(inputs(test))[:, 1])


def predicted_risks(consortium: Consortium, model: Path) -> Answer:
    """Returns the risks that `starling predict` gives for the pooled test rows."""
    with consortium.processes() as processes:
        consortium.pooled("test").drop(columns=LABEL).to_csv(processes.folder / "rows.csv", index=False)
        output = processes.run("starling", "predict", model, "--data", "rows.csv")
    return np.asarray(pd.read_csv(io.StringIO(output))["p(yes)"])
