//! An interpreter for vector formulas. A formula is a list of operations, each of which uses only earlier
//! results. It has no jumps, so its cost is known in advance, and it can only do arithmetic on its inputs.
//!
//! Vectors are computed in cache-sized blocks, so a formula of any length reads and writes each vector once.
//! Numbers are `f64` and are rounded when combined with a vector. Every sum has a fixed order and powers come
//! from `libm`, so results are bit-identical on every machine.

use super::{
    error::FormulaError,
    round_inputs::{Noise, is_round_input},
};
use crate::Scalar;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// Number of elements computed at a time.
const BLOCK: usize = 1024;
/// Maximum number of operations in a formula.
pub(super) const NODES_MAX: usize = 4096;
/// Maximum number of operations in a method, including those that each dot product recomputes.
pub(super) const WORK_MAX: usize = 4 * NODES_MAX;

/// One operation. Its operands are indices of earlier operations.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Vec<Value>", into = "Vec<Value>")]
pub enum FormulaNode {
    /// A named input vector.
    Vector(String),
    /// A named input number.
    Number(String),
    /// A constant number.
    Constant(f64),
    /// The dot product of two vectors.
    Dot(usize, usize),
    /// One number raised to the power of another.
    Power(usize, usize),
    /// An element-wise operation.
    Each(ElementwiseOp, Vec<usize>),
}

/// An element-wise operation on vectors and numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ElementwiseOp {
    /// `a + b`.
    Add,
    /// `a − b`.
    Sub,
    /// `a · b`.
    Mul,
    /// `a / b`.
    Div,
    /// 1 where `a < b`, else 0.
    Less,
    /// The larger of `a` and `b`.
    Max,
    /// `−a`.
    Neg,
    /// `√a`.
    Sqrt,
    /// The sign of `a`: −1, 0 or 1.
    Sign,
    /// `b` where `a` is not 0, else `c`.
    Where,
}

impl ElementwiseOp {
    fn operands(self) -> usize {
        match self {
            Self::Neg | Self::Sqrt | Self::Sign => 1,
            Self::Where => 3,
            Self::Add | Self::Sub | Self::Mul | Self::Div | Self::Less | Self::Max => 2,
        }
    }

    fn apply<S: Scalar>(self, a: S, b: S, c: S) -> S {
        match self {
            Self::Add => a + b,
            Self::Sub => a - b,
            Self::Mul => a * b,
            Self::Div => a / b,
            Self::Less => flag(a < b),
            Self::Max => larger(a, b),
            Self::Neg => -a,
            Self::Sqrt => a.sqrt(),
            Self::Sign => sign(a),
            Self::Where => {
                if a == S::ZERO {
                    c
                } else {
                    b
                }
            }
        }
    }

    /// Applies the operation to a block. Each operation has its own loop so that the compiler can vectorise
    /// it.
    fn block<S: Scalar>(self, out: &mut [S], operands: [Operand<'_, S>; 3]) {
        let [a, b, c] = operands;
        match self {
            Self::Add => each(out, a, b, |a, b| a + b),
            Self::Sub => each(out, a, b, |a, b| a - b),
            Self::Mul => each(out, a, b, |a, b| a * b),
            Self::Div => each(out, a, b, |a, b| a / b),
            Self::Less => each(out, a, b, |a, b| flag(a < b)),
            Self::Max => each(out, a, b, larger),
            Self::Neg => each(out, a, a, |a, _| -a),
            Self::Sqrt => each(out, a, a, |a, _| a.sqrt()),
            Self::Sign => each(out, a, a, |a, _| sign(a)),
            Self::Where => {
                for (at, out) in out.iter_mut().enumerate() {
                    *out = self.apply(a.at(at), b.at(at), c.at(at));
                }
            }
        }
    }
}

fn flag<S: Scalar>(holds: bool) -> S {
    if holds { S::ONE } else { S::ZERO }
}

fn sign<S: Scalar>(a: S) -> S {
    flag::<S>(a > S::ZERO) - flag::<S>(a < S::ZERO)
}

fn larger<S: Scalar>(a: S, b: S) -> S {
    if a > b { a } else { b }
}

/// A block of a vector, or a number that is broadcast to every element.
#[derive(Debug, Clone, Copy)]
enum Operand<'a, S> {
    One(S),
    Block(&'a [S]),
}

impl<S: Scalar> Operand<'_, S> {
    fn at(self, at: usize) -> S {
        match self {
            Self::One(value) => value,
            Self::Block(values) => values[at],
        }
    }
}

