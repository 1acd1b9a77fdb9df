//! The result of `starling run check`, as JSON and as text.

use super::{
    Caveats,
    privacy_cost::PrivacyCost,
    traffic::{Accuracy, Traffic},
};
use ::privacy::PrivacyUnit;
use page::table::{bytes, count, pluralise};
use serde::Serialize;
use spec::plan::{Step, Target};
use std::fmt;

const UNKNOWN: &str = "Unknown; see \"Missing\" below.";

/// What a valid run would do and cost.
#[derive(Debug, Serialize)]
pub(super) struct CheckReport {
    pub(super) name: String,
    pub(super) trial: Option<String>,
    pub(super) target: Target,
    pub(super) kind: &'static str,
    pub(super) trains: String,
    pub(super) parameters: Option<usize>,
    pub(super) stages: Vec<StageReport>,
    pub(super) leaves_site: Vec<String>,
    pub(super) is_private: bool,
    pub(super) privacy: Option<PrivacyCost>,
    pub(super) traffic: Option<Traffic>,
    pub(super) warnings: Vec<Warning>,
    #[serde(flatten)]
    pub(super) caveats: Caveats,
}

#[derive(Debug, Serialize)]
pub(super) struct StageReport {
    stage: String,
    description: String,
}

impl From<&Step> for StageReport {
    fn from(step: &Step) -> Self {
        Self { stage: step.stage().to_string(), description: step.description().to_owned() }
    }
}

/// A key without effect, or advice about the whole run.
#[derive(Debug, Serialize)]
pub(super) struct Warning {
    pub(super) key: Option<String>,
    pub(super) line: Option<usize>,
    pub(super) message: String,
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, target, kind, trains, .. } = self;
        let trial = self.trial.as_ref().map_or_default(|trial| format!(" ({trial})"));
        write!(f, "{name}{trial}: valid {kind} run for a {target}\nIt trains {trains}.")?;
        if let Some(parameters) = self.parameters {
            write!(f, " The model has {} parameters.", count(parameters as u64))?;
        }
        let stages = self.stages.iter().map(|step| format!("{:<11}{}", step.stage, step.description));
        let warnings = self.warnings.iter().map(|Warning { line, message, .. }| {
            line.map_or_else(|| message.clone(), |line| format!("line {line}: {message}"))
        });
        let no_cost = if self.is_private { UNKNOWN } else { "The run has no differential privacy." };
        for (heading, lines) in [
            ("Stages", stages.collect()),
            ("What leaves a site", self.leaves_site.clone()),
            ("Privacy cost", self.privacy.as_ref().map_or_else(|| vec![no_cost.into()], privacy_lines)),
            ("Traffic", self.traffic.as_ref().map_or_else(|| vec![UNKNOWN.into()], traffic_lines)),
            ("Assumptions", self.caveats.assumptions.clone()),
            ("Missing", self.caveats.missing.clone()),
            ("Warnings", warnings.collect()),
        ] {
            if !lines.is_empty() {
                write!(f, "\n\n{heading}\n  {}", lines.join("\n  "))?;
            }
        }
        Ok(())
    }
}

fn privacy_lines(cost: &PrivacyCost) -> Vec<String> {
    let PrivacyCost { epsilon, epsilon_before, delta, noise_multiplier, .. } = *cost;
    let unit = if cost.unit == PrivacyUnit::Record { "record" } else { "site" };
    let mut lines = vec![format!(
        "ε = {epsilon:.4} at δ = {delta:e} for each {unit} after the last round, with noise multiplier {noise_multiplier:.4}."
    )];
    if epsilon_before > 0.0 {
        lines.push(format!("This includes earlier runs, which have spent ε = {epsilon_before:.4}."));
        lines.push(format!("This run alone costs ε = {:.4}.", cost.run_epsilon));
    }
    lines
}

fn traffic_lines(traffic: &Traffic) -> Vec<String> {
    let qualifier = match traffic.accuracy {
        Accuracy::Exact => "",
        Accuracy::UpperBound => "at most ",
        Accuracy::Estimate => "about ",
    };
    let line =
        |scope: &str, up, down| format!("{scope}: {qualifier}{} up and {} down.", bytes(up), bytes(down));
    let mut lines = vec![line("One site in one round", traffic.upload, traffic.download)];
    if traffic.first_download != traffic.download {
        lines.push(line("One site in the first round", traffic.upload, traffic.first_download));
    }
    let all = format!(
        "{} in {}",
        pluralise(traffic.participants as usize, "site"),
        pluralise(traffic.rounds as usize, "round")
    );
    lines.push(line(&all, traffic.total_upload, traffic.total_download));
    lines.extend(traffic.evaluation.as_ref().map(|evaluation| {
        format!(
            "In addition, {}: about {} up for one site in one, and {} in all.",
            pluralise(evaluation.count as usize, "masked evaluation"),
            bytes(evaluation.upload),
            bytes(evaluation.total_upload)
        )
    }));
    lines
}
