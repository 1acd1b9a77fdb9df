//! A site recognises an exported model from the questions of its fit.

use analyses::{Cache, Step, fingerprint::model_fingerprint, study::Study};
use serde_json::json;

use crate::synthetic::{Sample, model_text};

#[test]
fn the_questions_of_a_fit_name_its_exported_model_and_no_other() {
    let mut exported = Vec::new();
    for (outcome, settings) in [
        ("ill", json!({"kind": "trees", "outcome": "ill", "count": 3})),
        ("days", json!({"kind": "trees", "outcome": "days", "count": 30, "rate": 1, "early_stopping": 2})),
        ("ill", json!({"kind": "glm", "family": "logistic", "outcome": "ill"})),
        (
            "days",
            json!({"kind": "glm", "family": "linear", "formula": "days ~ age * smoker + offset(visits)"}),
        ),
    ] {
        for rows in [0..600, 0..500] {
            let sample = Sample::patients(rows, 3, outcome);
            let named = ["a", "b"].map(|name| (name.to_owned(), settings.as_object().unwrap().clone()));
            let analysis = Study::parse(&named.into()).unwrap().build(&sample.context).unwrap();
            let (mut state, mut cache, mut seen) = (analysis.start(), Cache::default(), Vec::new());
            let report = loop {
                seen.extend(analysis.fitted_models(&state.question));
                let sum = analysis.answer(&state.question, &sample.rows, &mut cache).unwrap();
                match analysis.step(&state, &sum).unwrap() {
                    Step::Ask(next) => state = next,
                    Step::Done(report) => break report.parts.clone().remove(0).1,
                }
            };
            let fingerprint = model_fingerprint(model_text(&report));
            assert!(
                seen.contains(&fingerprint) && exported.iter().all(|other| !seen.contains(other)),
                "{settings}"
            );
            exported.push(fingerprint);
        }
    }
}
