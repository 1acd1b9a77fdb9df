//! Evaluates an expression on one row, with SQL's three-valued logic.

use crate::text::{self, ComputedTexts};
use crate::{
    Value, calendar,
    tree::{Math, Node, Operator, branches},
};
use std::cmp::Ordering;

/// The values of an expression's columns.
#[derive(Clone, Copy)]
pub(crate) enum Row<'row, 'a> {
    Values(&'row [Value<'a>]),
    Numbers(&'row [f64]),
}

#[inline]
pub(crate) fn evaluate<'a>(node: &'a Node, row: Row<'_, 'a>, texts: &'a ComputedTexts) -> Value<'a> {
    match (node, row) {
        (Node::Constant(value), _) => *value,
        (Node::Text(text), _) => Value::Text(text),
        (Node::LongInteger(number, digits), _) => Value::Code(*number, digits),
        (Node::Column(index), Row::Values(values)) => values[*index],
        (Node::Column(index), Row::Numbers(numbers)) => Value::from_number(numbers[*index]),
        (Node::Apply(operator, operands), _) => apply(*operator, operands, row, texts).unwrap_or(Value::Null),
    }
}

/// Returns `None` if the result is missing.
fn apply<'a>(
    operator: Operator,
    operands: &'a [Node],
    row: Row<'_, 'a>,
    texts: &'a ComputedTexts,
) -> Option<Value<'a>> {
    let at = |index: usize| evaluate(&operands[index], row, texts);
    let all = || operands.iter().map(|node| evaluate(node, row, texts));
    let date = |index| if let Value::Date(days) = at(index) { Some(calendar::parts(days)) } else { None };
    let equal = |left: Value<'a>, right| left.compare(right).map(Ordering::is_eq);
    Some(match operator {
        Operator::Add => add(at(0), at(1), 1.0, texts)?,
        Operator::Subtract => add(at(0), at(1), -1.0, texts)?,
        Operator::Math(Math::Remainder) => remainder(at(0), at(1).number())?,
        Operator::Math(function) => {
            let (x, y) = (at(0).number(), if operands.len() > 1 { at(1).number() } else { 0.0 });
            // `pow` would turn some missing values into 1.
            (!x.is_nan() && !y.is_nan()).then(|| Value::from_number(calculate(function, x, y)))?
        }
        Operator::In => {
            let value = at(0);
            Value::Boolean(any((1..operands.len()).map(|index| equal(value, at(index))))?)
        }
        Operator::Same => {
            let (left, right) = (at(0), at(1));
            Value::Boolean(equal(left, right).unwrap_or(left == right))
        }
        Operator::Less => Value::Boolean(at(0).compare(at(1))?.is_lt()),
        Operator::Greater => Value::Boolean(at(0).compare(at(1))?.is_gt()),
        Operator::Between => {
            let value = at(0);
            let outside =
                [value.compare(at(1)).map(Ordering::is_lt), value.compare(at(2)).map(Ordering::is_gt)];
            Value::Boolean(!any(outside.into_iter())?)
        }
        Operator::Like { ignores_case } => {
            Value::Boolean(is_like(at(0).text()?, at(1).text()?, ignores_case))
        }
        Operator::And => Value::Boolean(!any(all().map(|value| Some(!value.truth()?)))?),
        Operator::Or => Value::Boolean(any(all().map(Value::truth))?),
        Operator::Not => Value::Boolean(!at(0).truth()?),
        Operator::Case | Operator::Switch => {
            let wanted = if operator == Operator::Switch { at(0) } else { Value::Boolean(true) };
            let (pairs, default) = branches(operator, operands);
            let chosen =
                pairs.iter().find(|[when, _]| equal(wanted, evaluate(when, row, texts)) == Some(true));
            evaluate(chosen.map_or(default, |[_, then]| then), row, texts)
        }
        Operator::Coalesce => all().find(|value| *value != Value::Null)?,
        Operator::NullIf => Some(at(0)).filter(|value| equal(*value, at(1)) != Some(true))?,
        Operator::Least | Operator::Greatest => {
            (1..operands.len()).map(at).try_fold(at(0), |best, next| {
                Some(if next.compare(best)?.is_lt() == (operator == Operator::Least) { next } else { best })
            })?
        }
        Operator::DatePart(part) => Value::Number(date(0)?[usize::from(part)].into()),
        Operator::YearsBetween => {
            let (from, to) = (date(0)?, date(1)?);
            let (first, last) = (from.min(to), from.max(to));
            let years = last[0] - first[0] - i32::from(last[1..] < first[1..]);
            Value::Number(if from <= to { years } else { -years }.into())
        }
        Operator::Left
        | Operator::Lower
        | Operator::Upper
        | Operator::Trim
        | Operator::Substring
        | Operator::Replace
        | Operator::Cast(_) => apply_to_text(operator, operands, row, texts)?,
    })
}

