//! The flags with which `run list`, `worker list` and `identity list` select one page.

use super::output;
use proto::v1::Page;

/// Selects a part of a listing. By default, everything is listed.
#[derive(Debug, clap::Args)]
pub(crate) struct PageArgs {
    /// Lists at most N items, and prints the --after of the next page to standard error
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Starts after this item of the previous page, such as a run id or a worker name
    #[arg(long, value_name = "KEY")]
    after: Option<String>,
    /// Lists in descending order
    #[arg(long)]
    reverse: bool,
}

impl From<PageArgs> for Page {
    fn from(PageArgs { limit, after, reverse }: PageArgs) -> Self {
        Self { limit: limit.unwrap_or(0), after: after.unwrap_or_default(), reverse }
    }
}

/// Explains how to get the next page, if there is one.
pub(crate) fn note_next_page(next: &str) {
    if !next.is_empty() {
        output::note(format!("this is one page; for the next, use --after {next}"));
    }
}
