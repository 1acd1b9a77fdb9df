//! A site's description of its table, images or text, as used in schema negotiation.

use super::{
    COLUMNS_MAX, ImageDescription, MIN_REPORTED_ROWS, NegotiatedSchema, SchemaConflict, SchemaConflicts,
    SchemaError, TableDescription, TextDescription, VALUES_MAX, negotiate_image_schema,
    negotiation::{Negotiation, negotiate_tables},
    normalise_name,
    profiles::ProfiledSite,
    requirements::RunRequirements,
    text::negotiate_alphabet,
};
use causes::Note;
use serde::{Deserialize, Serialize};

/// Description of a site's data.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum SiteDescription {
    /// Image format, class names and pixel sums.
    Images(ImageDescription),
    /// Columns of a table.
    Table(TableDescription),
    /// Characters of a text.
    Text(TextDescription),
}

impl SiteDescription {
    /// Returns a mutable reference to the site's name.
    pub fn name_mut(&mut self) -> &mut String {
        match self {
            Self::Images(ImageDescription { site, .. })
            | Self::Table(TableDescription { site, .. })
            | Self::Text(TextDescription { site, .. }) => site,
        }
    }

    /// Returns whether this description supersedes `old`. An image description supersedes only one from the
    /// same site with the same format, so sums reported for other formats are remembered.
    pub fn replaces(&self, old: &Self) -> bool {
        match (self, old) {
            (Self::Images(now), Self::Images(old)) => {
                old.site == now.site && old.images.has_same_format(&now.images)
            }
            _ => true,
        }
    }

    /// Reuses previously reported sums wherever so few rows have changed that the difference would reveal
    /// individual values. `before` holds the earlier descriptions of all this owner's sites.
    pub fn reuse_previous_sums(&mut self, before: &[Self]) {
        match self {
            Self::Images(now) => {
                let same = before.iter().find_map(|site| match site {
                    Self::Images(old) if old.site == now.site && old.images.has_same_format(&now.images) => {
                        Some(old)
                    }
                    _ => None,
                });
                if let Some(old) = same.filter(|old| old.count.abs_diff(now.count) < MIN_REPORTED_ROWS) {
                    now.clone_from(old);
                }
            }
            Self::Table(now) => {
                let same = before.iter().find_map(|site| match site {
                    Self::Table(old) if old.site == now.site => Some(old),
                    _ => None,
                });
                let Some(old) = same else { return };
                for column in now.columns.iter_mut().chain([&mut now.label]) {
                    let name = normalise_name(&column.name);
                    let mut known = old.columns.iter().chain([&old.label]);
                    if let Some(old) = known.find(|old| normalise_name(&old.name) == name) {
                        column.told.reuse_previous_sums(&old.told);
                    }
                }
            }
            // A text description contains no sums.
            Self::Text(_) => {}
        }
    }

    /// Validates a description received from another machine.
    ///
    /// # Errors
    /// Fails if the description is inconsistent or exceeds the size limits.
    pub fn check(&self) -> Result<(), SchemaError> {
        match self {
            Self::Images(ImageDescription { images, sums, squares, .. }) => {
                images.check().map_err(SchemaError::Images)?;
                let is_whole = sums.len() == images.channels && squares.len() == images.channels;
                if is_whole { Ok(()) } else { Err(SchemaError::Sums) }
            }
            Self::Table(TableDescription { label, columns, reports, .. }) => {
                let inputs = reports.iter().filter_map(|report| match &report.finding {
                    super::ColumnFinding::Input(_, summary) => Some(summary),
                    _ => None,
                });
                let summaries = columns.iter().chain([label]).map(|column| &column.told).chain(inputs);
                let most = summaries.map(|summary| summary.values().len()).max();
                let is_small = columns.len() + reports.len() <= COLUMNS_MAX && most <= Some(VALUES_MAX);
                if is_small { Ok(()) } else { Err(SchemaError::Size) }
            }
            Self::Text(text) => text.check(),
        }
    }
}

/// Merges all sites' descriptions into one schema. The result does not depend on their order.
///
/// # Errors
/// Returns every conflict that prevents a common schema.
pub fn negotiate_schema(sites: Vec<SiteDescription>) -> Result<NegotiatedSchema, SchemaConflicts> {
    negotiate(sites.into_iter().map(Into::into).collect(), &RunRequirements::default())
        .map(Negotiation::render)
}

pub(super) fn negotiate(
    sites: Vec<ProfiledSite>,
    run: &RunRequirements,
) -> Result<Negotiation, SchemaConflicts> {
    let mut tables = Vec::new();
    let mut images = Vec::new();
    let mut texts = Vec::new();
    let mut profiles = std::collections::BTreeMap::new();
    for ProfiledSite { site, profile } in sites {
        match site {
            SiteDescription::Images(site) => images.push(site),
            SiteDescription::Table(site) => {
                profiles.insert(site.site.clone(), profile);
                tables.push(site);
            }
            SiteDescription::Text(site) => texts.push(site),
        }
    }
    let kinds = [("tables", tables.len()), ("images", images.len()), ("text", texts.len())];
    let kinds: Vec<&str> = kinds.into_iter().filter(|(_, sites)| *sites > 0).map(|(kind, _)| kind).collect();
    if kinds.len() > 1 {
        return Err(SchemaConflict::Kinds(kinds.join(" and some have ")).into());
    }
    if !texts.is_empty() {
        return Ok(negotiate_alphabet(&texts));
    }
    if !images.is_empty() {
        let schema = negotiate_image_schema(images)?;
        return Ok(Negotiation { schema: schema.into(), notes: Vec::new() });
    }
    // In training, a table with very few rows is not reliable evidence of a column's type or absence. Missing sums show
    // that only if another table has some. For an analysis, a small site reports doubtful columns as empty instead.
    let has_sums = run.sums == super::requirements::Sums::BySite
        && tables.iter().any(|table| !table.is_for_analysis() && table.summed_rows() > Some(0));
    let (small, tables): (Vec<_>, Vec<_>) =
        tables.into_iter().partition(|table| has_sums && table.summed_rows() == Some(0));
    let left_out = small.iter().map(|TableDescription { site, .. }| {
        Note::remark(format!("{site} has too few rows to influence the schema")).about_sites([site])
    });
    Ok(negotiate_tables(tables, &profiles, run)?.after_notes(left_out.collect()))
}

#[cfg(test)]
mod tests {
    use super::{
        super::{ColumnSummary, Moments, ReportedColumn},
        *,
    };

    fn table(rows: usize) -> SiteDescription {
        let column = |name: &str| {
            let mut moments = Moments::default();
            assert!((0..rows).all(|row| moments.push(row as f64)));
            ReportedColumn { name: name.to_owned(), told: ColumnSummary::Number { unit: None, moments } }
        };
        let (label, columns) = (column("cost"), vec![column("age")]);
        SiteDescription::Table(TableDescription {
            site: "a".to_owned(),
            label,
            columns,
            is_ordered: false,
            reports: Vec::new(),
        })
    }

    #[test]
    fn one_more_row_changes_no_sum_of_inputs_and_label() {
        let before = table(10);
        let mut now = table(11);
        now.reuse_previous_sums(std::slice::from_ref(&before));
        assert_eq!(now, before);
    }
}
