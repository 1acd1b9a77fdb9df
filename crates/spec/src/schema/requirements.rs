//! What a run file requires of schema negotiation: its declared variables, and both codes of its 0/1 outcomes.

use super::{
    Column, ColumnKind, ColumnRemark, ColumnSummary, DeclaredVariable, DeclaredVariables, Moments,
    SchemaConflict, TableDescription, find_name, normalise_name,
    profiles::TableProfile,
    site_differences::{SiteSummary, column_remark, difference, shorten},
};
use crate::RunSpec;
use causes::Note;
use std::collections::BTreeMap;

/// The parts of a run file that affect schema negotiation.
#[derive(Debug, Default)]
pub(super) struct RunRequirements {
    pub(super) declared: DeclaredVariables,
    /// The normalised names of the events and binary outcomes of the run's analyses.
    outcomes: Vec<String>,
    pub(super) has_filters: bool,
    /// The normalised names of the columns that are only strata within each site.
    strata: Vec<String>,
    /// The run's expressions.
    pub(super) cohort: crate::ParsedCohort,
    /// Peers of all releases must derive the same bytes.
    pub(super) is_decentralised: bool,
    pub(super) is_masked: bool,
    pub(super) sums: Sums,
    study: Option<analyses::study::Study>,
}

/// The sums in the descriptions of a training run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Sums {
    #[default]
    BySite,
    /// There are none yet.
    Pending,
    /// One description has those of all sites.
    Pooled,
}

/// Returns the normalised names of the columns whose numbers a site reads as codes.
pub(super) fn numeric_codes(tables: &[TableDescription]) -> Vec<String> {
    let remarks = tables.iter().flat_map(TableDescription::remarks);
    let codes = remarks.filter(|(_, remark)| *remark == ColumnRemark::NumericCodes);
    codes.map(|(name, _)| normalise_name(name)).collect()
}

impl RunRequirements {
    pub(super) fn from_spec(spec: &RunSpec) -> Self {
        let study = crate::study(spec);
        let outcomes = study.iter().flat_map(|study| study.coded_columns()).map(normalise_name).collect();
        Self {
            declared: DeclaredVariables::from_spec(spec),
            outcomes,
            is_masked: spec.secure.is_some(),
            sums: Sums::BySite,
            is_decentralised: spec.mode == crate::RunMode::Decentralised,
            strata: study.iter().flat_map(|study| study.private_strata()).map(normalise_name).collect(),
            cohort: crate::Cohort::for_run(spec).parse().unwrap_or_default(),
            has_filters: !crate::Cohort::for_run(spec).filters().is_empty(),
            study,
        }
    }

    pub(super) fn with_sums(self, sums: Sums) -> Self {
        Self { sums, ..self }
    }

    /// Returns whether a column has categories only because one analysis needs them, while another would read numbers.
    pub(super) fn is_also_numeric(&self, column: &Column) -> bool {
        let ColumnKind::Category { values } = &column.kind else { return false };
        // A code such as `007` is never read as a number.
        let is_number = |value: &String| {
            let is_padded = matches!(value.as_bytes(), [b'0', b'0'..=b'9', ..]);
            !is_padded && value.parse().is_ok_and(f64::is_finite)
        };
        values.iter().all(is_number)
            && self.declared.get(&column.name).and_then(DeclaredVariable::kind).is_none()
            && self.study.as_ref().is_some_and(|study| study.needs_both_forms(&column.name))
    }

    pub(super) fn is_local_stratum(&self, name: &str) -> bool {
        self.strata.contains(&normalise_name(name))
    }

    pub(super) fn has_range(&self, name: &str) -> bool {
        self.declared.get(name).is_some_and(|variable| variable.range().is_some())
    }

    pub(super) fn is_outcome(&self, name: &str) -> bool {
        self.outcomes.contains(&normalise_name(name))
    }

