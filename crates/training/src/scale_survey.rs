//! A site's private survey of the scales of its table, before DP-SGD.

use crate::{TrainError, upload_privacy::privacy_error, value_survey::SurveyTable};
use data::{BatchInputs, Dataset, decode_target, group_by_person};
use privacy::{
    NoisePlan, sampler::NoiseKey, site_scales::SiteScales, survey::Variable, value_survey::count_missed,
};
use spec::{
    RunSpec,
    schema::{ColumnKind, POOLED_VALUE, Schema, SchemaContent},
    survey,
};

/// Rows that are decoded at a time.
const BATCH: usize = 1024;

/// Surveys training examples that were read for [`survey::for_reading`]. `checked` has one row of each person in `cells`.
///
/// # Errors
/// Fails if the run has no survey, for a reason that does not depend on the examples.
pub fn survey_scales(
    spec: &RunSpec,
    examples: &Dataset,
    cells: &SurveyTable,
    checked: &[usize],
    plan: &NoisePlan,
    key: &NoiseKey,
) -> Result<SiteScales, TrainError> {
    let reading = survey::for_reading(spec);
    let Some(SchemaContent::Table(table)) = reading.data.schema.as_ref().map(Schema::content) else {
        return Err(privacy_error("`privacy.survey` needs a table"));
    };
    let (mut numbers, mut categories, mut width) = (Vec::new(), Vec::new(), 0);
    for column in &table.columns {
        if let ColumnKind::Number { mean, std, .. } = column.kind {
            numbers.push((width, mean, std));
        } else {
            categories.push(declared_inputs(&column.kind).map(|input| width + input).collect::<Vec<_>>());
        }
        width += column.kind.inputs();
    }
    let (target, mut rows) = (table.quantity(), Vec::new());
    for indices in (0..examples.len()).collect::<Vec<_>>().chunks(BATCH) {
        let batch = examples.batch(indices, None);
        let inputs = match &batch.inputs {
            BatchInputs::Dense(inputs) if inputs.len() == width * indices.len() => inputs,
            _ => return Err(privacy_error("`privacy.survey` needs a table with the declared columns")),
        };
        for (inputs, label) in inputs.chunks(width).zip(&batch.labels) {
            rows.extend(numbers.iter().map(|(index, mean, std)| match inputs[*index] {
                0.0 => f64::NAN,
                input => mean + std * f64::from(input),
            }));
            rows.extend(target.iter().map(|scale| scale.mean + scale.std * f64::from(decode_target(*label))));
            // The survey only counts whether a category is among the declared ones.
            let is_known = |declared: &[usize]| declared.iter().any(|index| inputs[*index] > 0.0);
            rows.extend(categories.iter().map(|declared| if is_known(declared) { 0.0 } else { f64::NAN }));
        }
    }
    let numbers = survey::ranges(spec).into_iter().map(|(_, range)| Variable::Number(range));
    let variables: Vec<_> = numbers.chain(categories.iter().map(|_| Variable::Category(1))).collect();
    let missed = |unit| {
        count_missed(checked.iter().copied(), cells.width(), unit, |row, column| cells.is_missed(row, column))
    };
    SiteScales::measure(&variables, &rows, &usable_rows_by_person(examples), missed, plan, key)
        .map_err(privacy_error)
}

/// Iterates over the inputs of a column, except the one for rare values, which every undeclared value sets.
fn declared_inputs(kind: &ColumnKind) -> impl Iterator<Item = usize> {
    let pooled = match kind {
        ColumnKind::Category { values } => values.iter().position(|value| value == POOLED_VALUE),
        _ => None,
    };
    (0..kind.inputs()).filter(move |input| Some(*input) != pooled)
}

/// Returns the rows of each person, without blank ones. Without a person column, each row is a person.
pub(crate) fn usable_rows_by_person(examples: &Dataset) -> Vec<Vec<usize>> {
    let mut people = match examples.people() {
        Some(people) => group_by_person(&people),
        None => (0..examples.len()).map(|row| vec![row]).collect(),
    };
    for rows in &mut people {
        rows.retain(|row| !examples.is_blank(*row));
    }
    people
}
