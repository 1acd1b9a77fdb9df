//! Judges the sites' data and code by their facts, and by the notes of readers and of the schema negotiation.

use crate::{
    DeviceUse, Participation, Reader, Reason, ResultSummary, SiteFacts, compare_setups,
    rows::{check_rows, set_rows},
    text::plural,
};
use causes::{Code, Note, RowTally};
use spec::{RunSpec, external::computes_sums, pretrained::is_pretrained, schema::SchemaContent};
use std::collections::BTreeMap;

/// Returns the code of the warning that a note causes in a summary, if it causes one.
pub fn warning_code(note: &Note) -> Option<Code> {
    match note.code() {
        // The summary counts these rows itself, and a site with one class is an extreme of ordinary skew.
        Some(Code::MissingValue | Code::OneClass) => None,
        _ if remark_code(note).is_some() => None,
        Some(code @ (Code::SetupMismatch | Code::NotRead)) => Some(code),
        _ if !note.is_warning() => None,
        Some(Code::FarFromSchema) => Some(Code::SiteDifference),
        Some(
            code @ (Code::SiteDifference
            | Code::OutcomeLeak
            | Code::DuplicateSite
            | Code::AnalysisSuspect
            | Code::PeersDisagree
            | Code::SitesMissing
            | Code::EndedEarly
            | Code::ScoresIncomplete
            | Code::Diverged
            | Code::WeightsIgnored
            | Code::MeanForSum
            | Code::SharedPartition
            | Code::DisclosureRule
            | Code::Unexplained),
        ) => Some(code),
        _ => Some(Code::DataSuspect),
    }
}

/// Returns the code of a finding about a custom model that a summary shows as a note.
fn remark_code(note: &Note) -> Option<Code> {
    note.code().filter(|code| matches!(code, Code::SameFit | Code::KeyNotReceived))
}

/// Returns whether a summary shows a site's note.
pub fn is_shown(note: &Note) -> bool {
    warning_code(note).or_else(|| remark_code(note)).is_some()
}

/// Adds the warnings among `notes`, in the form that the reader may see.
pub(crate) fn add_notes(summary: &mut ResultSummary, reader: Reader<'_>, notes: &[Note]) {
    let readable = |note: &Note| match reader {
        Reader::Operator => note.clone(),
        Reader::Peer(site) => note.for_site(Some(site)),
        Reader::Observer => note.for_site(None),
    };
    // One site's sentence stands for all.
    let remarks: BTreeMap<Code, &Note> =
        notes.iter().rev().filter_map(|note| Some((remark_code(note)?, note))).collect();
    for (code, note) in remarks {
        summary.notes.retain(|known| !known.cause.is(code));
        summary.note(code, note.text());
    }
    // A mean that is far from the schema's only repeats what the comparison of the sites says about that column.
    let is_mean =
        |note: &Note| note.is(Code::FarFromSchema) || note.argument("check") == [Code::FarFromSchema.name()];
    let is_repeated = |note: &Note| {
        let differs = |other: &Note| {
            warning_code(other) == Some(Code::SiteDifference) && other.columns() == note.columns()
        };
        is_mean(note) && notes.iter().any(|other| !is_mean(other) && differs(other))
    };
    let notes: Vec<(Code, Note)> = notes
        .iter()
        .filter(|note| !is_repeated(note))
        .filter_map(|note| Some((warning_code(note)?, readable(note))))
        .collect();
    summary.warn_about_all(notes.iter().map(|(code, note)| (*code, note.text())));
}

/// The sites that contributed to a real run, with what they have reported.
pub(crate) struct Contributors<'a> {
    spec: &'a RunSpec,
    sites: Vec<(&'a str, &'a SiteFacts)>,
    /// The examples of each one's latest update, or 0 if the route does not count them.
    examples: Vec<u64>,
}

impl<'a> Contributors<'a> {
    /// `silent` stands for the facts of a site that has sent none.
    pub(crate) fn new(
        spec: &'a RunSpec,
        participation: &'a Participation,
        reported: &'a BTreeMap<String, SiteFacts>,
        silent: &'a SiteFacts,
    ) -> Self {
        let (sites, examples) = participation
            .contributors()
            .map(|(site, examples)| ((site, reported.get(site).unwrap_or(silent)), examples))
            .unzip();
        Self { spec, sites, examples }
    }

