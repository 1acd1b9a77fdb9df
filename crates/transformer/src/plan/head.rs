//! Starts a classifier's head from the checkpoint, matching its rows to the run's classes by name.

use super::{ModelPlan, notes::list};
use crate::{Result, TensorInfo};

/// How the rows of a stored output layer relate to the run's classes.
#[derive(Debug)]
struct RowMatch {
    stored_rows: usize,
    /// The stored row of each class.
    rows: Vec<Option<usize>>,
    is_by_name: bool,
}

/// Returns `None` unless the checkpoint has an output layer that fits the head's input.
fn match_rows(plan: &ModelPlan) -> Option<RowMatch> {
    let (classes, output) = (plan.task.classes()?, &plan.modules.head.last()?.linear);
    let stored_rows = match plan.checkpoint.find(&output.weight().name)?.shape[..] {
        [rows, inputs] if inputs == output.inputs => rows,
        _ => return None,
    };
    let (names, labels) = (&plan.options.class_names, &plan.config.head.labels);
    let only = |is_match: &dyn Fn(&str) -> bool| {
        let mut rows = labels.range(..stored_rows).filter(|(_, label)| is_match(label)).map(|(&row, _)| row);
        rows.next().filter(|_| rows.next().is_none())
    };
    let find = |name: &String| {
        let is_free = |label: &str| names.iter().all(|other| other != label);
        only(&|label| label == name)
            .or_else(|| only(&|label| label.eq_ignore_ascii_case(name) && is_free(label)))
    };
    let mut rows: Vec<_> = names.iter().map(find).collect();
    // transformers writes these placeholders for a head whose classes were never named.
    let is_unnamed = labels.iter().all(|(row, label)| *label == format!("LABEL_{row}"));
    let is_by_name = rows.iter().any(Option::is_some) || !(is_unnamed || names.is_empty());
    if !is_by_name {
        rows = (0..classes).map(|row| (classes == stored_rows).then_some(row)).collect();
    }
    Some(RowMatch { stored_rows, rows, is_by_name })
}

/// Returns the stored tensor from which a `tensor` of the head starts, and the source of each of its rows.
pub(super) fn head_source(plan: &ModelPlan, tensor: &TensorInfo) -> Option<(TensorInfo, Vec<Option<usize>>)> {
    let (stored, mut source) = (plan.checkpoint.find(&tensor.name)?, tensor.clone());
    let rows = if plan.modules.head.last()?.linear.tensors().any(|output| output == *tensor) {
        let matched = match_rows(plan)?;
        source.shape[0] = matched.stored_rows;
        matched.rows
    } else {
        (0..tensor.shape[0]).map(Some).collect()
    };
    (stored.has_shape(&source.shape) && rows.iter().any(Option::is_some)).then_some((source, rows))
}

/// Overwrites those `values` of a head's `tensor` that the checkpoint provides.
pub(super) fn copy_stored_head(plan: &ModelPlan, tensor: &TensorInfo, values: &mut [f32]) -> Result<()> {
    let Some((source, rows)) = head_source(plan, tensor) else { return Ok(()) };
    let (stored, columns) = (plan.checkpoint.read(&source)?, values.len() / rows.len());
    for (values, row) in values.chunks_exact_mut(columns).zip(rows) {
        if let Some(row) = row {
            values.copy_from_slice(&stored[row * columns..][..columns]);
        }
    }
    Ok(())
}

/// Describes any part of a stored head that could not be matched by name.
pub(super) fn head_notes(plan: &ModelPlan) -> Vec<String> {
    let Some(RowMatch { stored_rows, rows, is_by_name }) = match_rows(plan) else { return Vec::new() };
    let mut notes = Vec::new();
    if !is_by_name {
        if stored_rows == rows.len() {
            notes.push(
                "the base model's head is reused in its stored order, because its classes cannot be matched \
                 by name; check the order of the run's classes, or name them in `id2label` of config.json"
                    .to_owned(),
            );
        }
        return notes;
    }
    let new = plan.options.class_names.iter().zip(&rows).filter(|(_, row)| row.is_none());
    if let Some(new) = list(new.map(|(name, _)| name.clone())) {
        notes
            .push(format!("these classes are not in the base model's `id2label` and start untrained: {new}"));
    }
    let name = |row| plan.config.head.labels.get(&row).cloned().unwrap_or_else(|| format!("LABEL_{row}"));
    if let Some(unused) = list((0..stored_rows).filter(|&row| !rows.contains(&Some(row))).map(name)) {
        notes.push(format!(
            "these classes of the base model's head are not used: {unused}; to keep one, give a class of the \
             run its name"
        ));
    }
    notes
}
