//! The linear predictor of a regression, with the transformations in its formula.
//!
//! A condition is 1 or 0. An undefined value is NaN, and follows the three-valued logic of expressions.

use super::graph::{Graph, Tensor};
use analyses::{
    formula::{Shape, Spline},
    glm::Family,
    model_structure::{Factor, ProductTerm},
    variables::Reading,
};
use expressions::{Math, Node, Operator};

/// Returns one column, with the logit of a logistic model or the mean of any other.
pub(super) fn scores(
    graph: &Graph,
    family: Family,
    terms: &[ProductTerm],
    values: &[Tensor],
) -> Result<Tensor, String> {
    let product = |term: &ProductTerm| {
        term.factors.iter().try_fold(graph.double(term.coefficient), |product, factor| {
            Ok(graph.apply("Mul", [product, evaluate_factor(graph, factor, values)?]))
        })
    };
    let products: Vec<Tensor> = terms.iter().map(product).collect::<Result<_, String>>()?;
    let missing = values.iter().map(|values| graph.zero_or_nan(*values));
    let predictor = graph.sum(products.into_iter().chain(missing));
    Ok(graph.to_column(if family == Family::Poisson { graph.apply("Exp", [predictor]) } else { predictor }))
}

fn evaluate_factor(graph: &Graph, factor: &Factor, values: &[Tensor]) -> Result<Tensor, String> {
    Ok(match factor {
        Factor::Column(index, Reading::Unchanged) => values[*index],
        Factor::Column(index, Reading::Levels(numbers)) => graph.look_up(numbers, values[*index]),
        Factor::Column(index, Reading::Equals(number)) => {
            compare(graph, "Equal", values[*index], graph.double(*number))
        }
        Factor::Logarithm(index) => graph.apply("Log", [values[*index]]),
        Factor::Computed { expression, inputs, shape } => {
            let inputs: Vec<Tensor> =
                inputs.iter().map(|input| evaluate_factor(graph, input, values)).collect::<Result<_, _>>()?;
            let value = evaluate(graph, expression.syntax_tree(), &inputs)?;
            match shape {
                Shape::Power(degree) => {
                    (1..*degree).fold(value, |power, _| graph.apply("Mul", [power, value]))
                }
                Shape::Complement => not(graph, value),
                Shape::Spline(spline) => evaluate_spline(graph, spline, value),
            }
        }
    })
}

fn evaluate_spline(graph: &Graph, spline: &Spline, x: Tensor) -> Tensor {
    let Spline(pieces) = spline;
    let piece = graph.sum(
        pieces.iter().skip(1).map(|(start, _)| graph.indicator("GreaterOrEqual", x, graph.double(*start))),
    );
    let starts: Vec<f64> = pieces.iter().map(|(start, _)| *start).collect();
    let distance = graph.apply("Sub", [x, graph.look_up(&starts, piece)]);
    (0..4).rev().fold(graph.double(0.0), |sum, power| {
        let coefficients: Vec<f64> = pieces.iter().map(|(_, cubic)| cubic[power]).collect();
        graph.apply("Add", [graph.apply("Mul", [sum, distance]), graph.look_up(&coefficients, piece)])
    })
}

