"""Tests that every kind of model checks new rows in the same way, on the command line and in Python."""

import json
import pickle
import subprocess
import sys
import warnings
from contextlib import nullcontext

import numpy as np
import pandas as pd
import pytest
from sklearn.base import is_classifier, is_regressor
from sklearn.metrics import get_scorer, roc_auc_score

import starling
from harness.model_exports import assert_same_predictions
from inference.training import fit

KINDS = ["mlp", "trees", "glm"]
FAULTS = {
    "per cent": ("ratio", lambda rows: rows.ratio * 100),
    "thousands": ("income", lambda rows: rows.income / 1000),
    "empty number": ("ratio", lambda rows: np.nan),
    "empty answer": ("owner", lambda rows: None),
    "other codes": ("region", lambda rows: rows.region.str[0]),
}

pytestmark = pytest.mark.usefixtures("on_path")


def predict(model, table, *flags):
    """Pipes a table through `starling predict`, and returns its rows and warnings."""
    command = ["starling", "predict", model, "--data", "-", "--json", *flags]
    ended = subprocess.run(command, input=table.to_csv(index=False), capture_output=True, text=True, check=True)
    found = [line.removeprefix("warning: ") for line in ended.stderr.splitlines() if line.startswith("warning: ")]
    return [json.loads(line) for line in ended.stdout.splitlines()], found


def schema_columns(file):
    return {column["name"]: column for column in json.loads(starling.load(file).metadata["schema"])["columns"]}


@pytest.mark.parametrize("kind", KINDS)
def test_a_broken_column_gets_one_warning_in_both_interfaces(loan_models, loans, kind):
    model = starling.load(loan_models[kind])
    assert predict(loan_models[kind], loans)[1] == []
    for column, change in FAULTS.values():
        broken = loans.assign(**{column: change})
        _, expected = predict(loan_models[kind], broken)
        assert [text.split()[1] for text in expected if text.startswith("column")] == [column]
        with pytest.warns(starling.PredictionWarning) as raised:
            model.predict(broken)
        assert [str(warning.message) for warning in raised] == expected
        assert raised[0].filename == __file__


def test_one_row_is_checked_for_its_unit_but_may_lack_a_value(loan_models, loans):
    assert "column ratio" in predict(loan_models["trees"], loans.head(1).assign(ratio=40))[1][0]
    assert predict(loan_models["trees"], loans.head(1).assign(ratio=np.nan))[1] == []


def test_a_few_rows_are_checked_for_their_unit(loan_models, loans):
    rows = loans.head(3)
    for ratios in ([0.004, 0.003, 0.005], [1.1, 1.4, 1.2]):
        assert "column ratio is about" in predict(loan_models["trees"], rows.assign(ratio=ratios))[1][0]
    for ratios in ([0.004, 0.4, 0.005], [0.004, 1.4, 1.2], [0.6, 0.65, 0.62]):
        assert predict(loan_models["trees"], rows.assign(ratio=ratios))[1] == []


def test_one_value_near_zero_is_reported_for_a_narrow_column(processes, loans):
    table = loans.assign(haemoglobin=np.random.default_rng(0).normal(130, 15, len(loans)).round())
    model = fit(processes, table, "bad", "mlp", {})
    assert predict(model, table.head(1).assign(haemoglobin=60))[1] == []
    assert "column haemoglobin is at most 12.6" in predict(model, table.head(1).assign(haemoglobin=12.6))[1][0]


@pytest.mark.parametrize("kind", ["mlp", "trees"])
def test_an_empty_row_gets_a_warning(loan_models, loans, kind):
    (warning,) = predict(loan_models[kind], loans.head(2).reindex([0, 9, 1]))[1]
    assert warning.startswith("every input is missing in 1 of 3 rows")


def test_the_output_for_a_file_from_excel_opens_in_excel(loan_models, loans, tmp_path):
    loans.head(2).assign(name="Müller").to_csv("new.csv", index=False, encoding="cp1252")
    command = ["starling", "predict", loan_models["mlp"], "--data=new.csv", "--out=-"]
    text = subprocess.run(command, capture_output=True, check=True).stdout.decode()
    assert text.startswith("\ufeffratio,") and ",Müller," in text
    assert not (tmp_path / "-").exists()


