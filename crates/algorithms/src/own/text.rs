//! Formats a program as text, so that a site owner can review it before a worker runs it.
//!
//! Each output gets one line, as does each operation that is used more than once, so the text is never much
//! longer than the program. Deeply nested expressions are also split into lines.

use super::{Formulas, Node, Op, Over, ProbeKind, Program};
use crate::fold::Weighting;
use std::fmt;

/// Maximum nesting depth of operations on one line.
const DEPTH: usize = 32;

/// Operator precedence. An operand with lower precedence than its parent needs brackets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Bond {
    Compare,
    Sum,
    Product,
    Sign,
    Power,
    Whole,
}

/// Renders formulas as text.
struct Writer<'a> {
    formulas: &'a Formulas,
    /// Prefix for the names of shared operations, such as `p` in the plan.
    letter: char,
    /// Whether each operation is printed on its own line.
    has_line: Vec<bool>,
}

impl<'a> Writer<'a> {
    fn new(formulas: &'a Formulas, letter: char) -> Self {
        let mut uses = vec![0; formulas.nodes.len()];
        formulas.nodes.iter().flat_map(Node::operands).for_each(|at| uses[at] += 1);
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
        self.operand(at, Bond::Compare)
    }

    fn operand(&self, at: usize, within: Bond) -> String {
        if self.has_line[at] {
            return format!("{}{at}", self.letter);
        }
        let text = self.whole(at);
        if bond(&self.formulas.nodes[at]) < within { format!("({text})") } else { text }
    }

    fn whole(&self, at: usize) -> String {
        let node = &self.formulas.nodes[at];
        let own = bond(node);
        let pair = |sign: &str, a: usize, b: usize, right: Bond| {
            format!("{} {sign} {}", self.operand(a, own), self.operand(b, right))
        };
        match node {
            Node::Vector(name) => name.clone(),
            Node::Number(name) => name.strip_prefix("key.").unwrap_or(name).to_owned(),
            Node::Constant(value) => value.to_string(),
            Node::Dot(a, b) => format!("dot({}, {})", self.result(*a), self.result(*b)),
            Node::Power(a, b) => {
                format!("{} ** {}", self.operand(*a, Bond::Whole), self.operand(*b, Bond::Whole))
            }
            Node::Each(op, operands) => match (op, operands.as_slice()) {
                (Op::Add, [a, b]) => pair("+", *a, *b, Bond::Product),
                (Op::Sub, [a, b]) => pair("-", *a, *b, Bond::Product),
                (Op::Mul, [a, b]) => pair("*", *a, *b, Bond::Sign),
                (Op::Div, [a, b]) => pair("/", *a, *b, Bond::Sign),
                // Nested comparisons need brackets, because Python would chain `a < b < c`.
                (Op::Less, [a, b]) => {
                    format!("{} < {}", self.operand(*a, Bond::Sum), self.operand(*b, Bond::Sum))
                }
                (Op::Neg, [a]) => format!("-{}", self.operand(*a, Bond::Sign)),
                (_, operands) => {
                    let operands: Vec<String> = operands.iter().map(|at| self.result(*at)).collect();
                    format!("{}({})", name(*op), operands.join(", "))
                }
            },
        }
    }
}

fn name(op: Op) -> &'static str {
    match op {
        Op::Add | Op::Sub | Op::Mul | Op::Div | Op::Less | Op::Neg => "",
        Op::Max => "maximum",
        Op::Sqrt => "sqrt",
        Op::Sign => "sign",
        Op::Where => "where",
    }
}

fn bond(node: &Node) -> Bond {
    match node {
        Node::Power(..) => Bond::Power,
        Node::Constant(value) if *value < 0.0 => Bond::Sign,
        Node::Each(Op::Add | Op::Sub, _) => Bond::Sum,
        Node::Each(Op::Mul | Op::Div, _) => Bond::Product,
        Node::Each(Op::Less, _) => Bond::Compare,
        Node::Each(Op::Neg, _) => Bond::Sign,
        _ => Bond::Whole,
    }
}

/// Writes one line for each shared operation, output and kept vector of `formulas`.
pub(super) fn lines(
    f: &mut fmt::Formatter<'_>,
    title: &str,
    formulas: &Formulas,
    letter: char,
) -> fmt::Result {
    let writer = Writer::new(formulas, letter);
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

fn line(f: &mut fmt::Formatter<'_>, title: &str, name: &str, text: &str) -> fmt::Result {
    writeln!(f, "{title:<10} {name} = {text}")
}

impl fmt::Display for Program {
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
            lines(f, title, formulas, letter)?;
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
                        Over::One => "",
                        Over::Steps => " / run.steps",
                        Over::StepsLr => " / (run.steps * run.lr)",
                    };
                    line(f, "mean", &mean.into, &format!("mean of {}{over}", mean.from))?;
                }
            }
        }
        if self.is_beside() {
            let code =
                self.code.as_ref().map_or_else(String::new, |code| format!(", from code with digest {code}"));
            line(f, "server", "next", &format!("computed by a subprocess of the coordinator{code}"))?;
        }
        for (name, value) in &self.begin {
            line(f, "begins", name, &value.to_string())?;
        }
        Ok(())
    }
}
