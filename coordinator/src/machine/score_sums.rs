//! Collects an evaluation whose sites send masked or noised vectors.
//!
//! A masked evaluation has two steps. Sites that fail, withhold their metrics or are late in the first are left out. The
//! second step needs every remaining site, and is never repeated without one of them: a late vector would complete a second
//! sum, and the difference would be that site's metrics. If a site applies its minimum to the total, the second step is
//! made twice with the same sites: for their counts, and then for the metrics that the totals allow.

use super::{
    FederatedEvaluation, MachineSettings, Millis, MissingScores, WorkerReport, roster::WorkerRoster,
};
use algorithms::evaluation::{EvaluationSummary, Metrics, Omission, SitePanel, SumLayout};
use privacy::NoisePlan;
use proto::score_sums::{Pooling, ScoreOffer, SumPlan, SumReport};
use spec::{
    RunSpec, SpecError,
    noised_totals::{NoisedTotals, summarise_totals},
    private_evaluation,
};
use std::collections::{BTreeMap, BTreeSet};

/// The largest possible effect of ties on AUROC that gets no note. It assumes that every tie hides the same order.
const TIE_MARGIN: f64 = 0.01;

/// The settings and the progress of a run's masked or noised evaluations.
#[derive(Debug, Clone)]
pub(super) struct ScoreSums {
    is_masked: bool,
    noised: Option<NoisedTotals>,
    current: Collection,
}

#[derive(Debug, Clone, Default)]
struct Collection {
    offers: BTreeMap<String, ScoreOffer>,
    /// The plan of the second step, and its deadline.
    plan: Option<(SumPlan, Millis)>,
    sum: Vec<i64>,
    /// The sites in `sum`, and whether their own scores may be shown.
    added: BTreeMap<String, bool>,
    missing: BTreeMap<String, MissingScores>,
    asked: usize,
}

impl ScoreSums {
    /// Returns `None` if the run's sites send plain reports.
    pub(super) fn new(spec: &RunSpec, noise: Option<&NoisePlan>) -> Result<Option<Self>, SpecError> {
        let settings = private_evaluation::PrivateEvaluation::from_spec(spec).zip(noise);
        let noised = settings.map(|(settings, plan)| NoisedTotals::new(settings, plan)).transpose()?;
        let sums = Self { is_masked: spec.pipeline().is_masked(), noised, current: Collection::default() };
        Ok(private_evaluation::is_protected(spec).then_some(sums))
    }

    pub(super) fn plan(&self) -> Option<&SumPlan> {
        self.current.plan.as_ref().map(|(plan, _)| plan)
    }

    pub(super) fn begin(&mut self, workers: &[String]) {
        let missing = workers.iter().map(|worker| (worker.clone(), MissingScores::NoReport)).collect();
        self.current = Collection { missing, asked: workers.len(), ..Collection::default() };
    }

    /// Records a report without a vector. Scores that are neither masked nor noised are ignored.
    pub(super) fn withhold(&mut self, worker: &str, report: WorkerReport) {
        self.current.missing.insert(
            worker.to_owned(),
            report.withheld.map_or(MissingScores::Invalid, MissingScores::Withheld),
        );
    }

    /// Returns whether a timer belongs to the first step although the second has started.
    pub(super) fn has_time_left(&self, now: Millis) -> bool {
        self.current.plan.as_ref().is_some_and(|(_, deadline)| now < *deadline)
    }

    /// Records a site's message. Returns false if it belongs to the other step.
    pub(super) fn add(&mut self, worker: &str, report: SumReport) -> bool {
        let Collection { offers, plan, sum, added, missing, .. } = &mut self.current;
        let awaits_offers = self.is_masked && plan.is_none();
        let counts =
            plan.as_ref().and_then(|(plan, _)| plan.pooling.as_ref().map(|_| plan.layout.count_length()));
        let exact = plan.as_ref().and_then(|(plan, _)| plan.summed_layout()).map(|it| it.length()).or(counts);
        let length = self.noised.as_ref().map(NoisedTotals::length).or(exact).unwrap_or(0) + 1;
        match report {
            SumReport::Offer(_) if !awaits_offers => return false,
            SumReport::Vector(..) if awaits_offers => return false,
            SumReport::Offer(offer) if offer.layout.is_valid() => {
                missing.remove(worker);
                offers.insert(worker.to_owned(), offer);
            }
            SumReport::Vector(vector, by_name) if vector.len() == length => {
                missing.remove(worker);
                sum.resize(length, 0);
                sum.iter_mut().zip(vector).for_each(|(sum, value)| *sum = sum.wrapping_add(value));
                added.insert(worker.to_owned(), by_name);
            }
            // A site that has reconnected may send its counts again.
            SumReport::Vector(vector, _) if counts.is_some_and(|counts| vector.len() == counts + 1) => {
                return false;
            }
            _ => drop(missing.insert(worker.to_owned(), MissingScores::Invalid)),
        }
        true
    }

