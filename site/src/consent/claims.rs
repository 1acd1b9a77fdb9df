//! Who asks for a run, why and with which other sites. Only a signature verifies any of it.

use super::{ConsentReview, ReviewState, store::ConsentStore};
use crate::Config;
use proto::{CLAIMED_SITES, v1};
use serde::{Deserialize, Serialize};
use spec::{escape_control_characters, names::RunId, project};

/// The most characters that are kept of a name.
const NAME_CHARS: usize = 200;

/// What the coordinator has stated in its offer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RunClaims {
    /// Empty if the coordinator does not know the submitter.
    pub submitter: String,
    /// The first of the other sites.
    pub sites: Vec<String>,
    /// The number of all other sites.
    pub site_count: u32,
    /// Whether the sites will receive the best model or the analysis.
    pub shares_result: bool,
}

/// Stores the claims of an offer, or removes earlier ones if it has none.
pub fn record_claims(config: &Config, run: &RunId, claims: Option<v1::RunClaims>) {
    let shorten = |name: &String| name.chars().take(NAME_CHARS).collect();
    let claims = claims.map(|claims| RunClaims {
        submitter: shorten(&claims.submitter),
        sites: claims.sites.iter().take(CLAIMED_SITES).map(shorten).collect(),
        site_count: claims.site_count,
        shares_result: claims.shares_result,
    });
    if let Err(error) = ConsentStore::new(&config.state_dir).save_claims(run, claims.as_ref()) {
        tracing::warn!(%run, %error, "the submitter and the sites of a run cannot be stored");
    }
}

impl ConsentReview {
    /// Returns the coordinator's claims: the current ones, or else those that the owner decided on.
    pub fn claims(&self, config: &Config) -> Option<RunClaims> {
        let store = ConsentStore::new(&config.state_dir);
        let decided = || store.decision(&self.run).ok()??.claims;
        (self.state != ReviewState::Pending).then(decided).flatten().or_else(|| store.claims(&self.run))
    }

    /// Returns the purpose, the project, the submitter, the other sites and the result, each with a label and its source.
    pub fn background(&self, config: &Config) -> Vec<(&'static str, String)> {
        let claimed = if self.spec.pipeline().has_peers() { "the proposing peer" } else { "the coordinator" };
        let claimed = format!("according to {claimed}");
        let source = if self.submitter.is_some() { "signed" } else { &claimed };
        let purpose = match self.spec.purpose.as_str() {
            "" => "none is stated".to_owned(),
            text => format!("\"{text}\" ({source})"),
        };
        let mut facts =
            vec![("Purpose", purpose), ("Project", format!("{} ({source})", project::project(&self.spec)))];
        if let Some(RunClaims { submitter, sites, site_count, shares_result }) = self.claims(config) {
            facts.extend((!submitter.is_empty()).then(|| ("Submitter", format!("{submitter} ({claimed})"))));
            let sites = match (site_count as usize).saturating_sub(sites.len()) {
                _ if sites.is_empty() => "none so far".to_owned(),
                0 => sites.join(", "),
                more => format!("{} and {more} more", sites.join(", ")),
            };
            facts.push(("Other sites", format!("{sites} ({claimed})")));
            let pipeline = self.spec.pipeline();
            let result = match (pipeline.is_analysis(), shares_result) {
                _ if !config.keeps_results() => "nothing, because `keep_models` is false",
                (true, true) => "the finished analysis",
                (true, false) => "no result",
                _ if pipeline.is_evaluation() => "no result",
                (false, true) if self.spec.evaluation.best.is_some() && self.spec.is_personalised() => {
                    "the model of the best round, and during the run the number of that round"
                }
                (false, true) if self.spec.evaluation.best.is_some() => "the model of the best round",
                (false, _) => "the model of the last round",
            };
            facts.push(("You receive", format!("{result} ({claimed})")));
        }
        facts.into_iter().map(|(label, text)| (label, escape_control_characters(&text))).collect()
    }
}