fn each<S: Scalar>(out: &mut [S], a: Operand<'_, S>, b: Operand<'_, S>, f: impl Fn(S, S) -> S) {
    match (a, b) {
        (Operand::Block(a), Operand::Block(b)) => {
            out.iter_mut().zip(a).zip(b).for_each(|((out, a), b)| *out = f(*a, *b));
        }
        (Operand::Block(a), Operand::One(b)) => out.iter_mut().zip(a).for_each(|(out, a)| *out = f(*a, b)),
        (Operand::One(a), Operand::Block(b)) => out.iter_mut().zip(b).for_each(|(out, b)| *out = f(a, *b)),
        (Operand::One(a), Operand::One(b)) => out.fill(f(a, b)),
    }
}

impl TryFrom<Vec<Value>> for FormulaNode {
    type Error = FormulaError;

    fn try_from(row: Vec<Value>) -> Result<Self, FormulaError> {
        let wrong = || FormulaError::Row(Value::from(row.clone()).to_string());
        let (op, rest) = row.split_first().ok_or_else(wrong)?;
        let name = |value: &Value| value.as_str().map(str::to_owned).ok_or_else(wrong);
        let place = |value: &Value| {
            let place = value.as_u64().and_then(|at| usize::try_from(at).ok());
            place.ok_or_else(wrong)
        };
        match (op.as_str().ok_or_else(wrong)?, rest) {
            ("vector", [given]) => Ok(Self::Vector(name(given)?)),
            ("number", [given]) => Ok(Self::Number(name(given)?)),
            ("constant", [value]) => value.as_f64().map(Self::Constant).ok_or_else(wrong),
            ("dot", [a, b]) => Ok(Self::Dot(place(a)?, place(b)?)),
            ("pow", [a, b]) => Ok(Self::Power(place(a)?, place(b)?)),
            (_, rest) => {
                let op: ElementwiseOp = serde_json::from_value(op.clone()).map_err(|_| wrong())?;
                let operands = rest.iter().map(place).collect::<Result<Vec<_>, _>>()?;
                if operands.len() == op.operands() { Ok(Self::Each(op, operands)) } else { Err(wrong()) }
            }
        }
    }
}

impl From<FormulaNode> for Vec<Value> {
    fn from(node: FormulaNode) -> Self {
        match node {
            FormulaNode::Vector(name) => vec!["vector".into(), name.into()],
            FormulaNode::Number(name) => vec!["number".into(), name.into()],
            FormulaNode::Constant(value) => vec!["constant".into(), value.into()],
            FormulaNode::Dot(a, b) => vec!["dot".into(), a.into(), b.into()],
            FormulaNode::Power(a, b) => vec!["pow".into(), a.into(), b.into()],
            FormulaNode::Each(op, operands) => {
                let op = serde_json::to_value(op).unwrap_or_default();
                std::iter::once(op).chain(operands.into_iter().map(Into::into)).collect()
            }
        }
    }
}

impl FormulaNode {
    /// Returns the indices of the operands.
    pub(super) fn operands(&self) -> Vec<usize> {
        match self {
            Self::Vector(_) | Self::Number(_) | Self::Constant(_) => Vec::new(),
            Self::Dot(a, b) | Self::Power(a, b) => vec![*a, *b],
            Self::Each(_, operands) => operands.clone(),
        }
    }
}

/// Formulas that share operations.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Formulas {
    /// The operations, in evaluation order.
    #[serde(default)]
    pub nodes: Vec<FormulaNode>,
    /// The operation index of each named output.
    #[serde(default)]
    pub out: BTreeMap<String, usize>,
    /// The operation index of each vector that a client keeps as state, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub keep: BTreeMap<String, usize>,
}

/// Where the values of an input vector come from.
#[derive(Debug, Clone, Copy)]
pub enum VectorSource<'a, S> {
    /// Zeros, for a vector that has not been written yet.
    Zeros,
    /// A read-only vector.
    Given(&'a [S]),
    /// The previous content of the result buffer with this index.
    Result(usize),
}

/// The inputs for evaluating formulas.
pub struct FormulaInputs<'a, 'f, S> {
    /// Looks up a vector by name.
    pub vector: &'f dyn Fn(&str) -> VectorSource<'a, S>,
    /// Looks up a number by name.
    pub number: &'f dyn Fn(&str) -> f64,
    /// Vectors that replace the results of operations, by operation index.
    pub instead: BTreeMap<usize, &'a [S]>,
}

impl<S> std::fmt::Debug for FormulaInputs<'_, '_, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Inputs")
    }
}

