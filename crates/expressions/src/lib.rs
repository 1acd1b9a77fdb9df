//! Parses and evaluates SQL-like expressions over one row of a table.
//!
//! [`Expression::check`] finds type errors from the types of the columns alone. Evaluation cannot fail, so an expression
//! cannot test one row by failing. Results have the same bits on every platform.

pub mod calendar;
mod evaluate;
mod parse;
mod tokens;
mod tree;
mod types;
mod value;

pub use types::Type;
pub use value::Value;

use tree::{Node, Operator};

/// The most characters in an expression.
pub const MAX_LENGTH: usize = 2_000;
/// The most levels in an expression. Each operator of a chain such as `a + b + c` adds one.
pub const MAX_DEPTH: usize = 64;

/// Why an expression is invalid. The message quotes nothing but the expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ExpressionError(String);

/// A parsed expression.
#[derive(Debug, Clone, PartialEq)]
pub struct Expression {
    text: String,
    columns: Vec<String>,
    root: Node,
}

impl Expression {
    /// Parses an expression, and checks it as far as that is possible without the types of its columns.
    pub fn parse(text: &str) -> Result<Self, ExpressionError> {
        let (root, columns) = parse::parse(text)?;
        let expression = Self { text: text.to_owned(), columns, root };
        expression.check(&[])?;
        Ok(expression)
    }

    /// Creates the expression that reads one column, whatever characters its name has.
    pub fn from_column(name: &str) -> Self {
        let text = format!("\"{}\"", name.replace('"', "\"\""));
        Self { text, columns: vec![name.to_owned()], root: Node::Column(0) }
    }

    /// Returns the columns that the expression reads, in order of first use.
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// Returns the column's name if the expression is nothing but a column.
    pub fn as_column(&self) -> Option<&str> {
        if let Node::Column(index) = self.root { Some(&self.columns[index]) } else { None }
    }

    /// Returns the type of the result, given the types of [`Self::columns`]. Types beyond `types` are unknown.
    pub fn check(&self, types: &[Type]) -> Result<Type, ExpressionError> {
        types::TypeChecker { names: &self.columns, types }.check(&self.root)
    }

    /// Like [`Self::check`], but also requires the result to be true or false.
    pub fn check_condition(&self, types: &[Type]) -> Result<(), ExpressionError> {
        types::TypeChecker { names: &self.columns, types }.require(&self.root, Type::Boolean)
    }

    /// Evaluates the expression on the values of [`Self::columns`]. An undefined operation gives a missing value.
    pub fn evaluate<'a>(&'a self, row: &[Value<'a>]) -> Value<'a> {
        evaluate::evaluate(&self.root, evaluate::Row::Values(row))
    }

    /// Like [`Self::evaluate`], for numbers. NaN is a missing value, and true is 1.
    pub fn evaluate_numbers(&self, row: &[f64]) -> f64 {
        evaluate::evaluate(&self.root, evaluate::Row::Numbers(row)).number()
    }

    /// Returns the texts that the column at this index of [`Self::columns`] is tested to equal.
    pub fn compared_texts(&self, column: usize) -> Vec<&str> {
        let mut texts = Vec::new();
        let mut pending = vec![&self.root];
        while let Some(node) = pending.pop() {
            let Node::Apply(operator, operands) = node else { continue };
            let compared: Vec<&Node> = match operator {
                Operator::In | Operator::Same | Operator::NullIf => operands.iter().collect(),
                Operator::Switch => {
                    operands[1..].as_chunks().0.iter().map(|[when, _]| when).chain(&operands[..1]).collect()
                }
                _ => Vec::new(),
            };
            let compared: Vec<&Node> = compared.into_iter().flat_map(Node::results).collect();
            if compared.contains(&&Node::Column(column)) {
                texts.extend(compared.into_iter().filter_map(Node::as_text));
            }
            pending.extend(operands);
        }
        texts
    }
}

impl std::fmt::Display for Expression {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.text)
    }
}
