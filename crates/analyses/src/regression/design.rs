//! The design matrix of a regression. Its values are computed from a site's columns when needed, and never stored.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::{Scale, StandardErrors, cells::Cells};
use crate::{
    AnalysisError, Column, Columns, Context, Values,
    exact_sum::MAX_VALUE,
    formula::{CodedRegressor, MAX_TERMS, ModelTerms, Quantity, RegressorKind, too_many_coefficients},
    report::INTERCEPT,
    section::{Section, SectionContext},
    variables::{Variable, check_layout, find_level},
};

/// One coefficient of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Term {
    Intercept,
    /// The column with this index in the context.
    Number(usize),
    /// The indicator of one level of a column.
    Level {
        column: usize,
        code: usize,
    },
    /// A transformation or an interaction.
    Computed {
        is_indicator: bool,
    },
}

impl Term {
    pub(crate) fn column(self) -> Option<usize> {
        match self {
            Self::Intercept | Self::Computed { .. } => None,
            Self::Number(column) | Self::Level { column, .. } => Some(column),
        }
    }

    pub(crate) fn is_indicator(self) -> bool {
        matches!(self, Self::Level { .. } | Self::Computed { is_indicator: true })
    }
}

/// The coefficients of one column, or of one term of a formula.
#[derive(Debug)]
pub(crate) struct Effect {
    pub(crate) name: String,
    pub(crate) terms: Range<usize>,
    /// For the main effect of a factor, the position and the name of the indicator that it omits.
    pub(crate) reference: Option<(usize, String)>,
}

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the properties are independent of each other")]
pub(crate) struct Design {
    pub(crate) columns: Vec<Column>,
    pub(crate) terms: Vec<Term>,
    /// The quantities whose product each term is.
    pub(super) factors: Vec<Vec<Quantity>>,
    pub(crate) effects: Vec<Effect>,
    /// The outcome and the other variables without a coefficient.
    pub(super) responses: Vec<Quantity>,
    pub(super) offsets: Vec<Quantity>,
    /// The index of the weights in `responses`.
    pub(super) weights: Option<usize>,
    /// The indices of the `responses` for which a value of 0 leaves a row out.
    pub(crate) sizes: Vec<usize>,
    /// The categorical columns with a main effect.
    pub(super) categories: BTreeSet<usize>,
    /// The reference level of each categorical column that has one.
    pub(crate) references: BTreeMap<usize, usize>,
    pub(super) cells: Vec<Cells>,
    also_required: Vec<usize>,
    pub(crate) errors: StandardErrors,
    /// Whether the weights need robust errors even if the rows are independent.
    pub(crate) has_sampling_weights: bool,
    pub(crate) formula: Option<String>,
    /// Whether the model describes the mean of its first response. A Cox model does not.
    pub(super) models_mean: bool,
    /// Whether questions may contain a [`super::Refinement`].
    pub(crate) allows_refinement: bool,
    /// Whether a constant term or an empty level is left to the Newton rounds, as in a fit at one site.
    pub(super) allows_empty_terms: bool,
    pub(crate) section: Section,
}

impl Design {
    pub(crate) fn from_terms(
        context: &SectionContext,
        model: ModelTerms,
        reference: &BTreeMap<String, String>,
        responses: Vec<Quantity>,
        models_mean: bool,
    ) -> Result<Self, AnalysisError> {
        let references = find_references(context, &model, reference)?;
        let mut design = Self {
            columns: context.columns.clone(),
            responses,
            models_mean,
            formula: model.formula.clone(),
            section: context.section.clone(),
            ..Self::default()
        };
        if model.has_intercept {
            design.terms.push(Term::Intercept);
            design.factors.push(Vec::new());
        }
        for term in &model.terms {
            design.add_effect(term, &references)?;
        }
        if design.terms.is_empty() {
            return Err(AnalysisError::setting(design.key(), "the model has no explanatory column: add one"));
        }
        design.cells = Cells::for_model(&model)?;
        design.responses.extend(model.offsets.iter().cloned());
        design.offsets = model.offsets;
        Ok(design)
    }