impl Formulas {
    /// Validates the formulas: operations use only earlier results, stay within the size limits, and read
    /// only the given `vectors` and `numbers`, the round number and seeded noise. Returns whether each
    /// operation yields a vector.
    ///
    /// # Errors
    /// The error names the invalid operation or the unknown input.
    pub fn check(&self, vectors: &[String], numbers: &[String]) -> Result<Vec<bool>, FormulaError> {
        if self.nodes.len() > NODES_MAX {
            return Err(FormulaError::Long(self.nodes.len()));
        }
        for (at, node) in self.nodes.iter().enumerate() {
            match node {
                _ if is_round_input(node) => {}
                FormulaNode::Vector(name) if !vectors.contains(name) => {
                    return Err(FormulaError::Vector(name.clone()));
                }
                FormulaNode::Number(name) if !numbers.contains(name) => {
                    return Err(FormulaError::Number(name.clone()));
                }
                FormulaNode::Constant(value) if !value.is_finite() => {
                    return Err(FormulaError::NotFinite { at, value: *value });
                }
                _ if node.operands().iter().any(|operand| *operand >= at) => {
                    return Err(FormulaError::Later(at));
                }
                _ => {}
            }
        }
        if let Some(at) = self.out.values().chain(self.keep.values()).find(|at| **at >= self.nodes.len()) {
            return Err(FormulaError::Missing(*at));
        }
        let are_vectors = self.are_vectors();
        for (at, node) in self.nodes.iter().enumerate() {
            match node {
                FormulaNode::Dot(a, b) if !(are_vectors[*a] && are_vectors[*b]) => {
                    return Err(FormulaError::Dot(at));
                }
                FormulaNode::Power(a, b) if are_vectors[*a] || are_vectors[*b] => {
                    return Err(FormulaError::Power(at));
                }
                _ => {}
            }
        }
        if self.work(&are_vectors) > WORK_MAX {
            return Err(FormulaError::Work);
        }
        Ok(are_vectors)
    }

    /// Counts the operations that evaluation performs. Counting stops above [`WORK_MAX`].
    fn work(&self, are_vectors: &[bool]) -> usize {
        let mut work = self.nodes.len();
        for (at, node) in self.nodes.iter().enumerate() {
            let FormulaNode::Dot(a, b) = node else { continue };
            let mut needed = vec![false; at];
            (needed[*a], needed[*b]) = (true, true);
            for earlier in (0..at).rev() {
                if needed[earlier] && are_vectors[earlier] {
                    work += 1;
                    self.nodes[earlier].operands().into_iter().for_each(|operand| needed[operand] = true);
                }
            }
            if work > WORK_MAX {
                break;
            }
        }
        work
    }

    /// Returns whether each operation yields a vector rather than a number.
    pub fn are_vectors(&self) -> Vec<bool> {
        let mut are_vectors = Vec::with_capacity(self.nodes.len());
        for node in &self.nodes {
            are_vectors.push(match node {
                FormulaNode::Vector(_) => true,
                FormulaNode::Number(_)
                | FormulaNode::Constant(_)
                | FormulaNode::Dot(..)
                | FormulaNode::Power(..) => false,
                FormulaNode::Each(_, operands) => operands.iter().any(|at| are_vectors[*at]),
            });
        }
        are_vectors
    }

    /// Evaluates the formulas on vectors of `length` elements. Writes the result of operation `outs[i]` to
    /// `results[i]`, and returns the numeric results, indexed by operation.
    ///
    /// # Panics
    /// If a vector has a different length, or the formulas do not pass [`Self::check`].
    pub fn compute<S: Scalar>(
        &self,
        outs: &[usize],
        results: &mut [&mut [S]],
        inputs: &FormulaInputs<'_, '_, S>,
        length: usize,
    ) -> Vec<f64> {
        let mut work = FormulaEvaluator::new(self, inputs, length);
        for (at, node) in self.nodes.iter().enumerate() {
            work.numbers[at] = match node {
                _ if work.are_vectors[at] => continue,
                FormulaNode::Number(name) => (inputs.number)(name),
                FormulaNode::Constant(value) => *value,
                FormulaNode::Dot(a, b) => work.dot(*a, *b, results),
                FormulaNode::Power(a, b) => libm::pow(work.numbers[*a], work.numbers[*b]),
                FormulaNode::Each(op, operands) => {
                    let [a, b, c] = pad_operands(operands).map(|at| work.numbers[at]);
                    op.apply(a, b, c)
                }
                FormulaNode::Vector(_) => continue,
            };
        }
        if !outs.is_empty() {
            let needed = work.needed(outs);
            for low in (0..length).step_by(BLOCK) {
                let high = length.min(low + BLOCK);
                work.block(&needed, results, low, high);
                for (at, result) in outs.iter().zip(&mut *results) {
                    result[low..high].copy_from_slice(&work.registers[*at][..high - low]);
                }
            }
        }
        work.numbers
    }
}