@pytest.mark.parametrize("command", ["predict", "evaluate"])
@pytest.mark.parametrize(("model", "cause"), [("new.csv", "it is not a model file"), (".", ". is a folder")])
def test_something_else_in_place_of_the_model_is_named(loans, command, model, cause):
    loans.to_csv("new.csv", index=False)
    ended = subprocess.run(["starling", command, model, "--data=new.csv"], capture_output=True, text=True)
    assert ended.returncode != 0 and cause in ended.stderr


@pytest.mark.parametrize("kind", KINDS)
def test_a_loaded_model_is_a_scikit_learn_classifier(loan_models, loans, kind):
    model = pickle.loads(pickle.dumps(starling.load(loan_models[kind])))
    rows, _ = predict(loan_models[kind], loans, "--threshold=0.2")
    shuffled = loans[loans.columns[::-1]].rename(columns=str.upper).set_axis(loans.index[::-1])
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        probabilities = model.predict_proba(shuffled.astype({"REGION": "category"}))
    assert is_classifier(model) and model.classes_.tolist() == [False, True]
    assert probabilities.tolist() == [[row["probabilities"][name] for name in ("False", "True")] for row in rows]
    assert model.predict(loans, threshold=0.2).tolist() == [row["prediction"] == "True" for row in rows]
    assert (model.predict(loans, threshold={True: 0.2}) == (probabilities[:, 1] >= 0.2)).all()
    # A network does not record the order of its table, and refuses an array.
    with pytest.raises(ValueError, match="order of its training table") if kind == "mlp" else nullcontext():
        assert (model.predict(loans[model.feature_names_in_].to_numpy()) == (probabilities[:, 1] > 0.5)).all()
    assert get_scorer("roc_auc")(model, loans, loans.bad) == roc_auc_score(loans.bad, probabilities[:, 1])
    assert model.predict_proba(loans.head(0)).shape == (0, 2)
    assert model.score(loans, loans.bad) == (model.predict(loans) == loans.bad).mean()


def test_every_row_of_a_frame_gets_a_result(loan_models, loans):
    rows = loans.head(4).assign(note=["Total", "a\nb\u2028", "=1", None]).convert_dtypes().reindex([0, 9, 1, 2, 3, 8])
    with pytest.warns(starling.PredictionWarning, match="every input is missing in 2 of 6 rows"):
        assert np.isfinite(starling.load(loan_models["trees"]).predict_proba(rows)).all()
    with pytest.warns(starling.PredictionWarning) as raised:
        found = starling.load(loan_models["glm"]).predict(rows)
    assert any("no prediction for 2 rows" in str(warning.message) for warning in raised)
    assert [value is None for value in found] == [False, True, False, False, False, True]


@pytest.mark.parametrize("kind", KINDS)
def test_a_json_record_without_values_keeps_its_place(loan_models, loans, kind):
    records = loans.head(2).reindex([7, 0, 8, 1, 9]).to_json(orient="records", lines=True)
    command = ["starling", "predict", loan_models[kind], "--data=-", "--json"]
    ended = subprocess.run(command, input=records, capture_output=True, text=True, check=True)
    found = [json.loads(line)["probabilities"] for line in ended.stdout.splitlines()]
    assert len(found) == 5
    assert found[1::2] == [pytest.approx(row["probabilities"]) for row in predict(loan_models[kind], loans.head(2))[0]]


def test_a_last_row_with_one_number_is_predicted(loan_models, loans):
    table = loans.head(2).to_csv(index=False) + "50000" + "," * (loans.shape[1] - 1) + "\n"
    command = ["starling", "predict", loan_models["mlp"], "--data=-", "--json"]
    assert (
        len(subprocess.run(command, input=table, capture_output=True, text=True, check=True).stdout.splitlines()) == 3
    )


