//! Builds what a site reports about its rows, its data and its model's code. Workers and peers both send the result.
//!
//! The reason for a missing fact follows from the run file and the policy. A count that is too small is reported as zero,
//! because a gap would reveal it.

use super::{
    JobError,
    description::Contents,
    gateway::{Checked, JobPermit, PendingDisclosure},
    results::ResultRecorder,
};
use crate::{Config, admission::JobKind, config::policy::AllowedChecks, disclosures::DisclosureKind};
use analyses::disclosure::Figure;
use causes::{Code, Note, RowTally};
use proto::digest::Digest;
use spec::{
    ExternalModel, FIXED_BUFFER_PREFIX, RunSpec,
    code::{CLASS_NUMBERS, class_hash},
    pretrained::{is_pretrained, protocol::RecordCounts},
    schema::{SchemaContent, is_same_name},
};
use summary::{Fact, Reason, RecordLosses, SiteFacts, SiteNote};
use training::{Train, device::CPU};

/// How an approval describes the warnings that a site sends.
pub(crate) const NOTES_SENT: &str =
    "The kind and the column of each warning about the data, without values (`policy.checks`).";

/// How an approval describes the findings about a custom model that a site sends.
pub(crate) const FINDINGS_SENT: &str =
    "The kind of each mistake that is found in the model's code, without values (`policy.checks`).";

/// How an approval describes the device that a site reports.
pub(crate) const DEVICE_SENT: &str =
    "The kind of device that the model uses, such as `cpu` or `cuda` (`policy.checks`).";

/// How an approval describes the full profile.
pub(crate) const PROFILE_SENT: &str = "Rounded counts and scales of each column, and its rounded correlation with the outcome, to compare the sites (`policy.send_profiles`).";

/// Returns whether a site's policy allows the full profile for the comparison of sites.
pub fn sends_profiles(config: &Config) -> bool {
    config.policy.send_profiles
}

/// The facts that a site may send for a run, before the minimum numbers of records are applied.
pub(crate) struct AllowedFacts {
    /// Why no count or warning leaves the site.
    secrecy: Option<Reason>,
    /// Why no warning about the data leaves it.
    hidden_notes: Option<Reason>,
    /// Why the hashes of what may have been computed from the data stay at the site.
    hidden_hashes: Option<Reason>,
}

impl AllowedFacts {
    pub(crate) fn new(config: &Config, spec: &RunSpec) -> Self {
        let pipeline = spec.pipeline();
        let hides_failures = config.hides_failures().then_some(Reason::HidesFailures);
        // A masking secret protects the records in masked runs. It says nothing about mistakes in a model's code.
        let hides_findings =
            (!config.budgets.is_empty() || !config.describes_data).then_some(Reason::HidesFailures);
        let private = pipeline.is_private().then_some(Reason::Private);
        let protected = private.or(pipeline.is_masked().then_some(Reason::Masked));
        let secrecy = protected.or(hides_failures);
        let checks_rows = matches!(config.policy.checks, AllowedChecks::Run | AllowedChecks::Causes);
        let hidden_notes = (if has_own_code(spec) { protected.or(hides_findings) } else { secrecy })
            .or((!checks_rows).then_some(Reason::PolicyChecks))
            .or((!spec::Cohort::for_run(spec).is_empty()).then_some(Reason::Expressions));
        Self { secrecy, hidden_notes, hidden_hashes: private.or(hides_failures) }
    }

    /// Returns whether the site reports the records that a pretrained model drops or truncates.
    pub(crate) fn has_records(&self, spec: &RunSpec) -> bool {
        let model = spec.external().and_then(ExternalModel::fine_tuning);
        // A run's own template could turn the counts into a query on the text.
        self.secrecy.is_none() && model.is_some_and(|model| model.chat_template.is_none())
    }

    /// Returns whether the site reports the rows that it leaves out of a table.
    pub(crate) fn has_rows(&self, spec: &RunSpec) -> bool {
        self.secrecy.is_none() && summary::reads_table(spec)
    }

    /// Returns whether the site reports the kinds of warning about its data.
    pub(crate) fn has_notes(&self, spec: &RunSpec) -> bool {
        self.hidden_notes.is_none() && spec.external().is_none()
    }

    /// Returns whether the site reports its kind of device. Code can choose it by the records, so the rule for notes applies.
    pub(crate) fn has_device(&self, spec: &RunSpec) -> bool {
        self.hidden_notes.is_none() && !spec.pipeline().is_analysis() && !spec::external::computes_sums(spec)
    }

    /// Returns whether the site reports the kinds of mistake in a custom model's code.
    pub(crate) fn has_findings(&self, spec: &RunSpec) -> bool {
        self.hidden_notes.is_none() && has_own_code(spec)
    }
}

/// Returns whether a run's model is code that Starling checks while it runs.
pub fn has_own_code(spec: &RunSpec) -> bool {
    spec.external().is_some() && !is_pretrained(spec) && !spec::external::computes_sums(spec)
}

