//! The section of the run file that an analysis comes from, so that its advice names the right keys.

use crate::{Context, RecordPrivacy, surveyed::Schedule};
use std::{fmt, ops::Deref};

/// Is displayed as `analysis`, or as `analyses.NAME` if it has a name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Section(String);

impl Section {
    pub(crate) fn new(name: &str) -> Self {
        Self(name.to_owned())
    }
}

impl fmt::Display for Section {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            formatter.write_str("analysis")
        } else {
            write!(formatter, "analyses.{}", self.0)
        }
    }
}

/// The [`Context`] of one analysis, with its section.
#[derive(Debug)]
pub(crate) struct SectionContext {
    context: Context,
    pub(crate) section: Section,
    schedule: Option<Schedule>,
    /// Whether a meta-analysis starts with summed fits, as some stored analyses do.
    pub(crate) sums_site_fits: bool,
    /// Whether the site has answered a one-stage fit of the model of a meta-analysis.
    pub(crate) is_after_one_stage: bool,
}

impl SectionContext {
    /// `name` is that in `[analyses.NAME]`, and is empty for `[analysis]`.
    pub(crate) fn new(name: &str, context: &Context) -> Self {
        Self {
            context: context.clone(),
            section: Section::new(name),
            schedule: None,
            sums_site_fits: false,
            is_after_one_stage: false,
        }
    }

    pub(crate) fn with_schedule(self, schedule: Option<Schedule>) -> Self {
        Self { schedule, ..self }
    }

    /// Returns the rounds and the noise of a private analysis that starts with a survey.
    pub(crate) fn survey(&self) -> Option<(Schedule, RecordPrivacy)> {
        self.schedule.zip(self.context.privacy)
    }

    /// Returns the same section with another context.
    pub(crate) fn with(&self, context: Context) -> Self {
        Self { context, section: self.section.clone(), ..*self }
    }
}

impl Deref for SectionContext {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}