    /// Adds the products of the variables' parts. As in R, the first variable varies fastest.
    fn add_effect(
        &mut self,
        variables: &[CodedRegressor],
        references: &BTreeMap<usize, usize>,
    ) -> Result<(), AnalysisError> {
        let name = variables.iter().map(|coded| coded.regressor.name.as_str()).collect::<Vec<_>>().join(":");
        let (mut products, mut reference): (Vec<Vec<usize>>, _) = (vec![Vec::new()], None);
        for CodedRegressor { regressor, omits_reference } in variables {
            let omitted = match regressor.kind {
                RegressorKind::Category(_) if regressor.parts.len() == 1 => {
                    return Err(self.constant_column(&regressor.name));
                }
                RegressorKind::Category(column) if *omits_reference => Some(
                    *self.references.entry(column).or_insert(references.get(&column).copied().unwrap_or(0)),
                ),
                RegressorKind::Condition if *omits_reference => Some(0),
                _ => None,
            };
            reference = omitted
                .filter(|_| variables.len() == 1)
                .map(|part| (part, regressor.parts[part].name.clone()));
            let kept = (0..regressor.parts.len()).filter(|&part| Some(part) != omitted);
            let longer =
                kept.flat_map(|part| products.iter().map(move |earlier| [&earlier[..], &[part]].concat()));
            products = longer.take(MAX_TERMS + 1).collect();
        }
        let terms = self.terms.len()..self.terms.len() + products.len();
        if terms.end > MAX_TERMS {
            return Err(too_many_coefficients(self.key(), &name));
        }
        for parts in products {
            self.terms.push(match (variables[0].regressor.kind, &parts[..]) {
                (RegressorKind::Number(column), [_]) => Term::Number(column),
                (RegressorKind::Category(column), &[code]) => {
                    self.categories.insert(column);
                    Term::Level { column, code }
                }
                _ => {
                    Term::Computed { is_indicator: variables.iter().all(|coded| coded.regressor.is_factor()) }
                }
            });
            self.factors.push(
                variables
                    .iter()
                    .zip(parts)
                    .map(|(coded, part)| coded.regressor.parts[part].clone())
                    .collect(),
            );
        }
        self.effects.push(Effect { name, terms, reference });
        Ok(())
    }

    /// Leaves out the rows without a value in this column.
    pub(crate) fn also_require(&mut self, column: usize) {
        self.also_required.push(column);
    }

    pub(crate) fn set_weights(&mut self, context: &Context, name: &str) -> Result<(), AnalysisError> {
        self.weights = Some(self.responses.len());
        self.sizes.extend(self.weights);
        self.responses.push(Variable::numeric(context, "weights", name)?.into());
        Ok(())
    }

