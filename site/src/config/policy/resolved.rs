//! A site's policy with all of its keys in typed fields.

use super::{
    AllowedChecks, SitePolicy,
    added_keys::{AddedPolicyKeys, DamagedPolicy},
};
use crate::ConfigError;
use analyses::disclosure::{Comparison, SiteLimits};
use spec::RunSpec;
use std::{collections::BTreeMap, ops::Deref};

/// A decoded policy. It dereferences to the released keys.
#[derive(Debug, Clone)]
pub struct ResolvedPolicy {
    released: SitePolicy,
    pub added: AddedPolicyKeys,
}

impl Deref for ResolvedPolicy {
    type Target = SitePolicy;

    fn deref(&self) -> &SitePolicy {
        &self.released
    }
}

impl ResolvedPolicy {
    pub fn new(released: SitePolicy) -> Result<Self, DamagedPolicy> {
        Ok(Self { added: AddedPolicyKeys::from_policy(&released)?, released })
    }

    /// For callers whose released signatures cannot fail. A damaged policy is logged, and serves no project and no code.
    /// Validation and admission report it as an error.
    pub(crate) fn or_closed(released: SitePolicy) -> Self {
        let added = AddedPolicyKeys::from_policy(&released).unwrap_or_else(|error| {
            tracing::error!("{error}");
            AddedPolicyKeys {
                projects: Some(BTreeMap::new()),
                max_exempt_epsilon: 0.0,
                score_histograms: algorithms::evaluation::ScorePolicy::Withheld,
                checks: AllowedChecks::Settings,
                ..AddedPolicyKeys::default()
            }
        });
        Self { released, added }
    }

    /// Returns all limits on the answers of an analysis, and on the rows that a run's expressions select.
    pub fn limits(&self, spec: &RunSpec) -> SiteLimits {
        let keys = &self.added;
        let mut limits = SiteLimits::new(self.analysis_rules(spec));
        limits.rows_per_parameter = keys.rows_per_parameter;
        limits.reveals_site = spec::analyses_site(spec);
        limits.checks_expressions = true;
        limits.scores = keys.score_histograms;
        limits.sends_profiles = keys.send_profiles;
        if spec.pipeline().is_masked() && spec.pipeline().is_analysis() {
            limits.counts = keys.counts;
        }
        limits.comparison = match (keys.compare_analyses, keys.compare_incomplete_rows) {
            (false, _) => Comparison::Off,
            (true, false) => Comparison::CompleteRows,
            (true, true) => Comparison::AllRows,
        };
        limits
    }
}

impl From<DamagedPolicy> for ConfigError {
    fn from(_: DamagedPolicy) -> Self {
        let expected = "the reserved entry of `models` as the parser wrote it".to_owned();
        Self { key: "policy", value: "damaged".to_owned(), expected }
    }
}
