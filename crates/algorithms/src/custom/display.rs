//! Formats a program as text, so that a site owner can review it before a worker runs it.
//!
//! Each output gets one line, as does each operation that is used more than once, so the text is never much
//! longer than the program. Deeply nested expressions are also split into lines.

use super::{AlgorithmProgram, ElementwiseOp, FormulaNode, Formulas, MeanDivisor, ProbeKind};
use crate::fold::Weighting;
use std::fmt;

/// Maximum nesting depth of operations on one line.
const DEPTH: usize = 32;

/// Operator precedence. An operand with lower precedence than its parent needs brackets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Compare,
    Sum,
    Product,
    Sign,
    Power,
    Whole,
}

/// Renders formulas as text.
struct FormulaPrinter<'a> {
    formulas: &'a Formulas,
    /// Prefix for the names of shared operations, such as `p` in the plan.
    letter: char,
    /// Whether each operation is printed on its own line.
    has_line: Vec<bool>,
}

impl<'a> FormulaPrinter<'a> {
    fn new(formulas: &'a Formulas, letter: char) -> Self {
        let mut uses = vec![0; formulas.nodes.len()];
        formulas.nodes.iter().flat_map(FormulaNode::operands).for_each(|at| uses[at] += 1);
        formulas.out.values().chain(formulas.keep.values()).for_each(|at| uses[*at] += 1);
        let (mut depths, mut has_line): (Vec<usize>, Vec<bool>) = (Vec::new(), Vec::new());
        for (node, uses) in formulas.nodes.iter().zip(uses) {
            let depth = node.operands().into_iter().map(|at| depths[at] + 1).max().unwrap_or_default();
            let is_own = depth > 0 && (uses > 1 || depth == DEPTH);
            has_line.push(is_own);
            depths.push(if is_own { 0 } else { depth });
        }
        Self { formulas, letter, has_line }
    }

    fn shared(&self) -> impl Iterator<Item = (String, String)> {
        let shared = (0..self.formulas.nodes.len()).filter(|at| self.has_line[*at]);
        shared.map(|at| (format!("{}{at}", self.letter), self.whole(at)))
    }

    /// Renders the operation at `at` as a top-level expression.
    fn result(&self, at: usize) -> String {
        self.operand(at, Precedence::Compare)
    }

    fn operand(&self, at: usize, within: Precedence) -> String {
        if self.has_line[at] {
            return format!("{}{at}", self.letter);
        }
        let text = self.whole(at);
        if precedence(&self.formulas.nodes[at]) < within { format!("({text})") } else { text }
    }

    fn whole(&self, at: usize) -> String {
        let node = &self.formulas.nodes[at];
        let own = precedence(node);
        let pair = |sign: &str, a: usize, b: usize, right: Precedence| {
            format!("{} {sign} {}", self.operand(a, own), self.operand(b, right))
        };
        match node {
            FormulaNode::Vector(name) => name.clone(),
            FormulaNode::Number(name) => name.strip_prefix("key.").unwrap_or(name).to_owned(),
            FormulaNode::Constant(value) => value.to_string(),
            FormulaNode::Dot(a, b) => format!("dot({}, {})", self.result(*a), self.result(*b)),
            FormulaNode::Power(a, b) => {
                format!("{} ** {}", self.operand(*a, Precedence::Whole), self.operand(*b, Precedence::Whole))
            }
            FormulaNode::Each(op, operands) => match (op, operands.as_slice()) {
                (ElementwiseOp::Add, [a, b]) => pair("+", *a, *b, Precedence::Product),
                (ElementwiseOp::Sub, [a, b]) => pair("-", *a, *b, Precedence::Product),
                (ElementwiseOp::Mul, [a, b]) => pair("*", *a, *b, Precedence::Sign),
                (ElementwiseOp::Div, [a, b]) => pair("/", *a, *b, Precedence::Sign),
                // Nested comparisons need brackets, because Python would chain `a < b < c`.
                (ElementwiseOp::Less, [a, b]) => {
                    format!("{} < {}", self.operand(*a, Precedence::Sum), self.operand(*b, Precedence::Sum))
                }
                (ElementwiseOp::Neg, [a]) => format!("-{}", self.operand(*a, Precedence::Sign)),
                (_, operands) => {
                    let operands: Vec<String> = operands.iter().map(|at| self.result(*at)).collect();
                    format!("{}({})", name(*op), operands.join(", "))
                }
            },
        }
    }
}

