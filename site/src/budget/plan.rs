//! What a worker stores next to one ledger, and the decision whether a run fits that ledger.

use crate::ledger::{PrivacyCharge, since_reset};
use privacy::{
    BudgetGate, JournalEntry, PrivacyBudget, PrivacyEvent, PrivacyJournal,
    accountants::report,
    budget::{BudgetAccount, BudgetState, round_up},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const OWNER: &str = "set by the site's owner";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct LedgerPlan {
    /// The ledger's reset count when this plan was written. A later reset invalidates the plan.
    pub(super) resets: u64,
    /// The budget under which the reservations were made.
    pub(super) budget: Option<PrivacyBudget>,
    #[serde(flatten)]
    pub(super) state: BudgetState,
    pub(super) reservations: BTreeMap<String, Reservation>,
    /// The runs that were charged per person. All other releases were charged per row.
    pub(super) per_person: Option<PersonCharges>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct PersonCharges {
    column: String,
    runs: BTreeSet<String>,
}

/// Privacy budget reserved for the remaining rounds of a run that the worker has admitted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Reservation {
    pub(super) event: PrivacyEvent,
    pub(super) rounds: u64,
    /// Limits set by the run file. Later runs must not cause them to be exceeded.
    pub(super) gates: Vec<BudgetGate>,
    /// Unix time of the last renewal.
    pub(super) renewed: u64,
}

impl Reservation {
    /// Returns the number of the run's uncharged rounds.
    pub(super) fn rounds_left(&self, journal: &PrivacyJournal, run: &str) -> u64 {
        self.rounds.saturating_sub(journal.rounds(run))
    }
}

impl LedgerPlan {
    /// Returns the account of the releases so far.
    pub(super) fn account(&self, journal: &PrivacyJournal) -> BudgetAccount {
        BudgetAccount::new(self.budget, journal.ledger(), self.state.clone())
    }

    /// Returns the person column, if the ledger has releases and all of them were charged per person.
    pub(super) fn person_column(&self, journal: &PrivacyJournal) -> Option<&str> {
        let PersonCharges { column, runs } = self.per_person.as_ref()?;
        let is_per_row =
            |entry: &JournalEntry| matches!(entry, JournalEntry::Released { run, .. } if !runs.contains(run));
        (!journal.ledger().events().is_empty() && !since_reset(journal).iter().any(is_per_row))
            .then_some(column)
    }

    /// Checks that a release for the person column `wanted` can be added to the ledger's total. Charges per person do not
    /// bound a row's loss either, because removing one row can reverse a person's clipped contribution.
    pub(super) fn check_person(&self, journal: &PrivacyJournal, wanted: Option<&str>) -> Result<(), String> {
        if journal.ledger().events().is_empty() {
            return Ok(());
        }
        // The message leaves the site, so it does not name the column.
        let (problem, undo) = match (self.person_column(journal), wanted) {
            (held, wanted) if held == wanted => return Ok(()),
            (None, _) => {
                ("per row, which do not bound a person's loss", "removes `person` to continue per row")
            }
            (Some(_), _) => {
                ("per person, but `person` has since been changed or removed", "restores `person`")
            }
        };
        let name = journal.dataset();
        Err(format!(
            "this worker's ledger of `{name}` holds charges {problem}; the owner either {undo}, or starts a new total \
             that leaves the earlier releases out with `starling privacy ledger reset {name} --state-dir DIR --reason TEXT`"
        ))
    }

    /// Records whom the next release of `run` protects, after [`Self::check_person`] has passed.
    pub(super) fn record_person(&mut self, run: &str, column: Option<&str>) {
        let mut runs = self.per_person.take().map_or_default(|charges| charges.runs);
        runs.insert(run.to_owned());
        self.per_person = column.map(|column| PersonCharges { column: column.to_owned(), runs });
    }

    /// Checks that the remaining rounds of `run` fit on top of past spending and other runs' reservations.
    pub(super) fn check(
        &self,
        journal: &PrivacyJournal,
        run: &str,
        wanted: &Reservation,
    ) -> Result<(), String> {
        let mut account = self.account(journal);
        let mut others = self.add_others(&mut account, journal, run, true)?;
        others.extend(self.add_others(&mut account, journal, run, false)?);
        let rounds = wanted.rounds_left(journal, run).max(1);
        if let Some(reason) = account.refusal(&wanted.event, rounds, OWNER) {
            return Err(self.explain(journal, self.budget, &others, &reason));
        }
        let whole = wanted.event.repeated(rounds).expect("there is at least one round");
        let of_others =
            others.iter().flat_map(|run| self.reservations[*run].gates.iter().map(|gate| (gate, Some(*run))));
        let mut gates = wanted.gates.iter().map(|gate| (gate, None)).chain(of_others);
        let Some((gate, other)) = gates.find(|(gate, _)| gate.would_exceed(account.ledger(), &whole)) else {
            return Ok(());
        };
        account.add(whole).map_err(|error| error.to_string())?;
        let advice = other.map_or_else(
            || "(the run's `privacy.epsilon`, which limits the whole ledger); set `privacy.run_epsilon` instead".to_owned(),
            |other| format!("(`privacy.epsilon` of the run {other}); wait until that run ends"),
        );
        let reason = format!(
            "this run would bring the total to ε = {}, above the budget of {} {advice}",
            round_up(gate.epsilon(account.ledger()).epsilon),
            gate.budget.epsilon()
        );
        Err(self.explain(journal, Some(gate.budget), &others, &reason))
    }

    /// Returns the state to store before `round` is released. It covers the rest of the round's run.
    pub(super) fn state_for(
        &self,
        journal: &PrivacyJournal,
        round: &PrivacyCharge,
    ) -> Result<BudgetState, String> {
        let mut account = self.account(journal);
        let others = self.add_others(&mut account, journal, &round.run, true)?;
        let rounds =
            self.reservations.get(&round.run).map_or(0, |held| held.rounds_left(journal, &round.run)).max(1);
        let state = account.start(&round.event, rounds, OWNER);
        state.map_err(|reason| self.explain(journal, self.budget, &others, &reason.to_string()))
    }

    /// Adds the uncharged rounds of the other runs that have or have not started, and returns their names.
    fn add_others(
        &self,
        account: &mut BudgetAccount,
        journal: &PrivacyJournal,
        own: &str,
        have_started: bool,
    ) -> Result<Vec<&str>, String> {
        let mut names = Vec::new();
        for (run, held) in
            self.reservations.iter().filter(|(run, _)| *run != own && journal.has_run(run) == have_started)
        {
            if let Some(rest) = held.event.repeated(held.rounds_left(journal, run)) {
                account.add(rest).map_err(|error| error.to_string())?;
                names.push(run.as_str());
            }
        }
        Ok(names)
    }

    /// Prefixes a refusal with the ledger's total at the δ of the limit that was exceeded.
    fn explain(
        &self,
        journal: &PrivacyJournal,
        limit: Option<PrivacyBudget>,
        others: &[&str],
        reason: &str,
    ) -> String {
        let Some(delta) = limit.map(PrivacyBudget::delta) else { return reason.to_owned() };
        let charged = self.account(journal).charged().filter(|_| limit == self.budget);
        let spent = round_up(charged.unwrap_or_else(|| report::epsilon(journal.ledger(), delta, 1).epsilon));
        let reserved = if others.is_empty() {
            String::new()
        } else {
            format!(", and more is reserved for {}", others.join(", "))
        };
        format!(
            "this worker's ledger of `{}` holds ε = {spent} at δ = {delta:e}{reserved}; {reason}",
            journal.dataset()
        )
    }
}