/// Covers the operations into which formulas are translated.
fn evaluate(graph: &Graph, node: &Node, columns: &[Tensor]) -> Result<Tensor, String> {
    let unsupported = |what: &dyn std::fmt::Debug| {
        format!("its formula uses {what:?}, which the graph cannot express; use `starling predict`")
    };
    let (operator, operands) = match node {
        Node::Constant(value) => return Ok(graph.double(value.number())),
        Node::LongInteger(number, _) => return Ok(graph.double(*number)),
        Node::Column(index) => return Ok(columns[*index]),
        Node::Text(text) => return Err(unsupported(text)),
        Node::Apply(operator, operands) => (*operator, operands),
    };
    let operands: Vec<Tensor> =
        operands.iter().map(|operand| evaluate(graph, operand, columns)).collect::<Result<_, _>>()?;
    Ok(match (operator, &operands[..]) {
        (Operator::Add, &[x, y]) => graph.finite(graph.apply("Add", [x, y])),
        (Operator::Subtract, &[x, y]) => graph.finite(graph.apply("Sub", [x, y])),
        (Operator::Math(function), _) => {
            graph.finite(calculate(graph, function, &operands).ok_or_else(|| unsupported(&function))?)
        }
        (Operator::In, &[x, ref others @ ..]) => {
            any(graph, others.iter().map(|other| compare(graph, "Equal", x, *other)))
        }
        (Operator::Less, &[x, y]) => compare(graph, "Less", x, y),
        (Operator::Greater, &[x, y]) => compare(graph, "Greater", x, y),
        (Operator::Not, &[x]) => not(graph, x),
        (Operator::Or, all) => any(graph, all.iter().copied()),
        (Operator::And, all) => not(graph, any(graph, all.iter().map(|condition| not(graph, *condition)))),
        (Operator::Least, &[x, y]) => unless_undefined(graph, graph.apply("Min", [x, y]), x, y),
        (Operator::Greatest, &[x, y]) => unless_undefined(graph, graph.apply("Max", [x, y]), x, y),
        (Operator::Switch, &[x, ref pairs @ .., default]) => {
            pairs.as_chunks().0.iter().rev().fold(default, |otherwise, &[when, then]| {
                graph.apply("Where", [graph.apply("Equal", [x, when]), then, otherwise])
            })
        }
        _ => return Err(unsupported(&operator)),
    })
}

fn calculate(graph: &Graph, function: Math, operands: &[Tensor]) -> Option<Tensor> {
    // The logarithm of a power of the base must be an integer, because `floor` may follow.
    let logarithm = |x: Tensor, base: f64| {
        let value = graph.apply("Div", [graph.apply("Log", [x]), graph.double(base.ln())]);
        let nearest = graph.apply("Round", [value]);
        let is_power = graph.apply("Equal", [graph.apply("Pow", [graph.double(base), nearest]), x]);
        graph.apply("Where", [is_power, nearest, value])
    };
    Some(match (function, operands) {
        (Math::Multiply, &[x, y]) => graph.apply("Mul", [x, y]),
        (Math::Divide, &[x, y]) => graph.apply("Div", [x, y]),
        (Math::Power, &[x, y]) => unless_undefined(graph, graph.apply("Pow", [x, y]), x, y),
        (Math::Abs, &[x]) => graph.apply("Abs", [x]),
        (Math::Floor, &[x]) => graph.apply("Floor", [x]),
        (Math::Ceil, &[x]) => graph.apply("Ceil", [x]),
        (Math::Sqrt, &[x]) => graph.apply("Sqrt", [x]),
        (Math::Exp, &[x]) => graph.apply("Exp", [x]),
        (Math::Ln, &[x]) => graph.apply("Log", [x]),
        (Math::Log1p, &[x]) => graph.apply("Log", [graph.apply("Add", [x, graph.double(1.0)])]),
        (Math::Log2, &[x]) => logarithm(x, 2.0),
        (Math::Log10, &[x]) => logarithm(x, 10.0),
        _ => return None,
    })
}

/// Returns `result`, or NaN if an operand is NaN.
fn unless_undefined(graph: &Graph, result: Tensor, x: Tensor, y: Tensor) -> Tensor {
    graph.sum([result, graph.zero_or_nan(x), graph.zero_or_nan(y)])
}

fn compare(graph: &Graph, operator: &str, x: Tensor, y: Tensor) -> Tensor {
    unless_undefined(graph, graph.indicator(operator, x, y), x, y)
}

fn not(graph: &Graph, condition: Tensor) -> Tensor {
    graph.apply("Sub", [graph.double(1.0), condition])
}

/// Is true if any condition is, and otherwise undefined if any is.
fn any(graph: &Graph, conditions: impl Iterator<Item = Tensor>) -> Tensor {
    let one = graph.double(1.0);
    conditions.fold(graph.double(0.0), |x, y| {
        let is_true = graph.apply("Or", [x, y].map(|condition| graph.apply("Equal", [condition, one])));
        graph.apply("Where", [is_true, one, graph.apply("Add", [x, y])])
    })
}