    /// Discards the offer of a site that has reconnected in the first step, because a restart loses the result behind it.
    /// Returns whether the site must be asked again.
    pub(super) fn discard_offer(&mut self, worker: &str) -> bool {
        let had_offer = self.current.plan.is_none() && self.current.offers.remove(worker).is_some();
        self.current.missing.extend(had_offer.then(|| (worker.to_owned(), MissingScores::NoReport)));
        had_offer
    }

    /// Ends the first step of a masked evaluation. Returns the sites of the second, if enough have a metric in common.
    pub(super) fn choose_sites(
        &mut self,
        rules: &MachineSettings,
        roster: &WorkerRoster,
        deadline: Millis,
    ) -> Option<BTreeSet<String>> {
        if self.current.plan.is_some() {
            return self.current.use_counts(deadline);
        }
        let Self { is_masked: true, noised, current: current @ Collection { plan: None, .. } } = self else {
            return None;
        };
        let gone = current.offers.extract_if(.., |site, _| !roster.is_connected(site));
        current.missing.extend(gone.map(|(site, _)| (site, MissingScores::NoReport)));
        let pooled: Option<Vec<_>> = current.offers.values().map(|offer| offer.pooled.as_ref()).collect();
        let pooled = pooled.filter(|all| all.iter().all(|offer| offer.layout.is_valid()));
        let minimum = pooled.and_then(|all| all.iter().filter_map(|offer| offer.minimum).max());
        for offer in current.offers.values_mut().filter(|_| minimum.is_some()) {
            if let Some(pooled) = offer.pooled.take() {
                offer.layout = pooled.layout;
                offer.omitted.retain(|_, reason| *reason != Omission::Policy || pooled.minimum.is_none());
            }
        }
        let offers: BTreeMap<_, _> =
            current.offers.iter().map(|(site, offer)| (site.as_str(), &offer.layout)).collect();
        let (best, needed) = (rules.criteria.as_ref().map(|criteria| &criteria.best), rules.min_updates);
        let (sites, layout) = match noised {
            Some(_) => {
                (offers.len() >= needed).then(|| (offers.into_keys().collect(), SumLayout::default()))?
            }
            None => SumLayout::agree(&offers, best, needed)?,
        };
        let mut plan = SumPlan::default();
        plan.layout = layout;
        plan.pooling = minimum.map(|minimum| {
            let mut pooling = Pooling::default();
            pooling.minimum = minimum;
            pooling
        });
        for &site in &sites {
            plan.nonces.insert(site.to_owned(), current.offers[site].nonce);
            current.missing.insert(site.to_owned(), MissingScores::NoReport);
        }
        current.plan = Some((plan, deadline));
        Some(sites.into_iter().map(str::to_owned).collect())
    }

    /// Ends the evaluation.
    pub(super) fn finish(&mut self, shows_single_site: bool) -> (FederatedEvaluation, EvaluationSummary) {
        let current = std::mem::take(&mut self.current);
        let (metrics, mut summary) = self.decode(&current, shows_single_site).unwrap_or_else(|reason| {
            let mut summary = EvaluationSummary::default();
            summary.notes.push(format!("the sites' metrics are missing, because {reason}"));
            (Metrics::default(), summary)
        });
        (summary.sites_asked, summary.masked, summary.noised) =
            (current.asked, self.is_masked, self.noised.is_some());
        if current.added.len() <= 100 {
            summary.sites = current.added.keys().cloned().collect();
        }
        current.explain_gaps(&metrics, &mut summary);
        let reported = current.asked - current.missing.len();
        // Failed and noised sums have their own explanations.
        let lacks_scores =
            self.noised.is_none() && metrics.iter().next().is_some() && metrics.scores().next().is_none();
        (
            FederatedEvaluation {
                without_details: if lacks_scores { reported } else { 0 },
                metrics,
                reported,
                missing: current.missing,
                ..FederatedEvaluation::default()
            },
            summary,
        )
    }