    /// Returns the sites' remarks as warnings.
    pub(super) fn remark_notes(&self, tables: &[TableDescription]) -> Vec<Note> {
        let mut sites: BTreeMap<(String, ColumnRemark), Vec<&str>> = BTreeMap::new();
        for table in tables {
            for (name, remark) in table.remarks() {
                let has_values =
                    self.declared.get(name).is_some_and(|variable| !variable.values().is_empty());
                let is_settled = remark == ColumnRemark::NumericCodes
                    || remark == ColumnRemark::MergedSpellings && has_values
                    || remark == ColumnRemark::MissingCode && self.has_range(name);
                if !is_settled {
                    sites.entry((name.to_owned(), remark)).or_default().push(&table.site);
                }
            }
        }
        let warnings = sites.iter().map(|((name, remark), sites)| {
            // Most tables have an identifier or a date, so this remark raises no alert.
            let note = if *remark == ColumnRemark::FreeText { column_remark } else { difference };
            note(name, format!("at {} {}", shorten(sites), remark.explanation())).about_sites(sites)
        });
        warnings.collect()
    }

    /// Gives the declared columns of a table and its profile the names that the run file uses. Returns a conflict for each missing one.
    pub(super) fn adopt_names(
        &self,
        table: &mut TableDescription,
        mut profile: Option<&mut TableProfile>,
    ) -> Vec<SchemaConflict> {
        let declared = || self.declared.iter().map(|(name, _)| name);
        let mut columns: Vec<_> = table.columns.iter_mut().chain([&mut table.label]).collect();
        let mut conflicts = Vec::new();
        for (position, name) in declared().enumerate() {
            let found = find_name(columns.iter().map(|column| column.name.as_str()), name);
            match found.filter(|index| find_name(declared(), &columns[*index].name) == Some(position)) {
                Some(index) => {
                    let own = std::mem::replace(&mut columns[index].name, name.to_owned());
                    if let Some(profile) = &mut profile
                        && let Some(column) = profile.remove(&own)
                    {
                        profile.insert(name.to_owned(), column);
                    }
                }
                None => conflicts.push(conflict(
                    name,
                    "declared",
                    &format!("{} has no usable column of that name", table.site),
                )),
            }
        }
        conflicts
    }
}

fn conflict(column: &str, declared: &str, found: &str) -> SchemaConflict {
    SchemaConflict::Column {
        column: column.to_owned(),
        here: format!("{declared} in `[data.variables]`"),
        there: format!(
            "but {found}: correct the declaration, or map the column in that site's `[data.NAME.variables]`"
        ),
    }
}

/// Returns the type of a declared column, if the declaration implies one. Adds a conflict for each site that contradicts it.
pub(super) fn declared_kind(
    name: &str,
    variable: &DeclaredVariable,
    sites: &[SiteSummary<'_>],
    conflicts: &mut Vec<SchemaConflict>,
) -> Option<ColumnKind> {
    let mut kind = variable.kind()?;
    let ColumnKind::Number { mean, std, unit } = &mut kind else {
        let declared = format!("one of {}", shorten(variable.values()));
        for (site, summary) in sites {
            let others = variable.undeclared(summary.values());
            conflicts.extend(
                (!others.is_empty())
                    .then(|| conflict(name, &declared, &format!("{site} has {}", shorten(&others)))),
            );
        }
        return Some(kind);
    };
    let mut pooled = Moments::default();
    for (site, summary) in sites {
        if let ColumnSummary::Number { moments, .. } | ColumnSummary::YesNo { moments, .. } = summary {
            pooled.merge(moments);
        }
        let found = match summary {
            ColumnSummary::Number { unit: Some(own), .. } => {
                let unit = unit.get_or_insert_with(|| own.clone());
                let is_same = unit.trim_end_matches('s') == own.trim_end_matches('s');
                (!is_same).then(|| format!("{site} has it in {own} instead of {unit}"))
            }
            ColumnSummary::Category { values }
                if values.iter().any(|value| value.parse::<f64>().is_err()) =>
            {
                Some(format!("{site} has {}", shorten(values)))
            }
            _ => None,
        };
        conflicts.extend(found.map(|found| conflict(name, "a number", &found)));
    }
    (*mean, *std) = pooled.mean_and_deviation().unwrap_or((*mean, *std));
    Some(kind)
}
