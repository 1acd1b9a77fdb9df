//! The messages of a masked or noised evaluation, and a site's side of them. Workers and the simulator share this module.
//!
//! With masks, a site answers an evaluation request with a [`ScoreOffer`], and the [`SumPlan`] that follows with a vector.
//! If a site applies its minimum to the total, a plan that asks for counts comes first. With noise alone, a site sends the
//! vector at once.

use crate::digest::Digest;
use algorithms::evaluation::{HeldOutPeople, Metric, Metrics, Omission, SumLayout};
use masks::{KeyAnnouncement, MaskingGroup, ProtocolRefusal, RoundParameters, WordWidth};
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::collections::BTreeMap;

/// What a site can contribute to a masked sum. It contains no values.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScoreOffer {
    /// The site's metrics. Empty in a private run, whose run file fixes them.
    pub layout: SumLayout,
    /// The metrics that the site leaves out.
    pub omitted: BTreeMap<String, Omission>,
    /// A random value that the site uses for only this result.
    pub nonce: Digest,
    /// What the site can contribute after a sum of counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pooled: Option<Box<PooledOffer>>,
}

/// What a site contributes if minimums apply to the total.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PooledOffer {
    /// The site's metrics.
    pub layout: SumLayout,
    /// The minimum that the total must reach, or `None` if the site's own counts have passed its policy.
    pub minimum: Option<u64>,
}

/// The terms of a sum whose minimums apply to the total.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pooling {
    /// The largest minimum of any site.
    pub minimum: u64,
    /// The sum of the sites' counts. While it is `None`, the plan asks for those counts.
    pub totals: Option<Vec<i64>>,
}

/// A site's result for a sum whose minimums apply to the total.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PooledSums {
    sums: SiteSums,
    people: HeldOutPeople,
    minimum: Option<u64>,
}

impl PooledSums {
    /// `minimum` is `None` if `sums` may leave the site whatever the total is.
    pub fn new(sums: SiteSums, people: HeldOutPeople, minimum: Option<u64>) -> Self {
        Self { sums, people, minimum }
    }

    /// Describes the result without its values.
    pub fn offer(&self) -> Option<Box<PooledOffer>> {
        let SiteSums::Exact(_, metrics) = &self.sums else { return None };
        Some(Box::new(PooledOffer { layout: SumLayout::for_pooled_counts(metrics), minimum: self.minimum }))
    }

    /// Like [`SiteSums::vector`]. Also returns `None` if the plan has a lower minimum, or totals without this site.
    pub fn vector(&self, plan: &SumPlan) -> Option<Vec<i64>> {
        let SiteSums::Exact(predictions, metrics) = &self.sums else { return None };
        let pooling = plan.pooling.as_ref().filter(|pooling| Some(pooling.minimum) >= self.minimum)?;
        let counts = plan.layout.encode_counts(metrics, &self.people)?;
        let values = match &pooling.totals {
            None => counts,
            Some(totals) if totals.iter().zip(&counts).any(|(total, own)| total < own) => return None,
            Some(_) => plan.summed_layout()?.encode(*predictions, metrics)?,
        };
        Some(values.into_iter().chain([0]).collect())
    }
}

/// The sites and the metrics of a masked sum.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SumPlan {
    /// The metrics that all of the sites have offered.
    pub layout: SumLayout,
    /// The nonce of each site, by name.
    pub nonces: BTreeMap<String, Digest>,
    /// Set only if every site has made a [`PooledOffer`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pooling: Option<Pooling>,
}

impl SumPlan {
    /// Returns the metrics in the vectors, or `None` if the plan asks for counts or the totals allow nothing.
    pub fn summed_layout(&self) -> Option<SumLayout> {
        match &self.pooling {
            None => Some(self.layout.clone()),
            Some(Pooling { minimum, totals }) => self.layout.restrict(totals.as_ref()?, *minimum),
        }
    }

    /// Builds the masking group. Its id covers the plan and `task`, so masks cancel only among sites that agree on both.
    ///
    /// # Errors
    /// Fails unless `members` are valid keys of exactly the plan's sites.
    pub fn masking_group(
        &self,
        run: &str,
        round: u64,
        task: Digest,
        length: usize,
        members: Vec<KeyAnnouncement>,
    ) -> Result<MaskingGroup, ProtocolRefusal> {
        if !members.iter().map(|member| &member.worker).eq(self.nonces.keys()) {
            return Err(ProtocolRefusal::NoCircle { round });
        }
        let terms = RoundParameters {
            run: run.to_owned(),
            round,
            task: Digest::hash(serde_json::json!([task, self]).to_string().as_bytes()).0,
            width: WordWidth::Bits64,
            length: length as u64,
            min_updates: members.len(),
        };
        MaskingGroup::new(terms, members)
    }
}

/// Returns the digest of what a site is asked to evaluate. `model` covers the weights and the buffers.
pub fn task_digest(spec: &RunSpec, round: u64, model: Digest) -> Digest {
    Digest::hash(format!("{round} {model} {}", spec.to_json()).as_bytes())
}

/// A site's result, before it is masked.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum SiteSums {
    /// The number of predictions and the metrics.
    Exact(u64, Metrics),
    /// Bounded sums with this site's noise.
    Noised(Vec<i64>),
}

impl SiteSums {
    /// Combines metrics with the `(predictions, correct, loss sum)` of the global and of the personal model.
    pub fn from_totals(metrics: Metrics, shared: (u64, u64, f64), personal: Option<(u64, u64, f64)>) -> Self {
        let mut metrics = metrics.with_totals(shared.0, shared.1, shared.2);
        if let Some((predictions, correct, loss)) = personal {
            for (name, sum) in [("loss", loss), ("accuracy", correct as f64)] {
                if metrics.get(name).is_some() {
                    metrics.insert_or_omit(&format!("personal/{name}"), Metric::new(sum, predictions as f64));
                }
            }
        }
        Self::Exact(shared.0, metrics)
    }

    /// Describes the result without its values.
    pub fn offer(&self, nonce: Digest) -> ScoreOffer {
        let Self::Exact(_, metrics) = self else {
            return ScoreOffer {
                layout: SumLayout::default(),
                omitted: BTreeMap::new(),
                nonce,
                pooled: None,
            };
        };
        let omitted = metrics.omitted().map(|(name, reason)| (name.to_owned(), reason)).collect();
        ScoreOffer { layout: SumLayout::from_metrics(metrics), omitted, nonce, pooled: None }
    }

    /// Returns the vector to send, or `None` if the site did not offer the plan's metrics. The vector ends in a 0, whose
    /// sum shows whether the masks have cancelled.
    pub fn vector(&self, plan: &SumPlan) -> Option<Vec<i64>> {
        let values = match self {
            Self::Exact(predictions, metrics) => plan.layout.encode(*predictions, metrics)?,
            Self::Noised(sums) => sums.clone(),
        };
        Some(values.into_iter().chain([0]).collect())
    }
}

/// A site's message in a masked or noised evaluation.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum SumReport {
    /// The first step of a masked sum.
    Offer(ScoreOffer),
    /// A vector, and whether the site's owner allows its own scores to be shown.
    Vector(Vec<i64>, bool),
}
