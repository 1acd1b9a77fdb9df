//! Checks the types of an expression without looking at any row.

use crate::{
    ExpressionError, Value,
    tree::{Node, Operator, branches},
};

/// The type of a column or an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    /// Not known, or always missing. It fits everywhere.
    Unknown,
    /// Numbers.
    Number,
    /// Yes or no. It can also be used as a number or as text.
    Boolean,
    /// Dates.
    Date,
    /// Text.
    Text,
    /// Categories that are written as numbers. They can be used as numbers or as text.
    Code,
}

impl Type {
    /// Returns the type that can hold the values of both.
    fn common(self, other: Self) -> Option<Self> {
        match (self, other) {
            _ if self == other => Some(self),
            (Self::Unknown, known) | (known, Self::Unknown) => Some(known),
            (Self::Date, _) | (_, Self::Date) | (Self::Number, Self::Text) | (Self::Text, Self::Number) => {
                None
            }
            (Self::Text, _) | (_, Self::Text) => Some(Self::Text),
            _ => Some(Self::Number),
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Unknown => "a value",
            Self::Number => "a number",
            Self::Boolean => "yes or no",
            Self::Date => "a date",
            Self::Text => "text",
            Self::Code => "a code",
        }
    }
}

pub(crate) struct TypeChecker<'a> {
    pub(crate) names: &'a [String],
    pub(crate) types: &'a [Type],
}