    /// Returns the warnings that follow from the facts, apart from those that a `known` note has given.
    pub(crate) fn notes(&self, reader: Reader<'_>, known: &[Note]) -> Vec<Note> {
        let mut notes: Vec<Note> =
            compare_setups(&self.sites).iter().map(crate::SetupDifference::to_note).collect();
        let keys: Vec<&String> = self.sites.iter().flat_map(|(_, facts)| &facts.unreceived_keys).collect();
        notes.extend(spec::custom_loop::unreceived_keys_note(&keys));
        let reported = self.sites.iter().filter_map(|(_, facts)| facts.notes.known()).flatten();
        let shares_partition = reported.filter(|note| note.code == Code::SharedPartition.name()).count() > 1;
        for (site, facts) in &self.sites {
            let losses = facts.records.and_then(|records| records.describe(site));
            notes.extend(losses.map(|text| Note::warning(Code::SetupMismatch, text).about_sites([site])));
            // The owner reads the site's own notes in full.
            let reported = facts.notes.known().filter(|_| reader != Reader::Peer(site));
            for note in reported.into_iter().flatten().map(crate::SiteNote::to_note) {
                let covers = |known: &Note| {
                    known.code() == note.code()
                        && note.columns().iter().all(|name| known.columns().contains(name))
                };
                if !known.iter().any(covers) && (shares_partition || !note.is(Code::SharedPartition)) {
                    let place = if reader == Reader::Operator { site } else { "another site" };
                    notes
                        .push(note.map_text(|text| format!("at {place}: {text}; its owner has the details")));
                }
            }
        }
        notes
    }

    /// Returns the devices that the sites have reported.
    pub(crate) fn devices(&self, reader: Reader<'_>) -> Vec<DeviceUse> {
        let known = self.sites.iter().filter_map(|(site, facts)| Some((*site, facts.device.as_deref()?)));
        DeviceUse::group(known, reader)
    }

    /// Adds up the sites' rows. `evaluated` is the number of held-out rows that were scored.
    pub(crate) fn add_rows(&self, summary: &mut ResultSummary, reader: Reader<'_>, evaluated: Option<u64>) {
        if self.spec.pipeline().hides_site_metrics() {
            return;
        }
        let mut rows = RowTally { read: Some(0), ..RowTally::default() };
        let mut has_counts = false;
        for ((site, facts), examples) in self.sites.iter().zip(&self.examples) {
            let report = facts.rows.known().and_then(Option::as_ref);
            let used = report.filter(|_| *examples == 0).map_or(*examples, |report| report.used);
            has_counts |= used > 1;
            rows.used = rows.used.saturating_add(used);
            rows.read = rows
                .read
                .zip(report.and_then(|report| report.read))
                .map(|(all, own)| all.saturating_add(own));
            let Some(report) = report else { continue };
            if reader == Reader::Operator {
                check_rows(summary, site, &RowTally { used, ..report.clone() });
            }
            rows.held_out = rows.held_out.saturating_add(report.held_out);
            report.left_out.iter().cloned().for_each(|part| rows.add_left_out(part));
        }
        if !has_counts {
            return;
        }
        if rows.read.is_none() {
            let schema = self.spec.data.schema.as_ref();
            let is_table = schema.is_some_and(|schema| matches!(schema.content(), SchemaContent::Table(_)));
            rows.held_out = evaluated.filter(|_| is_table).unwrap_or(0);
        }
        // Each site's balance is already checked, and names the site.
        rows.read = rows.read.filter(|read| *read == rows.explained());
        set_rows(summary, rows);
    }

