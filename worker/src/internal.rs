//! Items for Starling's own crates. They are outside the compatibility promise, and can change in any release.

pub use crate::coordinator_clock::coordinator_time;
pub use crate::driver::jobs::dry_run::{disclosure_warnings, reasons_to_decline};
pub use crate::site::{
    budget::owner_release::{admit as admit_release, budget_names, budget_of_files},
    ledger_loss::{describe as describe_lost_ledgers, link as link_ledgers},
};
