//! Reads a summary. In those that releases before 0.2.0 stored, the fields describe the last round, and `best_model` the
//! run's result. The earliest have no `best_model`, and stay as they are.

use crate::{ResultSummary, Score, SkippedCheck};
use causes::PublicMessage;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
use serde_json::Value;

#[derive(Default, Deserialize)]
#[serde(default)]
struct BestModel {
    scores: Vec<Score>,
    warnings: Vec<PublicMessage>,
    notes: Vec<PublicMessage>,
    unchecked: Vec<SkippedCheck>,
}

impl Serialize for ResultSummary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for ResultSummary {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = Value::deserialize(deserializer)?;
        let mut summary = Self::deserialize(&stored).map_err(D::Error::custom)?;
        let best = Option::<BestModel>::deserialize(&stored["best_model"]).map_err(D::Error::custom)?;
        let Some(mut best) = best else { return Ok(summary) };
        summary.remove_model_findings();
        (summary.round, summary.scores) = (summary.best_round, best.scores);
        summary.warnings.extend(best.warnings);
        summary.notes.extend(best.notes);
        best.unchecked.retain(|skipped| !summary.unchecked.contains(skipped));
        summary.unchecked.extend(best.unchecked);
        summary.report_skipped(false);
        Ok(summary)
    }
}

#[cfg(test)]
mod tests {
    use crate::{ResultSummary, tests::warnings};
    use serde_json::json;

    #[test]
    fn a_summary_with_two_verdicts_is_read_as_that_of_its_best_round() {
        let finding = |code: &str| json!({"text": code, "cause": {"code": code}});
        let scores = |value: f64| json!([{"metric": "r2", "value": value}]);
        let mut stored = json!({
            "scores": scores(-0.4), "best_round": 3,
            "warnings": [finding("site_difference"), finding("no_better_than_constant")],
        });
        let unchecked = ResultSummary::from_json(&stored.to_string()).unwrap();
        assert!(unchecked.lacks_best_round() && unchecked.scores[0].value < 0.0);
        assert_eq!(warnings(&unchecked), ["site_difference", "no_better_than_constant"]);
        assert!(format!("{:?}", unchecked.lines(&[])).contains("in the last round; the result is round 3"));

        stored["best_model"] = json!({"scores": scores(0.5), "warnings": [finding("biased_predictions")]});
        let summary = ResultSummary::from_json(&stored.to_string()).unwrap();
        assert_eq!((summary.round, summary.scores[0].value), (Some(3), 0.5));
        assert_eq!(warnings(&summary), ["site_difference", "biased_predictions"]);
        assert_eq!(ResultSummary::from_json(&summary.to_json()), Some(summary));
    }
}
