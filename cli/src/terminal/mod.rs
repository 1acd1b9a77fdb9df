//! Output, errors, exit codes and progress, which every command shares.

pub(crate) mod event;
mod event_filter;
pub(crate) mod exit;
pub(crate) mod listing;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod shell;
pub(crate) mod summary;
