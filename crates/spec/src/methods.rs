//! The methods paragraph of a report, which follows from the run file alone.

use crate::RunSpec;
use serde_json::{Map, Value};

/// Describes how the analyses of a validated run were computed.
pub(crate) fn paragraph(spec: &RunSpec, report: &analyses::Report) -> String {
    let protection = match (spec.privacy.is_some(), spec.secure.is_some()) {
        (true, true) => "sums with Gaussian noise for differential privacy, under secure aggregation",
        (true, false) => "sums with Gaussian noise for differential privacy",
        (false, true) => "sums, under secure aggregation",
        (false, false) => "sums",
    };
    let mut sentences = vec![format!(
        "Methods: The data were analysed with Starling. Each site kept its rows and sent {protection}."
    )];
    if !spec.data.derived.is_empty() {
        let derived = spec.data.derived.iter().map(|(name, text)| format!("{name} as `{text}`"));
        sentences.push(format!("The analysis defined {}.", list(derived.collect())));
    }
    if !spec.data.filters.is_empty() {
        sentences.push(format!("It included the rows with `{}`.", spec.data.filters.join("` and `")));
    }
    if crate::held_out::active_rule(spec).is_some() {
        sentences.push("Some rows were held out of each fit to evaluate it.".to_owned());
    }
    let definitions = crate::study::definitions(spec);
    // A meta-analysis can rule out the one-stage fit of its model.
    let results = report.parts.clone();
    let has_result = |name: &str| results.is_empty() || results.iter().any(|(other, _)| other == name);
    let is_clustered = |name: &str| {
        let result = results.iter().find(|(other, _)| other == name).map_or(report, |(_, part)| part);
        result.table("fit").is_some_and(|fit| fit.columns.iter().any(|column| column == "people"))
    };
    for (name, keys) in &definitions {
        let keys = AnalysisKeys(keys);
        let subject = if name.is_empty() {
            "The analysis".to_owned()
        } else if has_result(name) {
            format!("Analysis `{name}`")
        } else {
            format!("Analysis `{name}`, which has no result for the pooled rows, would have")
        };
        let clauses: Vec<String> = [keys.method(spec.privacy.is_some())]
            .into_iter()
            .chain(keys.options(spec.privacy.is_some(), is_clustered(name)))
            .collect();
        sentences.push(format!("{subject} {}.", clauses.join(", ")));
    }
    let has_kind =
        |kind: &str| definitions.values().any(|keys| AnalysisKeys(keys).text("kind") == Some(kind));
    if has_kind("describe") && spec.privacy.is_none() {
        sentences
            .push("Percentages are of all rows in a group, including those with a missing value.".to_owned());
    }
    if has_kind("meta-analysis") {
        sentences.push("For a meta-analysis, the sites also revealed their separate estimates.".to_owned());
    }
    if has_kind("glm") || has_kind("cox") {
        sentences.push(
            "Regressions used complete cases, with two-sided tests and 95% confidence intervals.".to_owned(),
        );
    }
    sentences.join(" ").split_whitespace().collect::<Vec<_>>().join(" ")
}

fn list(mut items: Vec<String>) -> String {
    let last = items.pop().unwrap_or_default();
    if items.is_empty() { last } else { format!("{} and {last}", items.join(", ")) }
}

/// The keys of one analysis, as the run file has them.
struct AnalysisKeys<'a>(&'a Map<String, Value>);

