//! Describes the columns of one table that a run's analyses ask for, as far as the site may report them.

use super::columns::{check_allowed, check_classes, refuse_excluded};
use crate::{
    disclosure::{Disclosure, ReportRule},
    table::{
        ParsedTable, TableOptions, TableReadError, access,
        diagnostics::{missing_codes, spellings::MergedSpellings},
        loading::people,
        typing::{inference, label},
    },
};
use rayon::prelude::*;
use spec::{
    ColumnRequest, ColumnRole, ColumnSelection,
    schema::{
        Column, ColumnKind, ColumnRemark, ColumnSummary, ReportedColumn, SiteDescription, TableDescription,
        is_same_name, normalise_name, placeholder_label,
    },
};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn disclose_table(
    sheet: &ParsedTable,
    keys: &TableOptions,
    selection: &ColumnSelection,
    site: String,
    minimum: u64,
) -> Result<Disclosure, TableReadError> {
    let header = sheet.header();
    let label = label::find(sheet, keys).ok();
    let as_column =
        |request: &ColumnRequest| Column { name: request.name.clone(), kind: ColumnKind::YesNo {} };
    // Two analyses may spell the name of one column differently.
    let mut requests: Vec<&ColumnRequest> = Vec::new();
    for request in &selection.named {
        let is_repeat = |other: &&ColumnRequest| {
            is_same_name(&other.name, &request.name) && header.find(&other.name) == header.find(&request.name)
        };
        if !requests.iter().any(is_repeat) {
            requests.push(request);
        }
    }
    let named: Vec<Column> = requests.iter().copied().map(as_column).collect();
    let mut remarks = Vec::new();
    let mut wanted: BTreeMap<usize, Option<&ColumnRequest>> = BTreeMap::new();
    for (index, request) in header.locate(&named, keys)?.into_iter().zip(requests) {
        check_allowed(header, keys, label, index)?;
        wanted.entry(index).or_insert(Some(request));
    }
    if selection.all_others {
        access::check_left_out_exist(header, keys)?;
        // Similar names are usually a mistake, so the run file must ask for a second one.
        let mut taken: BTreeSet<String> =
            wanted.keys().map(|index| normalise_name(&header.schema_name(*index, keys))).collect();
        for index in header.by_preference(keys) {
            let name = &header.0[index];
            let is_allowed = refuse_excluded(keys, name, label == Some(index), name).is_ok();
            if name.is_empty()
                || analyses::study::row_filter::is_row_filter(name)
                || !is_allowed
                || wanted.contains_key(&index)
            {
                continue;
            }
            let name = header.schema_name(index, keys);
            if taken.insert(normalise_name(&name)) {
                wanted.insert(index, None);
            } else {
                remarks.push(ColumnRemark::SimilarName.about(&name));
            }
        }
    }
    let people = people::read(sheet, keys)?;
    let rule = ReportRule { minimum, people: people.as_deref() };
    let disclose = |(index, request): (usize, Option<&ColumnRequest>)| {
        Ok((index, inference::disclose_alone(sheet, keys, index, request, rule)?))
    };
    let found: Vec<Result<_, TableReadError>> = wanted.into_par_iter().map(disclose).collect();
    let mut table = TableDescription {
        site,
        label: placeholder_label(),
        columns: Vec::new(),
        is_ordered: true,
        reports: Vec::new(),
    };
    let mut bases = Vec::new();
    for found in found {
        let (index, found) = found?;
        let Some((column, basis)) = found else {
            remarks.extend(inference::free_text_remark(sheet, keys, index, rule));
            continue;
        };
        check_classes(sheet, keys, label, index)?;
        remarks.extend(missing_codes::analysis_remark(sheet, keys, index, &column, rule));
        if matches!(column.told, ColumnSummary::Category { .. })
            && MergedSpellings::find(sheet, index, keys).is_reportable(rule)
        {
            remarks.push(ColumnRemark::MergedSpellings.about(&column.name));
        }
        if has_numeric_codes(sheet, keys, index, &column, rule) {
            remarks.push(ColumnRemark::NumericCodes.about(&column.name));
        }
        // The owner's `classes` rename the values of the label only.
        let alone = TableDescription {
            site: String::new(),
            label: column.clone(),
            columns: vec![column],
            is_ordered: false,
            reports: Vec::new(),
        };
        let mut renamed = keys.with_schema_classes(alone);
        table.columns.push(if label == Some(index) { renamed.label } else { renamed.columns.remove(0) });
        bases.push(basis);
    }
    table.reports = remarks;
    crate::table::computed::disclose_inputs(sheet, rule, &mut table.reports, &mut bases);
    Ok(Disclosure { bases, ..Disclosure::unfiltered(SiteDescription::Table(table)) })
}

/// Returns whether a shared column of numbers would be categorical even if no analysis grouped by it.
fn has_numeric_codes(
    sheet: &ParsedTable,
    keys: &TableOptions,
    index: usize,
    column: &ReportedColumn,
    rule: ReportRule<'_>,
) -> bool {
    let ColumnSummary::Category { values } = &column.told else { return false };
    let request = ColumnRequest { name: column.name.clone(), role: ColumnRole::Values };
    let alone = || inference::disclose_alone(sheet, keys, index, Some(&request), rule).ok().flatten();
    sheet.layout.shared.contains(&normalise_name(&column.name))
        && values.iter().all(|value| value.parse::<f64>().is_ok())
        && alone().is_some_and(|(alone, _)| matches!(alone.told, ColumnSummary::Category { .. }))
}
