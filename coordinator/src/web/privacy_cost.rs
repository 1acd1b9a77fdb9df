//! Summarises a private run's guarantee and its cost so far. The ε matches `starling privacy ledger show` at
//! the run's δ, unless the run file names another accountant. A standing budget replaces these figures with its own.

use crate::private::PrivateAggregator;
use page::view::PrivacyView;
use privacy::{PrivacyJournal, accountants::report, budget::BudgetStatus};

/// Builds the summary from a run's privacy mechanism and its dataset's ledger.
pub(super) fn summarise(
    aggregator: &PrivateAggregator,
    dataset: &str,
    journal: Option<&PrivacyJournal>,
    standing: Option<BudgetStatus>,
) -> PrivacyView {
    let spec = aggregator.spec();
    let plan = aggregator.plan();
    let empty;
    let journal = if let Some(journal) = journal {
        journal
    } else {
        empty = PrivacyJournal::open(dataset, spec.unit(), spec.adjacency());
        &empty
    };
    let ledger = journal.ledger();
    let spent = match plan.gate {
        Some(gate) => gate.epsilon(ledger),
        None => report::epsilon(ledger, spec.delta(), 1),
    };
    let word = serde_json::to_value(spec.mechanism()).unwrap_or_default();
    let view = PrivacyView {
        dataset: dataset.to_owned(),
        unit: ledger.unit(),
        adjacency: ledger.adjacency(),
        mechanism: word.as_str().unwrap_or_default().to_owned(),
        sampling: serde_json::to_value(spec.sampling()).unwrap_or_default(),
        noise_multiplier: plan.noise_multiplier.get(),
        delta: spec.delta(),
        epsilon: Some(spent.epsilon).filter(|epsilon| epsilon.is_finite()),
        accountant: spent.accountant.name().to_owned(),
        budget: plan.gate.map(|gate| gate.budget.epsilon()),
        releases: ledger.events().iter().fold(0, |sum, event| sum.saturating_add(event.count.get())),
        resets: journal.resets(),
    };
    let Some(BudgetStatus { epsilon, delta, rule, charged, .. }) = standing else { return view };
    PrivacyView { delta, epsilon: charged, accountant: rule, budget: Some(epsilon), ..view }
}
