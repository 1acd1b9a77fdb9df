//! Formulas over vectors as data. A formula is a list of operations, each on earlier ones: it has no jumps, so that its
//! time is known before it runs, and it can do nothing but arithmetic on what it is given.
//!
//! Vectors are computed in blocks that stay in the cache, so that a formula of any length reads and writes each vector
//! once. Numbers are `f64` and are rounded where they meet a vector. Every sum has a fixed order, and powers come from
//! `libm`: equal input gives equal bits on every machine.

use super::error::FormulaError;
use crate::Scalar;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// Elements that are computed together.
const BLOCK: usize = 1024;
/// Operations that a formula may have.
pub(super) const NODES_MAX: usize = 4096;
/// Most operations of a method, with those that each scalar product does once more.
pub(super) const WORK_MAX: usize = 4 * NODES_MAX;

/// One operation; operands are places of earlier ones.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Vec<Value>", into = "Vec<Value>")]
pub enum Node {
    /// A vector that is given.
    Vector(String),
    /// A number that is given.
    Number(String),
    /// A number.
    Constant(f64),
    /// The scalar product of two vectors.
    Dot(usize, usize),
    /// A power of a number.
    Power(usize, usize),
    /// Arithmetic, element by element.
    Each(Op, Vec<usize>),
}

/// Arithmetic on vectors and numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Op {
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
    /// The larger one.
    Max,
    /// `−a`.
    Neg,
    /// `√a`.
    Sqrt,
    /// −1, 0 or 1.
    Sign,
    /// `b` where `a` is not 0, else `c`.
    Where,
}

impl Op {
    fn operands(self) -> usize {
        match self {
            Self::Neg | Self::Sqrt | Self::Sign => 1,
            Self::Where => 3,
            Self::Add | Self::Sub | Self::Mul | Self::Div | Self::Less | Self::Max => 2,
        }
    }

    fn of<S: Scalar>(self, a: S, b: S, c: S) -> S {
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

    /// The operation on a block. Each has a loop of its own, which the compiler can turn into vector instructions.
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
                    *out = self.of(a.at(at), b.at(at), c.at(at));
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

/// A block of a vector, or a number that stands for all its elements.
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

impl TryFrom<Vec<Value>> for Node {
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
                let op: Op = serde_json::from_value(op.clone()).map_err(|_| wrong())?;
                let operands = rest.iter().map(place).collect::<Result<Vec<_>, _>>()?;
                if operands.len() == op.operands() { Ok(Self::Each(op, operands)) } else { Err(wrong()) }
            }
        }
    }
}

impl From<Node> for Vec<Value> {
    fn from(node: Node) -> Self {
        match node {
            Node::Vector(name) => vec!["vector".into(), name.into()],
            Node::Number(name) => vec!["number".into(), name.into()],
            Node::Constant(value) => vec!["constant".into(), value.into()],
            Node::Dot(a, b) => vec!["dot".into(), a.into(), b.into()],
            Node::Power(a, b) => vec!["pow".into(), a.into(), b.into()],
            Node::Each(op, operands) => {
                let op = serde_json::to_value(op).unwrap_or_default();
                std::iter::once(op).chain(operands.into_iter().map(Into::into)).collect()
            }
        }
    }
}

impl Node {
    /// Places of the operands.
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
    /// The operations.
    #[serde(default)]
    pub nodes: Vec<Node>,
    /// Results by name.
    #[serde(default)]
    pub out: BTreeMap<String, usize>,
    /// Vectors that a client keeps, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub keep: BTreeMap<String, usize>,
}

/// Origin of a vector.
#[derive(Debug, Clone, Copy)]
pub enum Source<'a, S> {
    /// Zeros, for a vector that nobody has written yet.
    Zeros,
    /// A vector that is only read.
    Given(&'a [S]),
    /// One of the results, by its place among them, as it was before.
    Result(usize),
}

/// Input of formulas.
pub struct Inputs<'a, 'f, S> {
    /// Finds a vector by its name.
    pub vector: &'f dyn Fn(&str) -> Source<'a, S>,
    /// Finds a number by its name.
    pub number: &'f dyn Fn(&str) -> f64,
    /// Vectors that stand in the place of an operation.
    pub instead: BTreeMap<usize, &'a [S]>,
}

impl<S> std::fmt::Debug for Inputs<'_, '_, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Inputs")
    }
}