    fn decode(
        &self,
        current: &Collection,
        shows_single_site: bool,
    ) -> Result<(Metrics, EvaluationSummary), &'static str> {
        let Collection { plan, sum, added, .. } = current;
        match plan {
            None if self.is_masked => {
                return Err(
                    "too few sites answered with a metric in common, for example for lack of held-out examples; \
                     a masked sum needs as many sites as a round does (`cohort.min_updates`, normally at least 3)",
                );
            }
            Some((plan, _)) if added.len() < plan.nonces.len() => {
                return Err(
                    "a site of the masked sum did not send its part, and a second sum without it could reveal its metrics",
                );
            }
            None if !shows_single_site && added.values().eq([&false]) => {
                return Err(
                    "a total from one site is that site's own score, and its owner has not set `report_metrics = true`",
                );
            }
            _ => {}
        }
        let (&check, sum) = sum.split_last().ok_or("no site sent any")?;
        if check != 0 {
            return Err("their masks do not cancel; check that all sites have the same `secure.secret`");
        }
        let panel = SitePanel::new(&added.keys().map(|site| (site.as_str(), 0)).collect::<Vec<_>>());
        if let Some(noised) = &self.noised {
            return Ok(noised.decode(sum, panel));
        }
        let Some((plan, _)) = plan else { return Ok(Default::default()) };
        let layout = plan
            .summed_layout()
            .ok_or("all sites together have fewer held-out records than `policy.min_records`")?;
        let (predictions, totals) = layout.decode(sum);
        let mut summary = summarise_totals(&totals, predictions, panel);
        if plan.pooling.is_some() {
            let is_partial = layout.names().count() < plan.layout.names().count();
            summary.notes.extend(is_partial.then(|| {
                "some metrics are left out, because a class or group has fewer held-out records than \
                 `policy.min_records` at all sites together"
                    .to_owned()
            }));
            return Ok((totals, summary));
        }
        let curves = summary.curves.iter().flat_map(|curves| &curves.roc);
        let margin = curves.map(|curve| curve.tie_margin).fold(0.0, f64::max);
        if SumLayout::is_coarsened(&totals) {
            summary.notes.push("score histograms were coarsened to fit one message, so AUROC and average precision may be off by more than 0.002".to_owned());
        } else if margin > TIE_MARGIN && totals.scores().any(|(_, counts)| !counts.histograms.is_empty()) {
            summary.notes.push(format!(
                "many scores share a bin of the masked histograms and count as ties, which can change AUROC by more than {TIE_MARGIN}"
            ));
        }
        Ok((totals, summary))
    }
}

impl Collection {
    /// Puts a complete sum of counts into the plan. Returns its sites, if the totals allow any metric.
    fn use_counts(&mut self, deadline: Millis) -> Option<BTreeSet<String>> {
        let (plan, until) = self.plan.as_mut()?;
        let pooling = plan.pooling.as_mut().filter(|pooling| pooling.totals.is_none())?;
        let (0, totals) = self.sum.split_last().filter(|_| self.added.len() == plan.nonces.len())? else {
            return None;
        };
        pooling.totals = Some(totals.to_vec());
        plan.summed_layout()?;
        *until = deadline;
        self.sum.clear();
        self.added.clear();
        self.missing.extend(plan.nonces.keys().map(|site| (site.clone(), MissingScores::NoReport)));
        Some(plan.nonces.keys().cloned().collect())
    }

    /// Notes the metrics and the number of sites that were offered but are not in the sum.
    fn explain_gaps(&self, totals: &Metrics, summary: &mut EvaluationSummary) {
        // `omit` limits the names, and makes them printable.
        let mut all = totals.clone();
        self.offers
            .values()
            .flat_map(|offer| &offer.omitted)
            .for_each(|(name, reason)| all.omit(name, *reason));
        for reason in all.omitted().map(|(_, reason)| reason).collect::<BTreeSet<_>>() {
            let names = all.omitted().filter(|(_, other)| *other == reason).map(|(name, _)| name.to_owned());
            match reason {
                Omission::Policy => summary.notes.push(format!("some metrics are {reason}")),
                _ => summary.note(&names.collect::<Vec<_>>(), &reason.to_string()),
            }
        }
        let Some((plan, _)) = &self.plan else { return };
        let offered: BTreeSet<_> =
            self.offers.values().flat_map(|offer| offer.layout.names()).cloned().collect();
        summary.note(
            &Vec::from_iter(&offered - &plan.layout.names().cloned().collect()),
            "left out, because a masked sum holds only the metrics that all of its sites report in the same form and that fit one message",
        );
        // The sites are not named, because that could show which of them has a rare class.
        if plan.nonces.len() < self.offers.len() {
            summary.notes.push(format!(
                "the masked sum covers only the {} of {} answering sites that report its main metric",
                plan.nonces.len(),
                self.offers.len()
            ));
        }
    }
}
