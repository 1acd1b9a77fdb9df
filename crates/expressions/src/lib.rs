//! Parses and evaluates SQL-like expressions over one row of a table.
//!
//! [`Expression::check`] finds type errors from the types of the columns alone. Evaluation cannot fail, so an expression
//! cannot test one row by failing. Results have the same bits on every platform.

pub mod calendar;
mod cut;
mod evaluate;
mod fallthrough;
mod parse;
mod text;
mod tokens;
mod tree;
mod types;
mod value;

pub use text::CastType;
pub use tree::{Math, Node, Operator};
pub use types::Type;
pub use value::Value;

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
    texts: text::ComputedTexts,
}

impl Expression {
    /// Returns the syntax tree.
    pub fn syntax_tree(&self) -> &Node {
        &self.root
    }

    /// Parses an expression, and checks it as far as that is possible without the types of its columns.
    pub fn parse(text: &str) -> Result<Self, ExpressionError> {
        let (root, columns) = parse::parse(text)?;
        let expression = Self { text: text.to_owned(), columns, root, texts: text::ComputedTexts::default() };
        expression.check(&[])?;
        Ok(expression)
    }

    /// Creates the expression that reads one column, whatever characters its name has.
    pub fn from_column(name: &str) -> Self {
        let text = format!("\"{}\"", name.replace('"', "\"\""));
        Self {
            text,
            columns: vec![name.to_owned()],
            root: Node::Column(0),
            texts: text::ComputedTexts::default(),
        }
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
        evaluate::evaluate(&self.root, evaluate::Row::Values(row), &self.texts)
    }

    /// Like [`Self::evaluate`], for numbers. NaN is a missing value, and true is 1.
    pub fn evaluate_numbers(&self, row: &[f64]) -> f64 {
        evaluate::evaluate(&self.root, evaluate::Row::Numbers(row), &self.texts).number()
    }

    /// Returns the texts that the column at this index of [`Self::columns`] is tested to equal.
    pub fn compared_texts(&self, column: usize) -> Vec<&str> {
        self.compared_with(column, Node::results).filter_map(Node::as_text).collect()
    }

    /// Returns the texts and numbers that a column itself is tested to equal, which leaves out those of `coalesce` or `CASE`.
    pub fn compared_constants(&self, column: usize) -> Vec<Value<'_>> {
        let constants =
            self.compared_with(column, |node| vec![node.without_case()]).filter_map(|node| match node {
                Node::Text(text) if !text.is_empty() => Some(Value::Text(text)),
                Node::Constant(number @ Value::Number(_)) => Some(*number),
                _ => None,
            });
        constants.collect()
    }

    /// Returns the patterns that a column is matched with by `LIKE`.
    pub fn patterns(&self, column: usize) -> Vec<&str> {
        let likes = self.operations().filter(|(operator, operands)| {
            matches!(operator, Operator::Like { .. }) && operands[0] == Node::Column(column)
        });
        likes.filter_map(|(_, operands)| operands[1].as_text()).collect()
    }

    /// Returns whether the result depends on how a column's cells are written, and not only on their numeric value.
    pub fn reads_as_text(&self, column: usize) -> bool {
        let fits = |kind| self.check(&[vec![Type::Unknown; column], vec![kind]].concat()).is_ok();
        let is_cast = |(operator, operands): (Operator, &[Node])| {
            matches!(operator, Operator::Cast(_)) && operands[0].results().contains(&&Node::Column(column))
        };
        !fits(Type::Number) && fits(Type::Code) || self.operations().any(is_cast)
    }

    /// Returns whether a column is ordered alphabetically, as in `icd < '460'`.
    pub fn orders_as_text(&self, column: usize) -> bool {
        self.operations().any(|(operator, operands)| {
            matches!(operator, Operator::Less | Operator::Greater | Operator::Between)
                && operands.contains(&Node::Column(column))
                && operands.iter().any(|node| node.as_text().is_some())
        })
    }

    /// Returns the labels of the intervals in their order, if the expression is a call of `cut`.
    pub fn cut_labels(&self) -> Option<Vec<&str>> {
        let (name, _) =
            self.text.trim_start_matches(|c: char| c == '(' || c.is_whitespace()).split_once('(')?;
        let mut labels: Vec<&str> = Vec::new();
        for label in self.root.results().into_iter().filter_map(Node::as_text) {
            labels.extend((!labels.contains(&label)).then_some(label));
        }
        (name.trim().eq_ignore_ascii_case("cut") && !labels.is_empty()).then_some(labels)
    }

    fn operations(&self) -> impl Iterator<Item = (Operator, &[Node])> {
        let mut pending = vec![&self.root];
        std::iter::from_fn(move || {
            loop {
                if let Node::Apply(operator, operands) = pending.pop()? {
                    pending.extend(operands);
                    return Some((*operator, operands.as_slice()));
                }
            }
        })
    }

    fn compared_with(&self, column: usize, expand: fn(&Node) -> Vec<&Node>) -> impl Iterator<Item = &Node> {
        self.operations().flat_map(move |(operator, operands)| {
            let compared: Vec<&Node> = match operator {
                Operator::In | Operator::Same | Operator::NullIf => operands.iter().collect(),
                Operator::Switch => {
                    operands[1..].as_chunks().0.iter().map(|[when, _]| when).chain(&operands[..1]).collect()
                }
                _ => Vec::new(),
            };
            let compared: Vec<&Node> = compared.into_iter().flat_map(expand).collect();
            if compared.contains(&&Node::Column(column)) { compared } else { Vec::new() }
        })
    }
}

impl std::fmt::Display for Expression {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.text)
    }
}

/// Returns whether a text is a number that a float would print otherwise, such as `250.10`. A leading zero makes it no number.
pub fn is_respelled(text: &str) -> bool {
    let is_padded = text.starts_with('0') && text[1..].starts_with(|next: char| next.is_ascii_digit());
    !is_padded
        && text.starts_with(|first: char| first.is_ascii_digit())
        && text.parse::<f64>().is_ok_and(|number| number.to_string() != text)
}