fn name(op: ElementwiseOp) -> &'static str {
    match op {
        ElementwiseOp::Add
        | ElementwiseOp::Sub
        | ElementwiseOp::Mul
        | ElementwiseOp::Div
        | ElementwiseOp::Less
        | ElementwiseOp::Neg => "",
        ElementwiseOp::Max => "maximum",
        ElementwiseOp::Sqrt => "sqrt",
        ElementwiseOp::Sign => "sign",
        ElementwiseOp::Where => "where",
    }
}

fn precedence(node: &FormulaNode) -> Precedence {
    match node {
        FormulaNode::Power(..) => Precedence::Power,
        FormulaNode::Constant(value) if *value < 0.0 => Precedence::Sign,
        FormulaNode::Each(ElementwiseOp::Add | ElementwiseOp::Sub, _) => Precedence::Sum,
        FormulaNode::Each(ElementwiseOp::Mul | ElementwiseOp::Div, _) => Precedence::Product,
        FormulaNode::Each(ElementwiseOp::Less, _) => Precedence::Compare,
        FormulaNode::Each(ElementwiseOp::Neg, _) => Precedence::Sign,
        _ => Precedence::Whole,
    }
}

/// Writes one line for each shared operation, output and kept vector of `formulas`.
pub(super) fn write_formulas(
    f: &mut fmt::Formatter<'_>,
    title: &str,
    formulas: &Formulas,
    letter: char,
) -> fmt::Result {
    let writer = FormulaPrinter::new(formulas, letter);
    for (name, text) in writer.shared() {
        line(f, title, &name, &text)?;
    }
    let ends = if title == "client" { "sends" } else { title };
    for (name, at) in &formulas.out {
        line(f, ends, name, &writer.result(*at))?;
    }
    for (name, at) in &formulas.keep {
        line(f, "keeps", name, &writer.result(*at))?;
    }
    Ok(())
}

/// Explains the noise vectors, if there are any, so that a site owner does not mistake them for protection.
pub(super) fn write_noise_notice<'a>(
    f: &mut fmt::Formatter<'_>,
    methods: impl IntoIterator<Item = &'a Formulas>,
) -> fmt::Result {
    if !methods.into_iter().any(Formulas::has_noise) {
        return Ok(());
    }
    let notice =
        "normal.N and uniform.N can be recomputed from the run's seed, so they are not differential privacy";
    writeln!(f, "{:<10} {notice}", "noise")
}

fn line(f: &mut fmt::Formatter<'_>, title: &str, name: &str, text: &str) -> fmt::Result {
    writeln!(f, "{title:<10} {name} = {text}")
}

impl fmt::Display for AlgorithmProgram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let weighting = match self.weighting {
            Weighting::Examples => "by number of examples",
            Weighting::Uniform => "equally",
        };
        writeln!(f, "{}: clients are weighted {weighting}", self.name)?;
        for (name, value) in &self.keys {
            line(f, "key", name, &value.to_string())?;
        }
        let empty = Formulas::default();
        let parts = [
            ("round", &self.plan, 'p'),
            ("step", self.step.as_ref().unwrap_or(&empty), 's'),
            ("client", &self.finish, 'c'),
            ("server", &self.apply, 'a'),
        ];
        for (title, formulas, letter) in parts {
            write_formulas(f, title, formulas, letter)?;
            if title == "round" {
                match self.probe {
                    ProbeKind::Here => {}
                    ProbeKind::Ascent => line(f, title, "probe", "ascent")?,
                    ProbeKind::Merged => line(f, title, "probe", "merged")?,
                }
            }
            if title == "client" {
                for mean in &self.folds {
                    let over = match mean.over {
                        MeanDivisor::One => "",
                        MeanDivisor::Steps => " / run.steps",
                        MeanDivisor::StepsLr => " / (run.steps * run.lr)",
                    };
                    line(f, "mean", &mean.into, &format!("mean of {}{over}", mean.from))?;
                }
            }
        }
        if self.has_external_step() {
            let code =
                self.code.as_ref().map_or_else(String::new, |code| format!(", from code with digest {code}"));
            line(f, "server", "next", &format!("computed by a subprocess of the coordinator{code}"))?;
        }
        for (name, value) in &self.begin {
            line(f, "begins", name, &value.to_string())?;
        }
        write_noise_notice(f, self.methods())
    }
}