impl Formulas {
    /// Checks that every operation is on earlier ones, that there are not too many, and that only these vectors and
    /// numbers are asked for. Says which operations give vectors.
    ///
    /// # Errors
    /// Names the operation, or what it asks for.
    pub fn check(&self, vectors: &[String], numbers: &[String]) -> Result<Vec<bool>, FormulaError> {
        if self.nodes.len() > NODES_MAX {
            return Err(FormulaError::Long(self.nodes.len()));
        }
        for (at, node) in self.nodes.iter().enumerate() {
            match node {
                Node::Vector(name) if !vectors.contains(name) => {
                    return Err(FormulaError::Vector(name.clone()));
                }
                Node::Number(name) if !numbers.contains(name) => {
                    return Err(FormulaError::Number(name.clone()));
                }
                Node::Constant(value) if !value.is_finite() => {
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
                Node::Dot(a, b) if !(are_vectors[*a] && are_vectors[*b]) => {
                    return Err(FormulaError::Dot(at));
                }
                Node::Power(a, b) if are_vectors[*a] || are_vectors[*b] => {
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

    /// Operations that are done; it stops to count above [`WORK_MAX`].
    fn work(&self, are_vectors: &[bool]) -> usize {
        let mut work = self.nodes.len();
        for (at, node) in self.nodes.iter().enumerate() {
            let Node::Dot(a, b) = node else { continue };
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

    /// Says which operations give vectors, and not numbers.
    pub fn are_vectors(&self) -> Vec<bool> {
        let mut are_vectors = Vec::with_capacity(self.nodes.len());
        for node in &self.nodes {
            are_vectors.push(match node {
                Node::Vector(_) => true,
                Node::Number(_) | Node::Constant(_) | Node::Dot(..) | Node::Power(..) => false,
                Node::Each(_, operands) => operands.iter().any(|at| are_vectors[*at]),
            });
        }
        are_vectors
    }

    /// Overwrites each result by the vector that the operation at the same place of `outs` gives; gives all numbers,
    /// by operation. Vectors have `length` elements.
    ///
    /// # Panics
    /// If a vector has another length, or [`Self::check`] has an objection.
    pub fn compute<S: Scalar>(
        &self,
        outs: &[usize],
        results: &mut [&mut [S]],
        inputs: &Inputs<'_, '_, S>,
        length: usize,
    ) -> Vec<f64> {
        let mut work = Work::new(self, inputs, length);
        for (at, node) in self.nodes.iter().enumerate() {
            work.numbers[at] = match node {
                _ if work.are_vectors[at] => continue,
                Node::Number(name) => (inputs.number)(name),
                Node::Constant(value) => *value,
                Node::Dot(a, b) => work.dot(*a, *b, results),
                Node::Power(a, b) => libm::pow(work.numbers[*a], work.numbers[*b]),
                Node::Each(op, operands) => {
                    let [a, b, c] = three(operands).map(|at| work.numbers[at]);
                    op.of(a, b, c)
                }
                Node::Vector(_) => continue,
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

/// Operands filled up to three: an operation looks at its own only.
fn three(operands: &[usize]) -> [usize; 3] {
    let first = operands.first().copied().unwrap_or_default();
    [0, 1, 2].map(|k| operands.get(k).copied().unwrap_or(first))
}

/// Formulas at work.
struct Work<'a, 'p, S> {
    formulas: &'p Formulas,
    length: usize,
    are_vectors: Vec<bool>,
    /// Origin of the vectors that are not computed.
    sources: Vec<Option<Source<'a, S>>>,
    numbers: Vec<f64>,
    /// A block of each vector that is computed.
    registers: Vec<Vec<S>>,
}

impl<'a, 'p, S: Scalar> Work<'a, 'p, S> {
    fn new(formulas: &'p Formulas, inputs: &Inputs<'a, '_, S>, length: usize) -> Self {
        let source = |(at, node): (usize, &Node)| match (inputs.instead.get(&at), node) {
            (Some(vector), _) => Some(Source::Given(vector)),
            (None, Node::Vector(name)) => Some((inputs.vector)(name)),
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

    /// Vectors that must be in a register for these, in order.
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

    /// Computes the elements from `low` to `high` of these vectors.
    #[inline(never)]
    fn block(&mut self, needed: &[usize], results: &[&mut [S]], low: usize, high: usize) {
        for at in needed {
            let (before, rest) = self.registers.split_at_mut(*at);
            let out = &mut rest[0][..high - low];
            let operand = |at: usize| match self.sources[at] {
                _ if !self.are_vectors[at] => Operand::One(S::of(self.numbers[at])),
                Some(Source::Zeros) => Operand::One(S::ZERO),
                Some(Source::Given(vector)) => Operand::Block(&vector[low..high]),
                Some(Source::Result(place)) => Operand::Block(&results[place][low..high]),
                None => Operand::Block(&before[at][..high - low]),
            };
            match &self.formulas.nodes[*at] {
                Node::Each(op, operands) if self.sources[*at].is_none() => {
                    op.block(out, three(operands).map(operand));
                }
                _ => each(out, operand(*at), Operand::One(S::ZERO), |value, _| value),
            }
        }
    }

    /// The scalar product in `f64`: eight sums over each block, blocks in order.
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
