//! A column that divides the rows into sites or folds.

use crate::{Analysis, AnalysisError, AnalysisKind, Columns, Context, disclosure::Figure, study::Method};

const MAX_GROUPS: usize = 200;

#[derive(Debug)]
pub(crate) struct Grouping {
    pub(crate) index: usize,
    pub(crate) name: String,
    pub(crate) levels: Vec<String>,
}

impl Grouping {
    /// Finds the column that the setting `key` names. `model` will be fitted within or without each of its values.
    pub(crate) fn new(
        context: &Context,
        key: &'static str,
        name: &str,
        model: &dyn Method,
    ) -> Result<Self, AnalysisError> {
        let index = context.find(key, name)?;
        let column = &context.columns[index];
        let levels: Vec<String> = column.levels().into_iter().map(str::to_owned).collect();
        let is_in_model =
            model.named_columns().iter().any(|(_, named)| context.find(key, named) == Ok(index));
        let problem = if !(2..=MAX_GROUPS).contains(&levels.len()) {
            format!("the number of categories in `{name}` is {}, expected 2 to {MAX_GROUPS}", levels.len())
        // A Cox model may name the column as its strata.
        } else if is_in_model && model.kind() != AnalysisKind::Cox {
            format!(
                "`{name}` divides the rows, so its effect cannot be estimated: name a model without `{name}`"
            )
        } else {
            return Ok(Self { index, name: column.name.clone(), levels });
        };
        Err(AnalysisError::setting(key, problem))
    }

    /// Returns the `usable` rows of each group.
    pub(crate) fn members(&self, rows: &Columns, usable: &[usize]) -> Result<Vec<Vec<usize>>, AnalysisError> {
        let values = &rows.values()[self.index];
        let mut members = vec![Vec::new(); self.levels.len()];
        for &row in usable {
            if values.is_unlisted(row) {
                return Err(AnalysisError::Rows(format!(
                    "column `{}` has a value that is not in the schema, and that group would be lost: list all of its \
                     values in [data.variables]",
                    self.name
                )));
            }
            if !values.get(row).is_nan() {
                members[values.get(row) as usize].push(row);
            }
        }
        Ok(members)
    }
}

/// Describes a model's sums over `members`, which the coordinator can attribute to this site in spite of masks.
pub(crate) fn exposed_figures(
    model: &dyn Analysis,
    rows: &Columns,
    members: &[usize],
) -> Result<Vec<Figure>, AnalysisError> {
    if members.is_empty() {
        return Ok(Vec::new());
    }
    let figures = model.figures(&rows.select_rows(members))?;
    Ok(figures.into_iter().map(Figure::exposed).collect())
}
