//! Finds the missing values through which a row reaches the `ELSE` of a `CASE`. R would give such a row no value.

use crate::{
    Expression, Value,
    evaluate::{Row, evaluate},
    tree::{Node, Operator, branches},
};

impl Expression {
    /// Returns the indices of the columns that could send a row to an `ELSE`, and that are not tested for `NULL`.
    pub fn unguarded_columns(&self) -> Vec<usize> {
        let is_tested = |column: usize| {
            self.operations().any(|(operator, operands)| {
                operator == Operator::Same
                    && operands.contains(&Node::NULL)
                    && operands.iter().any(|operand| reads(operand, column))
            })
        };
        let is_in_condition = |column: usize| {
            self.operations().any(|(operator, operands)| {
                matches!(operator, Operator::Case | Operator::Switch)
                    && *branches(operator, operands).1 != Node::NULL
                    && operands.iter().any(|operand| reads(operand, column))
            })
        };
        (0..self.columns.len()).filter(|column| is_in_condition(*column) && !is_tested(*column)).collect()
    }

    /// Returns whether a row gets a value from an `ELSE`, after a condition was unknown because of this column. The column
    /// need not be missing itself, as in `nullif(bmi, 999) < 25`.
    pub fn falls_through<'a>(&'a self, row: &[Value<'a>], column: usize) -> bool {
        self.reaches_default(&self.root, row, column) && self.evaluate(row) != Value::Null
    }

    /// Returns whether a node has no value, and the innermost part without a value reads the column.
    fn is_missing_through<'a>(&'a self, node: &'a Node, row: &[Value<'a>], column: usize) -> bool {
        let is_missing = |node: &'a Node| evaluate(node, Row::Values(row), &self.texts) == Value::Null;
        if !is_missing(node) {
            return false;
        }
        let Node::Apply(_, operands) = node else { return reads(node, column) };
        let mut missing =
            operands.iter().filter(|operand| **operand != Node::NULL && is_missing(operand)).peekable();
        if missing.peek().is_none() {
            return reads(node, column);
        }
        missing.any(|operand| self.is_missing_through(operand, row, column))
    }

    fn reaches_default<'a>(&'a self, node: &'a Node, row: &[Value<'a>], column: usize) -> bool {
        let Node::Apply(operator, operands) = node else { return false };
        if !matches!(operator, Operator::Case | Operator::Switch) {
            return operands.iter().any(|operand| self.reaches_default(operand, row, column));
        }
        let value = |node: &'a Node| evaluate(node, Row::Values(row), &self.texts);
        let subject = (*operator == Operator::Switch).then(|| &operands[0]);
        let wanted = subject.map_or(Value::Boolean(true), value);
        let (pairs, default) = branches(*operator, operands);
        let mut is_unknown = false;
        for [when, then] in pairs {
            match wanted.compare(value(when)) {
                Some(order) if order.is_eq() => return self.reaches_default(then, row, column),
                Some(_) => {}
                None => {
                    is_unknown |= subject
                        .into_iter()
                        .chain([when])
                        .any(|test| self.is_missing_through(test, row, column));
                }
            }
        }
        is_unknown && value(default) != Value::Null || self.reaches_default(default, row, column)
    }
}

fn reads(node: &Node, column: usize) -> bool {
    match node {
        Node::Column(index) => *index == column,
        Node::Apply(_, operands) => operands.iter().any(|operand| reads(operand, column)),
        _ => false,
    }
}