    /// Records the checks for which some site has sent no facts.
    pub(crate) fn skip_unknown(&self, summary: &mut ResultSummary, is_schema_negotiated: bool) {
        let pipeline = self.spec.pipeline();
        if self.spec.external().is_some() {
            if self.spec.secret_rate().is_some() {
                summary.skip(Code::SetupMismatch, "the cohort is secret");
            } else if self.sites.len() > 1 {
                self.skip(summary, &[Code::SetupMismatch], |facts| {
                    let others = [&facts.frozen, &facts.classes, &facts.buffers];
                    facts.code.reason().or_else(|| others.iter().find_map(|fact| fact.reason()))
                });
            }
            if !is_pretrained(self.spec) && !computes_sums(self.spec) {
                self.skip(summary, &[Code::WeightsIgnored, Code::MeanForSum], |facts| {
                    facts.notes.reason().filter(|reason| *reason != Reason::NotReported)
                });
            }
            return;
        }
        let rows: &[Code] = if reads_table(self.spec) { &[Code::RowsDropped] } else { &[] };
        // Without a comparison of the sites, only their own warnings can show a difference.
        let notes: &[Code] = if pipeline.is_analysis() || is_schema_negotiated && reads_table(self.spec) {
            &[Code::DataSuspect, Code::NotRead]
        } else {
            &[Code::DataSuspect, Code::SiteDifference, Code::NotRead]
        };
        if pipeline.hides_site_metrics() {
            let reason = if pipeline.is_private() { Reason::Private } else { Reason::Masked };
            let text = if pipeline.is_analysis() && !pipeline.is_private() {
                "`[secure]` keeps these warnings at each site, whose owner finds them in the worker's log"
            } else {
                reason.text()
            };
            rows.iter().chain(notes).for_each(|check| summary.skip(*check, text));
        } else {
            self.skip(summary, rows, |facts| facts.rows.reason());
            self.skip(summary, notes, |facts| facts.notes.reason());
        }
    }

    fn skip(
        &self,
        summary: &mut ResultSummary,
        checks: &[Code],
        reason: impl Fn(&SiteFacts) -> Option<Reason>,
    ) {
        let mut counts = BTreeMap::<Reason, u64>::new();
        for reason in self.sites.iter().filter_map(|(_, facts)| reason(facts)) {
            *counts.entry(reason).or_default() += 1;
        }
        for (reason, count) in counts {
            let text = format!("{} ({count} of {})", reason.text(), plural(self.sites.len() as u64, "site"));
            for check in checks {
                summary.skip(*check, &text);
            }
        }
    }
}

/// Records the parts of the comparison of sites that could not run. `sites` is `None` in a simulation.
pub(crate) fn skip_comparison(
    summary: &mut ResultSummary,
    spec: &RunSpec,
    sites: Option<&Contributors<'_>>,
    is_schema_negotiated: bool,
) {
    let study = spec::study(spec);
    let is_predicted = match &study {
        Some(study) => study.compared_outcome().map(|(_, is_predicted)| is_predicted),
        None if reads_table(spec) && spec.data.schema.is_some() => Some(true),
        None => return,
    };
    let has_others = summary.sites.contributed > 1;
    let checks = [
        (Code::SiteDifference, has_others),
        (Code::OutcomeLeak, is_predicted == Some(true)),
        (Code::DuplicateSite, has_others && is_predicted.is_some()),
    ];
    let checks: Vec<Code> =
        checks.into_iter().filter_map(|(check, applies)| applies.then_some(check)).collect();
    if study.is_none() && !is_schema_negotiated || study.is_some() && spec.pipeline().is_private() {
        let reason = if spec.pipeline().is_private() { Reason::Private } else { Reason::GivenSchema };
        for check in checks {
            summary.skip(check, reason.text());
        }
    } else if let Some(sites) = sites.filter(|_| is_predicted.is_some()) {
        sites.skip(summary, &checks, |facts| facts.profile.reason());
    }
}

/// Returns whether a run trains a built-in model on data that may be a table.
pub fn reads_table(spec: &RunSpec) -> bool {
    let schema = spec.data.schema.as_ref();
    spec.external().is_none()
        && !spec.pipeline().is_analysis()
        && schema.is_none_or(|schema| matches!(schema.content(), SchemaContent::Table(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_about_the_course_of_a_run_keep_their_code() {
        for code in [Code::EndedEarly, Code::ScoresIncomplete] {
            assert_eq!(warning_code(&Note::warning(code, "text")), Some(code));
        }
    }
}