def test_mistakes_name_their_cause(loan_models, loans, tmp_path):
    model = starling.load(loan_models["mlp"])
    with pytest.raises(starling.StarlingError, match="`ratio`; it has income, region, owner, bad:"):
        model.predict(loans.drop(columns="ratio"))
    with pytest.raises(starling.StarlingError, match="`maybe` is not yes or no"):
        model.predict(loans.assign(owner="maybe"))
    with pytest.raises(ValueError, match="has 2 columns, but the model expects 4"):
        model.predict(np.zeros((3, 2)))
    (tmp_path / "report.json").write_text("{}")
    with pytest.raises(starling.StarlingError, match="neither trees nor a regression"):
        starling.load(tmp_path / "report.json")


def test_classes_are_sorted_and_a_model_of_a_number_has_none(processes, loans):
    graded = loans.assign(bad=np.where(loans.bad, 10, 9))
    model = starling.load(fit(processes, graded, "bad", "trees", {"data.variables.bad.values": [10, 9]}))
    assert model.classes_.tolist() == [9, 10] and roc_auc_score(graded.bad, model.predict_proba(graded)[:, 1]) > 0.8
    derived = {"data.derive.scaled": "income / 1000", "analysis.columns": ["scaled"]}
    model = starling.load(fit(processes, loans, "ratio", "glm", derived))
    assert is_regressor(model) and not hasattr(model, "predict_proba") and not hasattr(model, "classes_")
    assert model.feature_names_in_.tolist() == ["income"]
    line = np.polynomial.Polynomial.fit(loans.income, loans.ratio, 1)
    assert model.predict(loans[["income"]]) == pytest.approx(line(loans.income))


def test_importing_the_package_imports_neither_pandas_nor_numpy():
    code = "import sys, starling; assert starling.load and not {'pandas', 'numpy'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize("kind", ["trees", "glm"])
def test_a_file_without_a_schema_predicts_and_names_what_is_not_checked(processes, loan_models, loans, kind):
    file = json.loads(loan_models[kind].read_text())
    del (file["learner"]["attributes"] if kind == "trees" else file)["schema"]
    older = processes.folder / "older.json"
    older.write_text(json.dumps(file))
    assert predict(older, loans) == predict(loan_models[kind], loans)
    assert_same_predictions(processes, older, loans)
    said = processes.attempt("starling", "predict", older, "--data=compared.csv").stderr
    assert "not checked: the unit of ratio, income" in said


@pytest.mark.parametrize("kind", ["trees", "glm"])
def test_the_recorded_scale_is_coarse_and_the_same_with_masks(processes, loans, kind):
    plain, masked = (fit(processes, loans, "bad", kind, settings) for settings in ({}, {"secure": {}}))
    ratio = schema_columns(plain)["ratio"]
    assert schema_columns(masked)["ratio"] == ratio
    assert [ratio["mean"], ratio["std"]] == pytest.approx([loans.ratio.mean(), loans.ratio.std()], rel=0.15)
    assert float(f"{ratio['std']:.1e}") == ratio["std"]


def test_the_scale_of_trees_does_not_show_a_few_extreme_rows(processes, loans):
    rows = loans.assign(ratio=loans.ratio.mask(loans.index < 2, 5e6))
    assert schema_columns(fit(processes, rows, "bad", "trees", {"secure": {}}))["ratio"]["std"] <= 1


@pytest.mark.parametrize("kind", ["trees", "glm"])
def test_a_private_model_records_only_the_declared_range(processes, loans, kind):
    rows = pd.concat([loans[["ratio", "bad"]].astype({"bad": int})] * 10)
    variables = {"ratio": {"range": [0, 10]}, "bad": {"values": [0, 1]}}
    file = fit(processes, rows, "bad", kind, {"data.variables": variables, "privacy": {"epsilon": 8.0, "delta": 1e-5}})
    ratio = schema_columns(file)["ratio"]
    assert [ratio["mean"], ratio["std"]] == pytest.approx([5, 10 / 12**0.5])
    assert predict(file, loans)[1] == []
    assert "ratio" in predict(file, loans.assign(ratio=loans.ratio * 100))[1][0]
    assert_same_predictions(processes, file, loans)