impl TypeChecker<'_> {
    pub(crate) fn check(&self, node: &Node) -> Result<Type, ExpressionError> {
        let (operator, operands) = match node {
            Node::Constant(value) => return Ok(value.kind()),
            Node::Text(_) => return Ok(Type::Text),
            Node::LongInteger(..) => return Ok(Type::Number),
            Node::Column(index) => return Ok(self.types.get(*index).copied().unwrap_or(Type::Unknown)),
            Node::Apply(operator, operands) => (*operator, operands),
        };
        let all = |expected, result| {
            operands.iter().try_for_each(|node| self.require(node, expected)).map(|()| result)
        };
        match operator {
            Operator::Add | Operator::Subtract => self.sum(operator, &operands[0], &operands[1]),
            Operator::Math(_) => all(Type::Number, Type::Number),
            Operator::And | Operator::Or | Operator::Not => all(Type::Boolean, Type::Boolean),
            Operator::Like { .. } => all(Type::Text, Type::Boolean),
            Operator::DatePart(_) | Operator::YearsBetween => all(Type::Date, Type::Number),
            Operator::Left | Operator::Substring => {
                self.require(&operands[0], Type::Text)?;
                operands[1..]
                    .iter()
                    .try_for_each(|node| self.require(node, Type::Number))
                    .map(|()| Type::Text)
            }
            Operator::Lower | Operator::Upper | Operator::Trim | Operator::Replace => {
                all(Type::Text, Type::Text)
            }
            Operator::Cast(target) => match (self.check(&operands[0])?, target.result()) {
                (found @ Type::Date, Type::Number)
                | (found @ (Type::Number | Type::Boolean | Type::Code), Type::Date) => {
                    Err(ExpressionError(format!(
                        "cannot cast {} to {}",
                        self.describe(&operands[0], found),
                        target.result().noun()
                    )))
                }
                (Type::Date, Type::Text) => Err(ExpressionError(
 "cannot cast a date to text, because dates have no time of day: use `year`, `month` or `day`".to_owned())),
 (_, result) => Ok(result),
            },
            Operator::In | Operator::Less | Operator::Greater | Operator::Between => {
                let kind = self.comparison(&Vec::from_iter(operands))?;
                // Numbers or dates with stray words among them would be ordered alphabetically.
                if kind == Type::Text
                    && operator != Operator::In
                    && operands.iter().all(|node| node.as_text().is_none())
                {
                    return Err(ExpressionError(
                        "expected numbers or dates on both sides of `<` or `>`, found text".to_owned(),
                    ));
                }
                Ok(Type::Boolean)
            }
            Operator::Same => self.common(&Vec::from_iter(operands)).map(|_| Type::Boolean),
            Operator::Coalesce | Operator::NullIf | Operator::Least | Operator::Greatest => {
                self.common(&Vec::from_iter(operands))
            }
            Operator::Case | Operator::Switch => {
                let (pairs, default) = branches(operator, operands);
                let mut tests = pairs.iter().map(|[when, _]| when);
                if operator == Operator::Switch {
                    self.comparison(&operands[..1].iter().chain(tests).collect::<Vec<_>>())?;
                } else {
                    tests.try_for_each(|when| self.require(when, Type::Boolean))?;
                }
                self.common(&pairs.iter().map(|[_, then]| then).chain([default]).collect::<Vec<_>>())
            }
        }
    }

    pub(crate) fn require(&self, node: &Node, expected: Type) -> Result<(), ExpressionError> {
        let found = self.check(node)?;
        if found.common(expected) == Some(expected) {
            return Ok(());
        }
        let needed = if expected == Type::Boolean { "a condition such as `x = 1`" } else { expected.noun() };
        Err(ExpressionError(format!("expected {needed}, found {}", self.describe(node, found))))
    }

    fn sum(&self, operator: Operator, left: &Node, right: &Node) -> Result<Type, ExpressionError> {
        match (self.check(left)?, operator, self.check(right)?) {
            (Type::Date | Type::Unknown, Operator::Subtract, Type::Date) => Ok(Type::Number),
            (first @ Type::Text, _, second)
            | (first, _, second @ Type::Text)
            | (first @ Type::Date, _, second @ Type::Date)
            | (first, Operator::Subtract, second @ Type::Date) => Err(ExpressionError(format!(
                "cannot add or subtract {} and {}",
                self.describe(left, first),
                self.describe(right, second)
            ))),
            (Type::Unknown, ..) | (.., Type::Unknown) => Ok(Type::Unknown),
            (Type::Date, ..) | (.., Type::Date) => Ok(Type::Date),
            _ => Ok(Type::Number),
        }
    }

    /// Also rejects comparisons that have the same result in every row.
    fn comparison(&self, operands: &[&Node]) -> Result<Type, ExpressionError> {
        if operands.contains(&&Node::NULL) {
            return Err(ExpressionError(
                "a comparison with NULL is never true: use IS NULL or IS NOT NULL".to_owned(),
            ));
        }
        for text in operands.iter().filter_map(|node| node.as_text()) {
            let function = match operands[0] {
                Node::Apply(Operator::Lower, _) if text.contains(char::is_uppercase) => "lower",
                Node::Apply(Operator::Upper, _) if text.contains(char::is_lowercase) => "upper",
                _ => continue,
            };
            return Err(ExpressionError(format!(
                "`{function}` never gives '{text}': write it in {function} case"
            )));
        }
        let is_answer =
            |node: &&&Node| matches!(node, Node::Column(at) if self.types.get(*at) == Some(&Type::Boolean));
        let is_other_code = |node: &&Node| matches!(node, Node::Constant(Value::Number(code)) if *code > 1.0);
        if let Some(answer) = operands.iter().find(is_answer).filter(|_| operands.iter().any(is_other_code)) {
            let answer = self.describe(answer, Type::Boolean);
            return Err(ExpressionError(format!("cannot compare {answer} with a number above 1")));
        }
        self.common(operands)
    }

    fn common(&self, operands: &[&Node]) -> Result<Type, ExpressionError> {
        let (mut common, mut example) = (Type::Unknown, operands[0]);
        for node in operands {
            let found = self.check(node)?;
            let wider = common.common(found).ok_or_else(|| {
                let (first, second) = (self.describe(example, common), self.describe(node, found));
                ExpressionError(format!("cannot compare or combine {first} with {second}"))
            })?;
            if wider != common {
                (common, example) = (wider, node);
            }
        }
        Ok(common)
    }

    fn describe(&self, node: &Node, kind: Type) -> String {
        match node {
            Node::Column(index) => format!("`{}` ({})", self.names[*index], kind.noun()),
            Node::Text(text) => format!("the text '{text}'"),
            _ => kind.noun().to_owned(),
        }
    }
}
