//! Merges the data descriptions that workers or peers have sent, by the name of the sender.

use super::{
    Schema, SiteDescription, negotiation::Negotiation, profiles::ProfiledSite, requirements::RunRequirements,
    site::negotiate,
};
use crate::RunSpec;
use causes::{Code, Note};
use std::collections::BTreeMap;

/// The most sites with which a newcomer is compared, which bounds the work of each comparison.
pub const COMPARED_SITES_MAX: usize = 64;

/// A sender's name, and its descriptions or the reason why they cannot be parsed.
type Sent = (String, Result<Vec<ProfiledSite>, String>);

/// Negotiates a run's schema from the descriptions that its sites have sent as JSON. Those of masked training have no
/// sums, so the schema has no scales.
///
/// # Errors
/// Lists every conflict between the sites, and between a site and `[data.variables]`.
pub fn negotiate_for_run(
    spec: &RunSpec,
    descriptions: BTreeMap<String, String>,
) -> Result<Negotiation, Vec<String>> {
    if crate::survey::is_pending(spec) {
        return crate::survey::merge(spec, descriptions);
    }
    if super::masked::is_needed(spec) {
        return Ok(super::masked::MaskedNegotiation::read(spec, descriptions)?.1);
    }
    merge(parse(descriptions), &RunRequirements::from_spec(spec))
}

/// Like [`negotiate_for_run`], for sites in this process. Without a run, nothing is declared or derived.
///
/// # Errors
/// The same as for [`negotiate_for_run`].
pub fn negotiate_simulated(
    spec: Option<&RunSpec>,
    sites: Vec<impl Into<ProfiledSite>>,
) -> Result<Negotiation, Vec<String>> {
    let sent = sites
        .into_iter()
        .map(Into::into)
        .map(|mut one: ProfiledSite| (one.site.name_mut().clone(), Ok(vec![one])));
    merge(sent, &spec.map_or_default(RunRequirements::from_spec))
}

/// Compares the description of a site that joins late with those of `earlier` sites, as the negotiation would have. Returns
/// the warnings that only the newcomer causes, or `None` if its description is invalid.
pub fn compare_newcomer(
    spec: &RunSpec,
    mut earlier: BTreeMap<String, String>,
    site: &str,
    description: String,
) -> Option<Vec<Note>> {
    let sent: Vec<ProfiledSite> = serde_json::from_str(&description).ok()?;
    (!sent.is_empty() && sent.iter().all(|one| one.site.check().is_ok())).then_some(())?;
    let run = RunRequirements::from_spec(spec);
    let known = merge(parse(earlier.clone()), &run).ok()?.notes;
    earlier.insert(site.to_owned(), description);
    let is_new = |note: &Note| {
        [Code::SiteDifference, Code::DuplicateSite, Code::OutcomeLeak].into_iter().any(|code| note.is(code))
            && !known.contains(note)
    };
    Some(match merge(parse(earlier), &run) {
        Ok(all) => all.notes.into_iter().filter(is_new).collect(),
        Err(conflicts) => {
            let text =
                format!("the data of {site} do not fit those of the other sites: {}", conflicts.join("; "));
            vec![
                Note::warning(Code::SiteDifference, crate::escape_control_characters(&text))
                    .about_unnamed_sites(),
            ]
        }
    })
}

/// Returns whether a site that joins after this schema was negotiated is compared with the others. Under masks, the time of
/// a warning would name it.
pub fn compares_newcomers(spec: &RunSpec, schema: &Schema) -> bool {
    let pipeline = spec.pipeline();
    matches!(schema.content(), super::SchemaContent::Table(_))
        && !pipeline.is_analysis()
        && !pipeline.hides_site_metrics()
}

/// Returns a warning for each key of the run file that has no effect on data with the negotiated schema.
pub fn unused_key_notes(spec: &RunSpec, schema: &Schema) -> Vec<Note> {
    let unused = crate::plan::unused_with_schema(spec, schema);
    unused.iter().map(|key| Note::warning(Code::UnusedSetting, key)).collect()
}

fn parse(descriptions: BTreeMap<String, String>) -> impl Iterator<Item = Sent> {
    descriptions
        .into_iter()
        .map(|(worker, text)| (worker, serde_json::from_str(&text).map_err(|error| error.to_string())))
}

pub(super) fn merge(
    descriptions: impl Iterator<Item = Sent>,
    run: &RunRequirements,
) -> Result<Negotiation, Vec<String>> {
    let mut sites = Vec::new();
    let mut unusable = Vec::new();
    for (worker, read) in descriptions {
        let checked = read.and_then(|descriptions| {
            descriptions.iter().try_for_each(|one| one.site.check()).map_err(|error| error.to_string())?;
            Ok(descriptions)
        });
        match checked {
            Ok(descriptions) => sites.extend(descriptions),
            Err(why) => {
                let text = format!("the data description from {worker} is invalid: {why}");
                unusable.push(Note::remark(text).about_sites([worker]));
            }
        }
    }
    if sites.is_empty() {
        return Err(Note::render_all(&unusable));
    }
    let is_empty = |one: &ProfiledSite| {
        let SiteDescription::Table(table) = &one.site else { return false };
        table.columns.iter().all(|column| matches!(column.told, super::ColumnSummary::Empty {}))
    };
    if run.has_filters && sites.iter().all(is_empty) {
        return Err(vec![
            "no site has any value left after `data.where`: check its codes and units".to_owned(),
        ]);
    }
    let agreed = negotiate(sites, run).map_err(|faults| faults.messages())?;
    Ok(agreed.after_notes(unusable))
}
