//! The syntax tree of the supported subset of SQL.

use crate::Value;

/// A node of the syntax tree.
#[derive(Debug, Clone, PartialEq)]
pub enum Node {
    /// A number, a date, a truth value or `NULL`.
    Constant(Value<'static>),
    /// A quoted text.
    Text(String),
    /// An integer with more digits than a float holds.
    LongInteger(f64, String),
    /// An index into the expression's columns.
    Column(usize),
    /// An operator with its operands.
    Apply(Operator, Vec<Node>),
}

/// An operator or a function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are named after their SQL")]
pub enum Operator {
    Add,
    Subtract,
    Math(Math),
    /// Whether the first operand equals any other. `=` has two operands.
    In,
    /// `IS NOT DISTINCT FROM`.
    Same,
    Less,
    Greater,
    Between,
    Like {
        ignores_case: bool,
    },
    And,
    Or,
    Not,
    /// Pairs of a condition and a result, and then the default.
    Case,
    /// A value, pairs of a candidate and a result, and then the default.
    Switch,
    Coalesce,
    NullIf,
    Least,
    Greatest,
    /// The year (0), month (1) or day (2).
    DatePart(u8),
    YearsBetween,
    Left,
    Lower,
    Upper,
    Trim,
    Substring,
    Replace,
    Cast(crate::text::CastType),
}

/// A function of one or two numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are named after their SQL")]
pub enum Math {
    Multiply,
    Divide,
    Remainder,
    Power,
    Round,
    Abs,
    Floor,
    Ceil,
    Sqrt,
    Exp,
    Ln,
    Log1p,
    Log2,
    Log10,
}

/// Each function's name, with its fewest and most arguments.
pub(crate) const FUNCTIONS: &[(&str, Operator, usize, usize)] = &[
    ("abs", Operator::Math(Math::Abs), 1, 1),
    ("ceil", Operator::Math(Math::Ceil), 1, 1),
    ("coalesce", Operator::Coalesce, 2, usize::MAX),
    ("day", Operator::DatePart(2), 1, 1),
    ("exp", Operator::Math(Math::Exp), 1, 1),
    ("floor", Operator::Math(Math::Floor), 1, 1),
    ("greatest", Operator::Greatest, 2, usize::MAX),
    ("least", Operator::Least, 2, usize::MAX),
    ("left", Operator::Left, 2, 2),
    ("ln", Operator::Math(Math::Ln), 1, 1),
    ("log", Operator::Math(Math::Ln), 1, 1),
    ("log10", Operator::Math(Math::Log10), 1, 1),
    ("log1p", Operator::Math(Math::Log1p), 1, 1),
    ("log2", Operator::Math(Math::Log2), 1, 1),
    ("lower", Operator::Lower, 1, 1),
    ("month", Operator::DatePart(1), 1, 1),
    ("nullif", Operator::NullIf, 2, 2),
    ("power", Operator::Math(Math::Power), 2, 2),
    ("replace", Operator::Replace, 3, 3),
    ("round", Operator::Math(Math::Round), 1, 2),
    ("sqrt", Operator::Math(Math::Sqrt), 1, 1),
    ("substr", Operator::Substring, 2, 3),
    ("substring", Operator::Substring, 2, 3),
    ("trim", Operator::Trim, 1, 2),
    ("upper", Operator::Upper, 1, 1),
    ("year", Operator::DatePart(0), 1, 1),
    ("years_between", Operator::YearsBetween, 2, 2),
];

impl Node {
    pub(crate) const NULL: Self = Self::Constant(Value::Null);

    pub(crate) fn as_text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    /// Returns the node without any `lower`, `upper` or `trim` of spaces around it.
    pub(crate) fn without_case(&self) -> &Self {
        match self {
            Self::Apply(Operator::Lower | Operator::Upper | Operator::Trim, operands)
                if operands.len() == 1 =>
            {
                operands[0].without_case()
            }
            _ => self,
        }
    }

    pub(crate) fn negated_if(self, is_negated: bool) -> Self {
        if is_negated { Self::Apply(Operator::Not, vec![self]) } else { self }
    }

    /// Returns the nodes whose values this node can pass on unchanged, or else the node itself.
    pub(crate) fn results(&self) -> Vec<&Self> {
        match self {
            Self::Apply(operator @ (Operator::Case | Operator::Switch), operands) => {
                let (pairs, default) = branches(*operator, operands);
                pairs.iter().map(|[_, then]| then).chain([default]).flat_map(Self::results).collect()
            }
            Self::Apply(Operator::Coalesce, operands) => operands.iter().flat_map(Self::results).collect(),
            Self::Apply(Operator::NullIf, operands) => operands[0].results(),
            _ => vec![self],
        }
    }
}

/// Splits the operands of either form of `CASE` into its `WHEN … THEN` pairs and its default.
pub(crate) fn branches(operator: Operator, operands: &[Node]) -> (&[[Node; 2]], &Node) {
    let (pairs, default) = operands[usize::from(operator == Operator::Switch)..].as_chunks();
    (pairs, &default[0])
}
