//! The parts of an approval text that concern a run's expressions and analyses.

use super::{
    summary::Wording,
    summary::{escape, quote},
};
use crate::{config::policy::SitePolicy, site::expressions};
use spec::RunSpec;

/// Lists each expression, and each analysis with its keys. Nothing is cut, because the end of a filter matters too.
pub(super) fn definitions(spec: &RunSpec) -> Vec<String> {
    let whole = |text: &str| escape(text, usize::MAX).replace("\\\"", "\"").replace("\\'", "'");
    let mut lines: Vec<String> =
        expressions::list(spec).iter().map(|text| format!("Expression: {}", whole(text))).collect();
    for (name, keys) in serde_json::json!(spec)["analyses"].as_object().into_iter().flatten() {
        let name = if name.is_empty() { String::new() } else { format!(" {}", quote(name)) };
        lines.push(format!("Analysis{name}: {}", whole(&keys.to_string())));
    }
    let file = serde_json::json!(spec);
    let is_set = |value: &serde_json::Value| {
        !value.is_null() && value.as_array().is_none_or(|items| !items.is_empty())
    };
    let settings = file["analysis"].as_object().into_iter().flatten().filter(|(_, value)| is_set(value));
    let settings: Vec<String> = settings.map(|(key, value)| format!("{key} = {value}")).collect();
    lines.extend((!settings.is_empty()).then(|| format!("Analysis: {}", whole(&settings.join(", ")))));
    lines
}

/// Describes what the run sends beyond sums over all sites' rows.
pub(super) fn risks(policy: &SitePolicy, spec: &RunSpec, wording: Wording) -> Vec<String> {
    let Wording { site, your, capital_your, .. } = wording;
    let pipeline = spec.pipeline();
    let lines = [
        (
            spec::names_site(spec),
            format!(
                "Sums by `site`. Unless that is a column of {your} table, they are {site}'s own sums, which masks do not hide."
            ),
        ),
        (
            policy.pools_counts() && pipeline.is_analysis() && pipeline.is_masked() && !pipeline.is_private(),
            format!(
                "Masked counts of rows. {capital_your} size limits apply to their totals, as the coordinator reports them (`policy.counts`)."
            ),
        ),
    ];
    lines.into_iter().filter(|(applies, _)| *applies).map(|(_, line)| line).collect()
}