    /// Returns the key that lists the terms.
    pub(crate) fn key(&self) -> &'static str {
        if self.formula.is_some() { "formula" } else { "columns" }
    }

    pub(super) fn constant_column(&self, name: &str) -> AnalysisError {
        AnalysisError::NoResult(format!(
            "column `{name}` has the same value in every complete row: leave it out of {}.{}",
            self.section,
            self.key()
        ))
    }

    pub(crate) fn has_intercept(&self) -> bool {
        self.terms[0] == Term::Intercept
    }

    pub(crate) fn has_offset(&self) -> bool {
        !self.offsets.is_empty()
    }

    pub(crate) fn has_weights(&self) -> bool {
        self.weights.is_some()
    }

    pub(crate) fn term_name(&self, term: usize) -> String {
        let names: Vec<&str> = self.factors[term].iter().map(|factor| factor.name.as_str()).collect();
        if names.is_empty() { INTERCEPT.to_owned() } else { names.join(":") }
    }

    /// Returns the columns that the terms and offsets read, in order of their first use.
    pub(crate) fn input_columns(&self) -> Vec<usize> {
        let mut seen = BTreeSet::new();
        let inputs = self.factors.iter().flatten().chain(&self.offsets).flat_map(Quantity::inputs);
        inputs.map(|input| input.index).filter(|&column| seen.insert(column)).collect()
    }

    /// Returns the index of every column that a complete row needs.
    pub(crate) fn needed_columns(&self) -> Vec<usize> {
        let responses = self.responses.iter().flat_map(Quantity::inputs).map(|input| input.index);
        responses.chain(self.input_columns()).chain(self.also_required.iter().copied()).collect()
    }

    /// Validates a site's values and returns the rows without a missing value.
    pub(crate) fn complete_rows(&self, rows: &Columns) -> Result<Vec<usize>, AnalysisError> {
        check_layout(&self.columns, rows)?;
        let mut complete: Vec<usize> = (0..rows.rows()).collect();
        for values in self.needed_columns().into_iter().map(|column| &rows.values()[column]) {
            complete.retain(|&row| !values.get(row).is_nan());
        }
        for size in self.sizes.iter().map(|&index| &self.responses[index]) {
            size.require(rows, &complete, |size| size >= 0.0, "numbers of at least 0")?;
            complete.retain(|&row| size.get(rows, row) > 0.0);
        }
        let is_summable = |value: f64| value.abs() <= MAX_VALUE;
        for response in &self.responses {
            response.inputs().iter().try_for_each(|input| input.require_summable(rows))?;
            if !complete.iter().all(|&row| is_summable(response.get(rows, row))) {
                return Err(undefined(&response.name));
            }
        }
        for (index, term) in self.terms.iter().enumerate() {
            match term {
                Term::Number(_) => self.factors[index][0].inputs()[0].require_summable(rows)?,
                Term::Computed { .. }
                    if !complete.iter().all(|&row| is_summable(self.value(index, rows, row))) =>
                {
                    return Err(undefined(&self.term_name(index)));
                }
                _ => {}
            }
        }
        Ok(complete)
    }

    /// Returns a term's value in a complete row, in its original unit.
    #[inline]
    pub(crate) fn value(&self, term: usize, rows: &Columns, row: usize) -> f64 {
        match self.terms[term] {
            Term::Intercept => 1.0,
            Term::Number(column) => rows.values()[column].get(row),
            Term::Level { column, code } => f64::from(rows.values()[column].get(row) == code as f64),
            Term::Computed { .. } => product(&self.factors[term], rows, row),
        }
    }

    pub(crate) fn offset(&self, rows: &Columns, row: usize) -> f64 {
        self.offsets.iter().fold(0.0, |sum, offset| sum + offset.get(rows, row))
    }

    pub(crate) fn weight(&self, rows: &Columns, row: usize) -> f64 {
        self.weights.map_or(1.0, |index| self.responses[index].get(rows, row))
    }

    /// Returns the scale that is applied for a measured one. Centring needs an intercept or a baseline hazard.
    pub(crate) fn applied(&self, scale: Scale) -> Scale {
        if self.has_intercept() || !self.models_mean {
            return scale;
        }
        Scale { centre: 0.0, spread: libm::hypot(scale.centre, scale.spread) }
    }

    /// Writes the standardised terms of a complete row.
    pub(crate) fn fill(&self, rows: &Columns, row: usize, scales: &[Scale], terms: &mut [f64]) {
        for (term, (&scale, value)) in scales.iter().zip(terms).enumerate() {
            self.fill_term(term, rows, &[row], scale, std::slice::from_mut(value));
        }
    }

    /// Writes one standardised term of some complete rows.
    #[inline]
    pub(crate) fn fill_term(
        &self,
        term: usize,
        rows: &Columns,
        selected: &[usize],
        scale: Scale,
        values: &mut [f64],
    ) {
        let pairs = values.iter_mut().zip(selected);
        match self.terms[term].column().map(|column| &rows.values()[column]) {
            Some(Values::Numbers(numbers)) => pairs.for_each(|(value, &row)| *value = numbers[row]),
            _ => pairs.for_each(|(value, &row)| *value = self.value(term, rows, row)),
        }
        if self.is_scaled(term) {
            let scale = self.applied(scale);
            for value in values {
                *value = scale.apply(*value);
            }
        }
    }

    pub(super) fn is_scaled(&self, term: usize) -> bool {
        matches!(self.terms[term], Term::Number(_) | Term::Computed { .. })
    }
}

pub(super) fn product(factors: &[Quantity], rows: &Columns, row: usize) -> f64 {
    factors.iter().map(|factor| factor.get(rows, row)).product()
}

/// Leaving out such rows would bias the fit unnoticed.
fn undefined(name: &str) -> AnalysisError {
    AnalysisError::Rows(format!(
        "`{name}` is undefined or beyond ±1e30 in some rows, as the logarithm of 0 is: exclude them with data.where, \
         or change the model"
    ))
}

/// Returns the reference levels that the key `reference` and the formula choose.
fn find_references(
    context: &Context,
    model: &ModelTerms,
    reference: &BTreeMap<String, String>,
) -> Result<BTreeMap<usize, usize>, AnalysisError> {
    let in_formula = model.references.iter().map(|(name, level)| ("formula", name, level));
    let mut found = BTreeMap::new();
    for (key, name, level) in
        reference.iter().map(|(name, level)| ("reference", name, level)).chain(in_formula)
    {
        let column = context.find(key, name)?;
        let kinds = [RegressorKind::Category(column), RegressorKind::Number(column)];
        if key == "reference"
            && !model.terms.iter().flatten().any(|coded| kinds.contains(&coded.regressor.kind))
        {
            let list = if model.formula.is_some() { "formula" } else { "columns" };
            return Err(AnalysisError::setting(
                key,
                format!("column `{name}` is not in the model: add it to `{list}`"),
            ));
        }
        let code = find_level(context, key, column, level)?;
        if found.insert(column, code).is_some_and(|other| other != code) {
            return Err(AnalysisError::setting(
                key,
                format!("column `{name}` has two reference levels: keep one"),
            ));
        }
    }
    Ok(found)
}