/// Is kept apart from [`apply`], whose stack frame every level of an expression needs.
fn apply_to_text<'a>(
    operator: Operator,
    operands: &'a [Node],
    row: Row<'_, 'a>,
    texts: &'a ComputedTexts,
) -> Option<Value<'a>> {
    let at = |index: usize| evaluate(&operands[index], row, texts);
    Some(match operator {
        Operator::Lower => texts.keep(at(0).text()?.to_lowercase().into()),
        Operator::Upper => texts.keep(at(0).text()?.to_uppercase().into()),
        Operator::Trim => {
            let removed = if operands.len() > 1 { at(1).text()? } else { " " };
            Value::Text(at(0).text()?.trim_matches(|character| removed.contains(character)))
        }
        Operator::Substring => {
            let length = if operands.len() > 2 { at(2).number() } else { f64::INFINITY };
            Value::Text(text::substring(at(0).text()?, at(1).number(), length)?)
        }
        Operator::Replace => texts.keep(text::replace(at(0).text()?, at(1).text()?, at(2).text()?)?),
        Operator::Cast(target) => target.apply(at(0), texts)?,
        Operator::Left => {
            let (text, length) = (at(0).text()?, Some(at(1).number()).filter(|length| *length >= 0.0)?);
            Value::Text(text.char_indices().nth(length as usize).map_or(text, |(end, _)| &text[..end]))
        }
        _ => return None,
    })
}

/// SQL's `OR`: true if any condition is, and otherwise unknown if any is.
fn any(conditions: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    let mut result = Some(false);
    for condition in conditions {
        if condition == Some(true) {
            return condition;
        }
        result = result.and(condition);
    }
    result
}

fn add<'a>(left: Value<'a>, right: Value<'a>, sign: f64, texts: &'a ComputedTexts) -> Option<Value<'a>> {
    let integer =
        |value: Value<'_>| {
            value.long_integer().or((value.number().fract() == 0.0 && value.number().abs() < 1e15)
                .then(|| value.number() as i128))
        };
    if left.long_integer().or(right.long_integer()).is_some()
        && let Some((left, right)) = integer(left).zip(integer(right))
    {
        let sum = if sign < 0.0 { left.checked_sub(right) } else { left.checked_add(right) }?;
        return Some(match sum as f64 {
            short if short.abs() < 1e15 => Value::Number(short),
            long => Value::Code(long, texts.keep(sum.to_string().into()).text()?),
        });
    }
    let date = |days: f64| calendar::RANGE.contains(&days).then(|| Value::Date(libm::floor(days)));
    match (left, right) {
        (Value::Date(end), Value::Date(start)) => (sign < 0.0).then_some(Value::Number(end - start)),
        (Value::Date(start), days) => date(start + sign * days.number()),
        (days, Value::Date(start)) if sign > 0.0 => date(start + days.number()),
        _ => Some(Value::from_number(left.number() + sign * right.number())),
    }
}

fn remainder(dividend: Value<'_>, divisor: f64) -> Option<Value<'static>> {
    Some(Value::from_number(match dividend.long_integer().filter(|_| divisor.fract() == 0.0) {
        Some(exact) => exact.checked_rem(divisor as i128)? as f64,
        None => calculate(Math::Remainder, dividend.number(), divisor),
    }))
}

fn calculate(function: Math, x: f64, y: f64) -> f64 {
    match function {
        Math::Multiply => x * y,
        Math::Divide => x / y,
        Math::Remainder => libm::fmod(x, y),
        Math::Power => libm::pow(x, y),
        Math::Round => {
            let scale = libm::exp10(libm::trunc(y.abs()));
            if y < 0.0 { libm::round(x / scale) * scale } else { libm::round(x * scale) / scale }
        }
        Math::Abs => x.abs(),
        Math::Floor => libm::floor(x),
        Math::Ceil => libm::ceil(x),
        Math::Sqrt => libm::sqrt(x),
        Math::Exp => libm::exp(x),
        Math::Ln => libm::log(x),
        Math::Log1p => libm::log1p(x),
        Math::Log2 => libm::log2(x),
        Math::Log10 => libm::log10(x),
    }
}

/// Matches `%` to any text and `_` to one character. Only the latest `%` is retried, so the time is not exponential.
fn is_like(text: &str, pattern: &str, ignores_case: bool) -> bool {
    let matches = |wanted: char, found: char| {
        wanted == '_' || wanted == found || ignores_case && wanted.to_lowercase().eq(found.to_lowercase())
    };
    let (mut text, mut pattern) = (text.chars(), pattern.chars());
    let mut retry = None;
    loop {
        let wanted = pattern.next();
        if wanted == Some('%') {
            retry = Some((text.clone(), pattern.clone()));
            continue;
        }
        match (wanted, text.next(), &mut retry) {
            (_, None, _) => return wanted.is_none(),
            (Some(wanted), Some(found), _) if matches(wanted, found) => {}
            (.., None) => return false,
            (.., Some(restart)) => {
                restart.0.next();
                (text, pattern) = restart.clone();
            }
        }
    }
}