impl AnalysisKeys<'_> {
    fn text(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.as_str()
    }

    fn texts(&self, key: &str) -> Vec<String> {
        let items = self.0.get(key).and_then(Value::as_array).into_iter().flatten();
        items.filter_map(Value::as_str).map(str::to_owned).collect()
    }

    fn columns(&self, default: &str) -> String {
        let columns = self.texts("columns");
        if columns.is_empty() { default.to_owned() } else { list(columns) }
    }

    /// Returns the time of a survival analysis, to follow the name of its event.
    fn follow_up(&self) -> String {
        self.text("time").map_or_default(|time| format!(" over {time}"))
    }

    /// Returns the outcome and the terms of a model.
    fn model(&self, outcome: &str) -> String {
        let outcome = self.text(outcome).map_or_default(|name| format!(" of {name}{}", self.follow_up()));
        match self.text("formula") {
            Some(formula) => format!("{outcome} with the formula `{formula}`"),
            None => format!("{outcome} on {}", self.columns("all other columns")),
        }
    }

    fn method(&self, is_private: bool) -> String {
        let name = |key| self.text(key).unwrap_or_default();
        let by = self.text("by").map_or_default(|by| format!(" by {by}"));
        match name("kind") {
            "describe" => format!("summarised {}{by}", self.columns("all columns")),
            "glm" => {
                let family = if name("family") == "poisson" { "Poisson" } else { name("family") };
                let rows = if is_private { "" } else { " to the rows of all sites together" };
                format!("fitted a {family} regression{}{rows}", self.model("outcome"))
            }
            "cox" => format!(
                "fitted a Cox regression{}, {}, with {}'s method for ties",
                self.model("event"),
                if name("baseline") == "common" {
                    "with a common baseline hazard"
                } else {
                    "stratified by site"
                },
                if name("ties") == "breslow" { "Breslow" } else { "Efron" }
            ),
            "kaplan-meier" => {
                format!("estimated Kaplan-Meier curves of {}{}{by}", name("event"), self.follow_up())
            }
            "cumulative-incidence" => format!(
                "estimated the cumulative incidence of the competing risks in {}{}{by}",
                name("event"),
                self.follow_up()
            ),
            "trees" => format!("trained gradient-boosted trees{}", self.model("outcome")),
            "meta-analysis" => format!(
                "fitted `{}` for each {} and pooled the estimates, which are shown for each, with random effects ({}{})",
                name("model"),
                self.text("by").unwrap_or("site"),
                if name("estimator") == "dersimonian-laird" { "DerSimonian-Laird" } else { "REML" },
                if self.0.get("knapp_hartung") == Some(&Value::Bool(true)) {
                    ", modified Knapp-Hartung intervals"
                } else {
                    ""
                }
            ),
            "validate" => match self.0.get("folds") {
                Some(Value::String(column)) => {
                    format!("cross-validated `{}`, leaving out one {column} at a time", name("model"))
                }
                Some(count) => format!("cross-validated `{}` in {count} folds", name("model")),
                None => format!("cross-validated `{}`", name("model")),
            },
            "thresholds" => "calibrated risk-controlling thresholds".to_owned(),
            "evaluate" => "evaluated an existing model".to_owned(),
            other => format!("was of the kind `{other}`"),
        }
    }

    fn options(&self, is_private: bool, is_by_person: bool) -> Vec<String> {
        let inner = |key: &str, inner: &str| self.0.get(key)?.get(inner)?.as_str();
        let (filters, strata) = (self.texts("where"), self.texts("strata"));
        let groups = self.0.get("quantile_groups").and_then(Value::as_object).into_iter().flatten();
        let test = match self.text("kind") {
            Some("kaplan-meier") => Some("a log-rank test"),
            Some("cumulative-incidence") => Some("Gray's test"),
            _ => None,
        };
        let clauses = [
            test.filter(|_| self.text("by").is_some() && !is_private).map(|test| format!("with {test}")),
            self.text("event_value").map(|value| format!("with the value `{value}` as the event")),
            self.0
                .get("until")
                .and_then(Value::as_f64)
                .map(|time| format!("with follow-up censored at {time}")),
            (!strata.is_empty()).then(|| format!("stratified by {}", list(strata))),
            self.text("entry").map(|entry| format!("with delayed entry at {entry}")),
            self.text("exposure").map(|time| format!("with the logarithm of {time} as an offset")),
            self.text("offset").map(|offset| format!("with {offset} as an offset")),
            self.text("totals").map(|totals| format!("with {totals} as the number of trials")),
            self.text("weights").map(|weights| format!("weighted by {weights}")),
            self.propensity_weights(),
            (self.has_sandwich_errors() && !is_by_person).then(|| "with sandwich standard errors".to_owned()),
            is_by_person.then(|| "with standard errors clustered by person".to_owned()),
            inner("errors", "cluster").map(|cluster| format!("with standard errors clustered by {cluster}")),
            (!filters.is_empty()).then(|| format!("in the rows with `{}`", filters.join("` and `"))),
        ];
        let groups =
            groups.map(|(name, count)| format!("with {name} in {count} groups at its pooled quantiles"));
        clauses.into_iter().flatten().chain(groups).collect()
    }

    fn propensity_weights(&self) -> Option<String> {
        let weights = AnalysisKeys(self.0.get("weights")?.as_object()?);
        let population = if weights.text("estimand") == Some("att") { "the treated" } else { "all rows" };
        let quantiles = weights
            .0
            .get("truncate")
            .and_then(Value::as_array)
            .map(|ends| list(ends.iter().map(Value::to_string).collect()));
        let details = [
            Some(format!("for the average effect in {population}")),
            (weights.0.get("stabilise") == Some(&Value::Bool(true))).then(|| "stabilised".to_owned()),
            weights.0.get("max").and_then(Value::as_f64).map(|most| format!("at most {most}")),
            quantiles.map(|ends| format!("truncated at the quantiles {ends}")),
        ];
        let details: Vec<String> = details.into_iter().flatten().collect();
        Some(format!(
            "weighted by the propensity scores of `{}` ({})",
            weights.text("propensity")?,
            details.join(", ")
        ))
    }

    fn has_sandwich_errors(&self) -> bool {
        let errors = self.0.get("errors").filter(|errors| *errors != "person");
        errors.map_or_else(|| is_robust_by_default(self.0), |errors| errors == "robust")
    }
}

/// Returns whether an analysis of independent rows has sandwich errors: with propensity weights, or any weights in a Cox model.
pub(crate) fn is_robust_by_default(keys: &Map<String, Value>) -> bool {
    keys.get("weights").is_some_and(|weights| weights.is_object() || keys["kind"] == "cox")
}