/// Pads the operands to three. An operation ignores the padding.
fn pad_operands(operands: &[usize]) -> [usize; 3] {
    let first = operands.first().copied().unwrap_or_default();
    [0, 1, 2].map(|k| operands.get(k).copied().unwrap_or(first))
}

/// The state of one evaluation of formulas.
struct FormulaEvaluator<'a, 'p, S> {
    formulas: &'p Formulas,
    length: usize,
    are_vectors: Vec<bool>,
    /// For each operation, the source of its vector if it is an input.
    sources: Vec<Option<VectorSource<'a, S>>>,
    numbers: Vec<f64>,
    /// For each operation, the current block of its computed vector.
    registers: Vec<Vec<S>>,
}

impl<'a, 'p, S: Scalar> FormulaEvaluator<'a, 'p, S> {
    fn new(formulas: &'p Formulas, inputs: &FormulaInputs<'a, '_, S>, length: usize) -> Self {
        let source = |(at, node): (usize, &FormulaNode)| match (inputs.instead.get(&at), node) {
            (Some(vector), _) => Some(VectorSource::Given(vector)),
            (None, FormulaNode::Vector(name)) if Noise::from_node(node).is_none() => {
                Some((inputs.vector)(name))
            }
            _ => None,
        };
        Self {
            formulas,
            length,
            are_vectors: formulas.are_vectors(),
            sources: formulas.nodes.iter().enumerate().map(source).collect(),
            numbers: vec![0.0; formulas.nodes.len()],
            registers: vec![Vec::new(); formulas.nodes.len()],
        }
    }

    /// Returns, in order, the operations whose vectors must be computed to get `wanted`.
    fn needed(&mut self, wanted: &[usize]) -> Vec<usize> {
        let mut needed = vec![false; self.formulas.nodes.len()];
        for at in wanted {
            needed[*at] = true;
        }
        for at in (0..needed.len()).rev().filter(|at| self.sources[*at].is_none()) {
            if needed[at] {
                let operands = self.formulas.nodes[at].operands();
                let computed = |at: &usize| self.are_vectors[*at] && self.sources[*at].is_none();
                operands.into_iter().filter(computed).for_each(|operand| needed[operand] = true);
            }
        }
        let needed: Vec<usize> = (0..needed.len()).filter(|at| needed[*at]).collect();
        for at in &needed {
            self.registers[*at].resize(BLOCK, S::ZERO);
        }
        needed
    }

    /// Computes elements `low..high` of the `needed` vectors.
    #[inline(never)]
    fn block(&mut self, needed: &[usize], results: &[&mut [S]], low: usize, high: usize) {
        for at in needed {
            let (before, rest) = self.registers.split_at_mut(*at);
            let out = &mut rest[0][..high - low];
            let operand = |at: usize| match self.sources[at] {
                _ if !self.are_vectors[at] => Operand::One(S::of(self.numbers[at])),
                Some(VectorSource::Zeros) => Operand::One(S::ZERO),
                Some(VectorSource::Given(vector)) => Operand::Block(&vector[low..high]),
                Some(VectorSource::Result(place)) => Operand::Block(&results[place][low..high]),
                None => Operand::Block(&before[at][..high - low]),
            };
            match &self.formulas.nodes[*at] {
                FormulaNode::Each(op, operands) if self.sources[*at].is_none() => {
                    op.block(out, pad_operands(operands).map(operand));
                }
                node if self.sources[*at].is_none()
                    && let Some(noise) = Noise::from_node(node) =>
                {
                    noise.fill(low, out);
                }
                _ => each(out, operand(*at), Operand::One(S::ZERO), |value, _| value),
            }
        }
    }

    /// Computes a dot product in `f64`, with eight lanes per block and the blocks in order.
    fn dot(&mut self, a: usize, b: usize, results: &[&mut [S]]) -> f64 {
        let needed = self.needed(&[a, b]);
        let mut total = 0.0;
        for low in (0..self.length).step_by(BLOCK) {
            let high = self.length.min(low + BLOCK);
            self.block(&needed, results, low, high);
            let a = &self.registers[a][..high - low];
            let b = &self.registers[b][..high - low];
            let mut lanes = [0.0_f64; 8];
            for (a, b) in a.chunks(8).zip(b.chunks(8)) {
                for (lane, (a, b)) in lanes.iter_mut().zip(a.iter().zip(b)) {
                    *lane += a.wide() * b.wide();
                }
            }
            total += lanes.iter().sum::<f64>();
        }
        total
    }
}
