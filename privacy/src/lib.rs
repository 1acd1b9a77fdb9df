//! Differential privacy: clipping, exact noise sampling and privacy accounting.
//!
//! The crate is pure: it uses no clocks, files or threads. All randomness comes from a key that the caller
//! obtains from the operating system. The crate does not make a run private by itself. The caller must check
//! each release against a [`BudgetGate`] and record it in a [`PrivacyLedger`] before it happens.
//!
//! Suggested reading order:
//!
//! * [`parameters`]: validated numeric parameters.
//! * [`ledger`]: the record of releases.
//! * [`accountants`]: the privacy cost of a ledger.
//! * [`budget`]: the budget that all runs on a data set share.
//! * [`spec`]: the `[privacy]` section of a run file.
//! * [`grid`] and [`sampler`]: exact sums and exact noise.
//! * [`correlated`]: correlated noise for DP-FTRL.
//! * [`shares`]: noise that clients add jointly.
//! * [`audit`]: empirical tests of the guarantee.

pub mod accountants;
pub mod adaptive;
pub mod audit;
pub mod budget;
pub mod clip;
pub mod correlated;
pub mod distributed;
mod fixed_size;
pub mod gate;
pub mod grid;
pub mod journal;
pub mod ledger;
pub mod long_run;
mod loss;
pub mod metrics;
mod moments;
mod numeric;
pub mod pairwise;
pub mod parameters;
pub mod per_example;
pub mod rotation;
pub mod sampler;
pub mod shares;
pub mod site_scales;
pub mod spec;
pub mod strategy;
pub mod survey;
pub mod trade_off;
pub mod value_survey;

pub use accountants::{
    gaussian::Mu,
    report::{Accountant, AccountingError, EpsilonReport},
};
pub use clip::{NotFinite, clip};
pub use gate::{BudgetGate, CompositionRule, GateError};
pub use grid::{OffGridError, QuantisationGrid};
pub use journal::{JournalEntry, JournalError, PrivacyJournal};
pub use ledger::{
    Adjacency, Categories, LedgerError, Mechanism, PrivacyEvent, PrivacyLedger, PrivacyUnit, Sampling,
};
pub use parameters::{ClipNorm, NoiseMultiplier, ParameterError, Positive, PrivacyBudget, Probability};
pub use spec::{NoisePlan, PlanError, PrivacySpec, PrivacySpecError, RunDimensions};
