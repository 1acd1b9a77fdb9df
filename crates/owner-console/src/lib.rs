//! What a site's owner sees of its runs: the web console, and the reviews, results and comparisons that the owner's
//! commands share with it.

#![allow(missing_docs, reason = "only Starling uses this crate, and a comment would repeat some names")]
#![allow(missing_debug_implementations, reason = "several types hold a whole console or result")]

pub mod compare;
pub mod comparison_view;
mod delivered;
pub mod history;
pub mod local_runs;
pub mod pages;
pub mod report;
pub mod report_file;
pub mod review;

use causes::CommandError;
use site::Config;

/// The configuration file of the site.
pub trait LocalSite: Send + Sync {
    /// Returns the site's name, unless only a flag of the worker gives it.
    fn site_name(&self) -> Option<String>;

    /// Reads the configuration as it is now.
    fn load(&self) -> Result<Config, CommandError>;

    /// Returns the configuration with the folder of the ledgers as its state directory.
    fn at_ledgers(&self, config: &Config) -> Result<Config, CommandError>;
}
