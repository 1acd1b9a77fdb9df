//! The parts of an approval text that concern a run's expressions and analyses.

use super::{
    summary::Wording,
    summary::{escape, quote},
};
use crate::{config::policy::SitePolicy, expressions};
use algorithms::evaluation::ScorePolicy;
use spec::RunSpec;

/// Lists each expression, and each analysis with its keys. Nothing is cut, because the end of a filter matters too.
pub(super) fn definitions(spec: &RunSpec) -> Vec<String> {
    let whole = |text: &str| escape(text, usize::MAX).replace("\\\"", "\"").replace("\\'", "'");
    let mut lines: Vec<String> =
        expressions::list(spec).iter().map(|text| format!("Expression: {}", whole(text))).collect();
    let file = serde_json::json!(spec);
    let is_set = |value: &serde_json::Value| {
        !value.is_null() && value.as_array().is_none_or(|items| !items.is_empty())
    };
    let describe = |name: &str, keys: &serde_json::Value| {
        let settings = keys.as_object()?.iter().filter(|(_, value)| is_set(value));
        let settings: Vec<String> = settings.map(|(key, value)| format!("{key} = {value}")).collect();
        let name = if name.is_empty() { String::new() } else { format!(" {}", quote(name)) };
        Some(format!("Analysis{name}: {}", whole(&settings.join(", "))))
    };
    match file["analyses"].as_object() {
        // `analysis` then only holds a placeholder.
        Some(analyses) => lines.extend(analyses.iter().filter_map(|(name, keys)| describe(name, keys))),
        None => lines.extend(describe("", &file["analysis"])),
    }
    lines
}

/// Describes the results by class that `policy.score_histograms = "pooled"` lets a classifier's evaluation send.
pub(super) fn pooled_scores(spec: &RunSpec) -> &'static str {
    if spec.pipeline().is_masked() {
        ", and for a classifier a confusion matrix and scores in a few bins, with `policy.min_records` applied to the total that the coordinator reports (`policy.score_histograms`)"
    } else {
        ", and for a classifier a confusion matrix and sums of the probabilities (`policy.score_histograms`)"
    }
}

fn evaluation(policy: &SitePolicy, spec: &RunSpec, your: &str) -> String {
    let details = match policy.clone().score_histograms {
        ScorePolicy::Histograms if !spec.pipeline().is_masked() => {
            ", and for a classifier a confusion matrix and histograms of the scores, in which a bin can hold one record (`policy.score_histograms`)"
        }
        ScorePolicy::Histograms | ScorePolicy::Pooled => pooled_scores(spec),
        _ => "",
    };
    format!("Scores of the model on {your} held-out records, once: their number, loss and metrics{details}.")
}

/// Describes what the run sends beyond sums over all sites' rows.
pub(super) fn risks(policy: &SitePolicy, spec: &RunSpec, wording: Wording) -> Vec<String> {
    let Wording { site, your, capital_your, .. } = wording;
    let pipeline = spec.pipeline();
    let is_evaluated = !pipeline.is_private() && spec::study(spec).is_some_and(|study| study.is_evaluated());
    let lines = [
        (is_evaluated, evaluation(policy, spec, your)),
        (
            spec::study(spec).is_some_and(|study| study.has_survey()),
            "Statistics, with noise: histograms of the columns, which locate their values. The run's ε includes them."
                .to_owned(),
        ),
        (
            spec::study(spec).is_some_and(|study| study.has_noised_evaluation()),
            format!(
                "Scores of the model on {your} training and held-out records, with noise: sums of outcomes, predictions and \
                 errors. The run's ε includes them."
            ),
        ),
        (
            spec::names_site(spec),
            format!(
                "Sums by `site`. Unless that is a column of {your} table, they are {site}'s own sums, which masks do not hide."
            ),
        ),
        (
            policy.counts.is_pooled() && pipeline.is_analysis() && pipeline.is_masked() && !pipeline.is_private(),
            format!(
                "Masked counts of rows. {capital_your} size limits apply to their totals, as the coordinator reports them (`policy.counts`)."
            ),
        ),
        (
            policy.counts == analyses::disclosure::CountScope::PooledAcrossRuns && pipeline.is_analysis() && pipeline.is_masked() && !pipeline.is_private(),
            format!(
                "Masked counts of the people by which this run differs from earlier ones{}. Only the sites can read their totals.",
                if policy.pool_levels { ", also in each level, and flags for rare levels" } else { "" }
            ),
        ),
    ];
    lines.into_iter().filter(|(applies, _)| *applies).map(|(_, line)| line).collect()
}