/// What has loaded a job's data.
pub enum FactSource<'a> {
    Trainer(&'a mut dyn Train),
    /// The notes on the table of an analysis. Its report has the numbers of rows.
    Analysis(&'a [Note]),
}

/// Keeps the full facts for the owner, and releases what the policy allows, unless it equals what was `sent`.
pub fn release_facts(
    source: FactSource<'_>,
    results: &mut ResultRecorder,
    permit: &JobPermit,
    sent: Option<&SiteFacts>,
) -> Result<Option<Checked<SiteFacts>>, JobError> {
    let spec = permit.plan.spec();
    let allowed = AllowedFacts::new(permit.config(), spec);
    let mut facts = match source {
        FactSource::Analysis(notes) => {
            results.record_own_facts(&permit.run, None, notes);
            SiteFacts { notes: disclosable_notes(notes, spec, &allowed), ..SiteFacts::default() }
        }
        FactSource::Trainer(_) if !spec.model.has_inputs() => return Ok(None),
        FactSource::Trainer(trainer) => training_facts(trainer, results, permit, &allowed),
    };
    facts.profile =
        if sends_profiles(permit.config()) { Fact::Known(()) } else { Fact::Unknown(Reason::PolicyProfiles) };
    facts.has_people = permit.counts_people();
    if sent == Some(&facts) {
        return Ok(None);
    }
    let Some((text, figures)) = describe(&facts, spec) else {
        return Ok(Some(JobPermit::without_records(facts)));
    };
    let contents = if figures.is_empty() {
        Contents::without_figures("no counts or values were sent")
    } else {
        Contents::new(figures)
    };
    permit
        .release_blocking(facts, PendingDisclosure::text(DisclosureKind::StepCounts, &text), contents)
        .map(Some)
}

fn training_facts(
    trainer: &mut dyn Train,
    results: &mut ResultRecorder,
    permit: &JobPermit,
    allowed: &AllowedFacts,
) -> SiteFacts {
    let (spec, is_training) = (permit.plan.spec(), permit.kind() == JobKind::Training);
    let mut facts = SiteFacts::default();
    add_digests(&mut facts, trainer, spec, allowed);
    facts.device = allowed.has_device(spec).then(|| trainer.device(spec)).flatten().map(str::to_owned);
    let rows = is_training.then(|| trainer.row_tally(spec)).flatten();
    let notes = trainer.data_notes(spec);
    results.record_own_facts(&permit.run, rows.as_ref(), &notes);
    if spec.external().is_some() {
        (facts.rows, facts.notes) = (Fact::Known(None), Fact::Known(Vec::new()));
        if has_own_code(spec) {
            let (keys, findings): (Vec<Note>, Vec<Note>) =
                notes.into_iter().partition(|note| note.is(Code::KeyNotReceived));
            facts.notes = disclosable_notes(&findings, spec, allowed);
            // Which keys an installed adapter passes on does not depend on the records. What a loop reads might.
            let is_installed = spec::code::digest(spec).is_none();
            let is_allowed = |key: &&String| {
                allowed.has_findings(spec) || (is_installed && *key != spec::custom_loop::OPTIONS)
            };
            facts.unreceived_keys =
                keys.iter().flat_map(|note| note.argument("keys")).filter(is_allowed).cloned().collect();
        }
        let counts =
            (is_training && allowed.has_records(spec)).then(|| trainer.record_counts(spec)).flatten();
        facts.records = counts.and_then(|counts| disclosable_records(counts, permit));
    } else if is_training {
        (facts.rows, facts.notes) =
            (disclosable_rows(rows, permit, allowed), disclosable_notes(&notes, spec, allowed));
    } else if spec.pipeline().is_evaluation() {
        facts.rows = Fact::Unknown(Reason::EvaluationOnly);
        facts.notes = if notes.is_empty() {
            Fact::Unknown(Reason::EvaluationOnly)
        } else {
            disclosable_notes(&notes, spec, allowed)
        };
    }
    facts
}

fn add_digests(facts: &mut SiteFacts, trainer: &mut dyn Train, spec: &RunSpec, allowed: &AllowedFacts) {
    // The base of a pretrained model is compared before the run starts.
    let is_custom = spec.external().is_some() && !is_pretrained(spec);
    let hashes = if is_custom { trainer.frozen_hashes(spec) } else { Vec::new() };
    let code = spec::code::digest(spec).map(str::to_owned).or_else(|| trainer.code_digest(spec));
    facts.code = if is_custom && code.is_none() {
        Fact::Unknown(Reason::NoDigest)
    } else {
        Fact::Known(Vec::from_iter(code))
    };
    let digest = |is_selected: fn(Option<&str>) -> bool| {
        let mut selected: Vec<_> =
            hashes.iter().filter(|(name, _)| is_selected(name.strip_prefix(FIXED_BUFFER_PREFIX))).collect();
        selected.sort();
        (!selected.is_empty())
            .then(|| Digest::hash(serde_json::json!(selected).to_string().as_bytes()).to_string())
    };
    facts.frozen = Fact::Known(digest(|buffer| buffer.is_none()));
    // Which classes a site has may depend on one record, and so may a buffer.
    let from_data =
        |hash| allowed.hidden_hashes.filter(|_| is_custom).map_or(Fact::Known(hash), Fact::Unknown);
    facts.classes = from_data(class_hash(&hashes).map(str::to_owned));
    facts.buffers = from_data(digest(|buffer| buffer.is_some_and(|name| name != CLASS_NUMBERS)));
}

fn is_allowed(permit: &JobPermit, count: u64) -> bool {
    count == 0 || permit.allows(&Figure::total("records", count))
}

fn disclosable_rows(
    rows: Option<RowTally>,
    permit: &JobPermit,
    allowed: &AllowedFacts,
) -> Fact<Option<RowTally>> {
    let Some(mut rows) = rows.filter(|_| summary::reads_table(permit.plan.spec())) else {
        return Fact::Known(None);
    };
    let reason = allowed.secrecy.or_else(|| permit.counts_people().then_some(Reason::CountsPeople));
    if let Some(reason) = reason.or((!is_allowed(permit, rows.used)).then_some(Reason::MinRecords)) {
        return Fact::Unknown(reason);
    }
    let all = rows.explained();
    rows.left_out.retain(|part| is_allowed(permit, part.rows));
    if !is_allowed(permit, rows.held_out) {
        rows.held_out = 0;
    }
    if rows.left_out.is_empty() && rows.read.is_none_or(|read| read == all) {
        return Fact::Known(Some(RowTally { used: rows.used, ..RowTally::default() }));
    }
    // The total would reveal the withheld counts.
    rows.read = rows.read.map(|read| read.saturating_sub(all - rows.explained()));
    Fact::Known(Some(rows))
}

fn disclosable_records(counts: RecordCounts, permit: &JobPermit) -> Option<RecordLosses> {
    let RecordCounts { used, dropped, truncated } = counts;
    let dropped = if is_allowed(permit, dropped) { dropped } else { 0 };
    let is_common = is_allowed(permit, truncated) && is_allowed(permit, used.saturating_sub(truncated));
    let truncated = if is_common { truncated } else { 0 };
    (dropped > 0 || truncated > 0).then_some(RecordLosses { used, dropped, truncated })
}

/// Reduces the warnings to their codes, and to those of their columns that the run file names.
fn disclosable_notes(notes: &[Note], spec: &RunSpec, allowed: &AllowedFacts) -> Fact<Vec<SiteNote>> {
    if let Some(reason) = allowed.hidden_notes {
        return Fact::Unknown(reason);
    }
    let names: Vec<&String> = match spec.data.schema.as_ref().map(spec::schema::Schema::content) {
        Some(SchemaContent::Table(table)) => {
            table.columns.iter().chain([&table.label]).map(|column| &column.name).collect()
        }
        _ => Vec::new(),
    };
    let reduce = |note: &Note| {
        let is_named = |name: &&&String| note.columns().iter().any(|own| is_same_name(own, name));
        let columns = names.iter().filter(is_named).map(|name| (*name).clone()).collect();
        SiteNote { code: note.cause().name().to_owned(), columns }
    };
    let mut reduced: Vec<SiteNote> =
        notes.iter().filter(|note| summary::is_shown(note)).map(reduce).collect();
    reduced.sort();
    reduced.dedup();
    Fact::Known(reduced)
}

/// Describes the facts for the disclosure record. Returns `None` if none of them depends on the records.
fn describe(facts: &SiteFacts, spec: &RunSpec) -> Option<(String, Vec<Figure>)> {
    let mut counts = Vec::new();
    if let Fact::Known(Some(rows)) = &facts.rows {
        counts.extend(rows.left_out.iter().map(|part| ("rows left out", part.rows)));
        counts.extend([("training rows", rows.used), ("held-out rows", rows.held_out)]);
    }
    if let Some(RecordLosses { used, dropped, truncated }) = facts.records {
        counts.extend([
            ("training records", used),
            ("dropped records", dropped),
            ("truncated records", truncated),
        ]);
    }
    counts.retain(|(_, count)| *count > 0);
    let mut parts: Vec<String> = counts.iter().map(|(label, count)| format!("{count} {label}")).collect();
    if let Some(notes) = facts.notes.known() {
        parts.extend(
            (notes.is_empty() && spec.external().is_none()).then(|| "no warning about the data".to_owned()),
        );
        parts.extend(notes.iter().map(|note| format!("the warning \"{}\"", note.to_note().text())));
    }
    for (hash, name) in [(&facts.classes, "class numbers"), (&facts.buffers, "fixed buffers")] {
        parts.extend(matches!(hash, Fact::Known(Some(_))).then(|| format!("a hash of the {name}")));
    }
    // The site's owner has not written delivered code, whose choice of a GPU may therefore depend on the records.
    let gpu = facts.device.as_ref().filter(|device| *device != CPU && spec::code::digest(spec).is_some());
    parts.extend(gpu.map(|device| format!("the device `{device}`")));
    let figures = counts.iter().map(|(label, count)| Figure::total(*label, *count)).collect();
    (!parts.is_empty()).then(|| (parts.join(", "), figures))
}
