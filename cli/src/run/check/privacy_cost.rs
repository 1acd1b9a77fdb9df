//! Predicts a run's privacy cost, by charging it to a copy of the ledger with the coordinator's accounting.

use super::Caveats;
use crate::terminal::output;
use ::coordinator::private::PrivateAggregator;
use ::privacy::{PrivacyEvent, PrivacyJournal, PrivacySpec, PrivacyUnit, spec::MechanismKind};
use causes::{CommandError, FailureCode};
use serde::Serialize;
use spec::plan::RunPlan;
use std::{fmt::Display, path::Path};

/// The guarantee after the last round.
#[derive(Debug, Serialize)]
pub(super) struct PrivacyCost {
    /// The total of the data set's ledger, which is what a run reports.
    pub(super) epsilon: f64,
    /// The cost of this run alone.
    pub(super) run_epsilon: f64,
    pub(super) epsilon_before: f64,
    pub(super) delta: f64,
    pub(super) unit: PrivacyUnit,
    mechanism: MechanismKind,
    pub(super) noise_multiplier: f64,
}

impl PrivacyCost {
    /// Returns `None` if the run is not private, or if its cost depends on an unknown number of `parameters`.
    ///
    /// # Errors
    /// Fails, like a submission, if no noise meets the guarantee or the budget does not last for all rounds.
    pub(super) fn predict(
        plan: &RunPlan,
        parameters: Option<usize>,
        ledger: Option<&Path>,
        caveats: &mut Caveats,
    ) -> Result<Option<Self>, CommandError> {
        use MechanismKind::{CentralGaussian, DpFtrl, DpSgd, LocalGaussian};
        let (spec, length) = (plan.spec(), parameters.unwrap_or(1));
        let Some(aggregator) = PrivateAggregator::from_plan(plan, length)? else {
            return ledger.map_or(Ok(None), |_| {
                Err(CommandError::usage("the run has no [privacy] section; leave out --ledger"))
            });
        };
        let privacy = aggregator.spec();
        let mut journal = if let Some(file) = ledger {
            read_ledger(file, privacy)?
        } else {
            caveats
                .assumptions
                .push("No earlier run is charged to the data set. Otherwise, give --ledger FILE.".into());
            PrivacyJournal::open(&spec.data.name, privacy.unit(), privacy.adjacency())
        };
        if journal.dataset() != spec.data.name {
            return Err(CommandError::usage(format!(
                "--ledger is for the data set {:?}, but the run uses {:?}; export that one's ledger, or leave the flag out",
                journal.dataset(),
                spec.data.name
            )));
        }
        // The cost of the discrete mechanisms depends on the number of coordinates that are rounded.
        if parameters.is_none()
            && !matches!(privacy.mechanism(), CentralGaussian | DpFtrl | DpSgd | LocalGaussian)
        {
            return Ok(None);
        }
        aggregator.admit(&journal, spec.rounds, &[]).map_err(refusal)?;
        let epsilon_before = aggregator.epsilon(&journal);
        let rounds = plan.privacy_dimensions(length).rounds;
        let all_rounds = aggregator
            .cost(1)
            .map(|each| PrivacyEvent { count: each.count.saturating_mul(rounds), ..each.clone() });
        for event in aggregator.cost(0).cloned().into_iter().chain(all_rounds) {
            journal.release(&spec.name, spec.rounds, event).map_err(refusal)?;
        }
        Ok(Some(Self {
            epsilon: aggregator.epsilon(&journal),
            run_epsilon: aggregator.plan().whole.epsilon,
            epsilon_before,
            delta: privacy.delta(),
            unit: privacy.unit(),
            mechanism: privacy.mechanism(),
            noise_multiplier: aggregator.plan().noise_multiplier.get(),
        }))
    }
}

fn read_ledger(file: &Path, privacy: &PrivacySpec) -> Result<PrivacyJournal, CommandError> {
    let mut journal = PrivacyJournal::parse(&output::read_text(file)?).map_err(|error| {
        CommandError::new(
            FailureCode::Data,
            format!("{}: {error}; expected a file from `starling privacy ledger export`", file.display()),
        )
    })?;
    journal.adopt_guarantee(privacy.unit(), privacy.adjacency()).map_err(refusal)?;
    Ok(journal)
}

fn refusal(reason: impl Display) -> CommandError {
    spec::SpecError::new("privacy", reason.to_string()).into()
}
