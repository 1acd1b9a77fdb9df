//! Binds a formula to the agreed columns.

use std::sync::Arc;

use super::{
    Formula, Quantity, Regressor, RegressorKind, Response, factor, invalid, syntax::Node, terms::Expansion,
};
use crate::{AnalysisError, ColumnKind, Context, variables::Variable};

/// One variable of a term.
#[derive(Debug, Clone)]
pub(crate) struct CodedRegressor {
    pub(crate) regressor: Arc<Regressor>,
    /// Whether a factor has no indicator for its reference level in this term.
    pub(crate) omits_reference: bool,
}

/// The right side of a model.
#[derive(Debug, Default)]
pub(crate) struct ModelTerms {
    pub(crate) formula: Option<String>,
    /// Each column for which the formula sets a reference level, with that level.
    pub(crate) references: Vec<(String, String)>,
    pub(crate) has_intercept: bool,
    /// The variables that each term multiplies.
    pub(crate) terms: Vec<Vec<CodedRegressor>>,
    pub(crate) offsets: Vec<Quantity>,
    /// Every condition in the formula, also within arithmetic. Each selects rows as a filter does.
    pub(crate) conditions: Vec<Regressor>,
}

impl ModelTerms {
    /// Creates the main effects of some columns.
    pub(crate) fn from_columns(
        context: &Context,
        columns: &[usize],
        has_intercept: bool,
    ) -> Result<Self, AnalysisError> {
        let term = |&column: &usize| {
            Ok(vec![CodedRegressor {
                regressor: Arc::new(Regressor::from_column(context, column)?),
                omits_reference: true,
            }])
        };
        Ok(Self {
            has_intercept,
            terms: columns.iter().map(term).collect::<Result<_, _>>()?,
            ..Self::default()
        })
    }
}

impl Formula {
    fn computed_responses(&self) -> Vec<&Node> {
        match &self.response {
            Response::Computed(outcome) => vec![outcome],
            Response::Binomial(successes, totals) => vec![successes, totals],
            _ => Vec::new(),
        }
    }

    /// Returns a transformed outcome, or the successes and totals of `cbind()`. Other left sides give nothing.
    pub(crate) fn bind_response(&self, context: &Context) -> Result<Vec<Quantity>, AnalysisError> {
        self.computed_responses().into_iter().map(|node| Quantity::numeric(node, context)).collect()
    }

    /// Binds the right side. `.` stands for the columns outside `reserved`. A model that does not allow an intercept is coded
    /// as if it had one, because a baseline hazard takes its place.
    pub(crate) fn bind(
        &self,
        context: &Context,
        reserved: &[usize],
        allows_intercept: bool,
    ) -> Result<ModelTerms, AnalysisError> {
        let find_all = |names: Vec<&str>| -> Result<Vec<usize>, AnalysisError> {
            names.into_iter().map(|name| context.find("formula", name)).collect()
        };
        find_all(self.columns())?;
        let marked = find_all(self.categorical_columns())?;
        if let Some(column) =
            marked.iter().map(|&at| &context.columns[at]).find(|column| column.levels().is_empty())
        {
            return Err(invalid(format!(
                "column `{}` is numeric: list its values in [data.variables]",
                column.name
            )));
        }
        let strata = find_all(self.strata.iter().map(String::as_str).collect())?;
        let others = context.select(&[], &[reserved, &strata].concat())?;
        let dot: Vec<Node> = others.iter().map(|&at| Node::Name(context.columns[at].name.clone())).collect();
        let canonical = |node: &Node| canonical(node, context, &marked);
        let mut expansion = Expansion::new(&self.right, &dot, &canonical).map_err(invalid)?;
        let mut model = ModelTerms {
            formula: Some(self.text.clone()),
            references: self.references().map(|(name, level)| (name.clone(), level.clone())).collect(),
            has_intercept: allows_intercept && self.has_intercept,
            ..ModelTerms::default()
        };
        for function in ["strata", "cluster"] {
            expansion.remove_special(function).map_err(invalid)?;
        }
        let offsets = expansion.remove_special("offset").map_err(invalid)?;
        for offset in &offsets {
            model.offsets.push(Quantity::numeric(offset.only_argument().map_err(invalid)?, context)?);
        }

        let mut bound: Vec<Option<Arc<Regressor>>> = vec![None; expansion.variables.len()];
        let mut replaces_intercept = allows_intercept && !self.has_intercept;
        for (index, variables) in expansion.terms.iter().enumerate() {
            let mut term = Vec::new();
            for &variable in variables {
                let regressor = Arc::clone(match &mut bound[variable] {
                    Some(regressor) => regressor,
                    empty => {
                        empty.insert(Arc::new(self.bind_regressor(&expansion.variables[variable], context)?))
                    }
                });
                let has_all_levels = regressor.is_factor() && std::mem::take(&mut replaces_intercept);
                term.push(CodedRegressor {
                    regressor,
                    omits_reference: !has_all_levels && expansion.has_margin(index, variable),
                });
            }
            model.terms.push(term);
        }

        let used =
            expansion.variables.iter().zip(&bound).filter(|(_, bound)| bound.is_some()).map(|(node, _)| node);
        for node in used.chain(&offsets).chain(self.computed_responses()).flat_map(Node::descendants) {
            if node.is_logical() {
                model.conditions.push(Regressor::new(node, context)?);
            }
        }
        Ok(model)
    }

    fn bind_regressor(&self, node: &Node, context: &Context) -> Result<Regressor, AnalysisError> {
        let regressor = Regressor::new(node, context)?;
        if let RegressorKind::Number(column) | RegressorKind::Category(column) = regressor.kind
            && self.outcome_column().is_some_and(|outcome| context.find("formula", outcome) == Ok(column))
        {
            return Err(invalid(format!(
                "the outcome `{node}` is also a term: remove it from the right side"
            )));
        }
        Ok(regressor)
    }
}

/// Gives a column the name that it has in the schema. `marked` has the columns that the formula makes categorical.
fn canonical(node: &Node, context: &Context, marked: &[usize]) -> Node {
    let (name, is_factor) = match (node, factor(node)) {
        (Node::Name(name), _) => (name.clone(), false),
        (_, Ok(Some((name, _)))) => (name, true),
        _ => return node.clone(),
    };
    let Ok(index) = context.find("formula", &name) else { return node.clone() };
    let column = &context.columns[index];
    // In `factor(week) + week:dose`, the second `week` is still a number.
    let is_number = !is_factor
        && marked.contains(&index)
        && column.kind != ColumnKind::YesNo
        && Variable::numeric(context, "formula", &name).is_ok();
    let node = Node::Name(column.name.clone());
    if is_number { Node::call("as.numeric", node) } else { node }
}
