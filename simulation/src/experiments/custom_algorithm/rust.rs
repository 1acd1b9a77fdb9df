//! Translates a custom algorithm's formulas into a Rust source file.
//!
//! The generated code performs the same arithmetic in the same order. It is a starting point that can be
//! shortened with the helpers in `crates/algorithms/src/parts`. Each method computes its scalars once and its
//! vectors in a single loop.

use algorithms::{
    custom::client_numbers::{EXAMPLES, LOSS, START_LOSS, reads, uploaded},
    custom::{AlgorithmProgram, ElementwiseOp, FormulaNode, Formulas, MeanDivisor, ProbeKind},
    fold::Weighting,
};
use causes::CommandError;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

/// Returns the Rust source, or an error that names the part that must be written by hand.
pub fn generate(program: &AlgorithmProgram) -> Result<String, CommandError> {
    let by_hand = |what: &str| {
        Err(CommandError::usage(format!("`{}` has {what}, which must be written by hand", program.name)))
    };
    if program.step.is_some() {
        return by_hand("a `step`");
    }
    if program.depends_on_round() {
        return by_hand("a formula with seeded noise or the round number");
    }
    if !uploaded(program).is_empty() || [LOSS, START_LOSS, EXAMPLES].iter().any(|name| reads(program, name)) {
        return by_hand("an uploaded number, or a formula with the loss or the number of examples");
    }
    let parts = [&program.plan, &program.finish, &program.apply];
    if parts.iter().any(|part| part.nodes.iter().any(|node| matches!(node, FormulaNode::Dot(..)))) {
        return by_hand("a `dot` or a `norm`");
    }
    let mut out = head(program);
    let body = [plan(program), finish(program), apply(program)].concat();
    let _ = writeln!(
        out,
        "impl<S: Scalar> Algorithm<S> for {} {{\n{}{body}}}",
        program.name,
        metadata_methods(program)
    );
    Ok(out)
}

fn head(program: &AlgorithmProgram) -> String {
    let AlgorithmProgram { name, keys, .. } = program;
    let kind = name.to_ascii_lowercase();
    let fields = keys
        .keys()
        .map(|key| format!("    /// Hyper-parameter `{key}`.\n    pub {key}: f64,\n"))
        .collect::<Vec<_>>()
        .concat();
    let values: Vec<String> = keys.iter().map(|(key, value)| format!("{key}: {value:?}")).collect();
    let probe = if program.probe == ProbeKind::Here { "LocalPlan" } else { "{LocalPlan, Probe}" };
    let keeps = [&program.plan, &program.finish].iter().any(|part| {
        part.nodes.iter().any(|node| matches!(node, FormulaNode::Vector(name) if name.starts_with("own.")))
    });
    let scale = if program.mirrored().is_empty() { "" } else { "\n    scale," };
    let zeros = if keeps { "\n    zeros," } else { "" };
    format!(
        "//! {name}, from the formulas of a class in Python.

use crate::{{
    Algorithm, Finished, LocalRun, MODEL, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{{Fold, Scale, Weighting}},
    local::{probe},
    rule::Settings,{scale}{zeros}
}};
use serde::{{Deserialize, Serialize}};
use std::sync::Arc;

/// The registry's row.
pub const RULE: Rule = Rule {{ citation: \"\", ..Rule::new::<{name}>() }};

/// Keys under `[algorithm]`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct {name} {{
{fields}}}

impl Default for {name} {{
    fn default() -> Self {{
        Self {{ {} }}
    }}
}}

impl Settings for {name} {{
    const NAME: &'static str = \"{kind}\";

    fn check(&self) -> Result<(), ParamError> {{
        Ok(())
    }}
}}

",
        values.join(", ")
    )
}

/// Generates the methods that declare the algorithm's vectors and how they are aggregated.
fn metadata_methods(program: &AlgorithmProgram) -> String {
    let weighting = match program.weighting {
        Weighting::Examples => "Examples",
        Weighting::Uniform => "Uniform",
    };
    let folds = program.folds.iter().map(|mean| {
        let scale = match mean.over {
            MeanDivisor::One => "One",
            MeanDivisor::Steps => "InverseSteps",
            MeanDivisor::StepsLr => "InverseStepsLr",
        };
        format!(
            "            Fold {{ into: \"{}\", from: \"{}\", weighting: Weighting::{weighting}, scale: Scale::{scale} }},\n",
            mean.into, mean.from
        )
    });
    let folds = folds.collect::<Vec<_>>().concat();
    let upload: Vec<String> = program.finish.out.keys().map(|name| format!("(\"{name}\", d)")).collect();
    let begin = program
        .begin
        .iter()
        .map(|(name, value)| format!("\"{name}\" => {value:?}, "))
        .collect::<Vec<_>>()
        .concat();
    let initial = if begin.is_empty() {
        String::new()
    } else {
        format!(
            "    fn initial(&self, name: &str) -> S {{\n        S::of(match name {{ {begin}_ => 0.0 }})\n    }}\n\n"
        )
    };
    let list = |method: &str, names: Vec<&str>| {
        let names: Vec<String> = names.into_iter().map(|name| format!("\"{name}\"")).collect();
        let names = names.join(", ");
        format!("    fn {method}(&self) -> &'static [&'static str] {{\n        &[{names}]\n    }}\n\n")
    };
    format!(
        "{}{}{}{initial}    fn has_client_state(&self) -> bool {{
        {}
    }}

    fn upload(&self, d: usize) -> Vec<(&'static str, usize)> {{
        vec![{}]
    }}

    fn folds(&self) -> Vec<Fold> {{
        vec![
{folds}        ]
    }}

",
        list("server_vectors", program.server()),
        list("down", program.down()),
        list("mirrored", program.mirrored()),
        !program.client().is_empty(),
        upload.join(", "),
    )
}

fn plan(program: &AlgorithmProgram) -> String {
    let formulas = &program.plan;
    let is_vector = |name: &str| ["shift", "offset"].contains(&name);
    let vectors: BTreeMap<&str, usize> = formulas
        .out
        .iter()
        .map(|(name, at)| (name.as_str(), *at))
        .filter(|(name, _)| is_vector(name))
        .collect();
    let mut method = MethodBuilder::new(formulas, BTreeMap::new());
    let number = |method: &mut MethodBuilder<'_>, name: &str, usual: &str| {
        formulas.out.get(name).map_or_else(|| usual.to_owned(), |at| format!("S::of({})", method.emit(*at)))
    };
    let prox = number(&mut method, "prox", "S::ZERO");
    let scale = number(&mut method, "scale", "S::ONE");
    let rho = number(&mut method, "rho", "S::ZERO");
    let merge = number(&mut method, "merge", "S::ONE");
    let probe = match program.probe {
        ProbeKind::Here => String::new(),
        ProbeKind::Ascent => format!("            probe: Probe::Ascent {{ rho: {rho} }},\n"),
        ProbeKind::Merged => format!("            probe: Probe::Merged {{ rho: {rho}, merge: {merge} }},\n"),
    };
    let lines = method.lines(&vectors, "down[MODEL].len()");
    let made = vectors
        .keys()
        .map(|name| format!("            {name}: Some(Arc::new(new_{name})),\n"))
        .collect::<Vec<_>>()
        .concat();
    format!(
        "    fn plan(&self, {}: &Vectors<S>, {}: &Vectors<S>) -> LocalPlan<S> {{
{lines}        LocalPlan {{
            prox: {prox},
            grad_scale: {scale},
{made}{probe}            ..LocalPlan::default()
        }}
    }}

",
        parameter("down", &lines),
        parameter("state", &lines)
    )
}

fn finish(program: &AlgorithmProgram) -> String {
    let Formulas { out, keep, .. } = &program.finish;
    let named = |group: &BTreeMap<String, usize>| {
        let pairs = group.keys().map(|name| format!("(\"{name}\".to_owned(), Arc::new(new_{name}))"));
        format!("[{}].into()", pairs.collect::<Vec<_>>().join(", "))
    };
    let group = out.iter().map(|(name, at)| (name.as_str(), *at)).collect();
    let upload = MethodBuilder::new(&program.finish, BTreeMap::new()).lines(&group, "run.end.len()");
    if keep.is_empty() {
        return format!(
            "    fn finish(&self, run: LocalRun<S>, {}: &Vectors<S>, {}: &Vectors<S>) -> Finished<S> {{
{upload}        Finished {{ upload: {}, next: Vectors::new() }}
    }}

",
            parameter("down", &upload),
            parameter("state", &upload),
            named(out)
        );
    }
    let read = out.iter().map(|(name, at)| (*at, name.as_str())).collect();
    let group = keep.iter().map(|(name, at)| (name.as_str(), *at)).collect();
    let kept = MethodBuilder::new(&program.finish, read).lines(&group, "run.end.len()");
    format!(
        "    fn finish(&self, run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {{
{upload}        let upload: Vectors<S> = {};
        let next = self.keep(&run, &upload, down, state).unwrap_or_default();
        Finished {{ upload, next }}
    }}

    fn keeps_what_is_read(&self) -> bool {{
        true
    }}

    fn keep(
        &self,
        run: &LocalRun<S>,
        {}: &Vectors<S>,
        {}: &Vectors<S>,
        {}: &Vectors<S>,
    ) -> Option<Vectors<S>> {{
{kept}        Some({})
    }}

",
        named(out),
        parameter("read", &kept),
        parameter("down", &kept),
        parameter("state", &kept),
        named(keep)
    )
}

fn apply(program: &AlgorithmProgram) -> String {
    let group: BTreeMap<&str, usize> =
        program.apply.out.iter().map(|(name, at)| (name.as_str(), *at)).collect();
    let lines = MethodBuilder::new(&program.apply, BTreeMap::new()).lines(&group, "server[MODEL].len()");
    let mirrored = program.mirrored().into_iter().map(|name| {
        format!(
            "        if let Some(vector) = server.get_mut(\"{name}\") {{
            scale(Arc::make_mut(vector).as_mut_slice(), facts.growth());
        }}\n"
        )
    });
    let mirrored = mirrored.collect::<Vec<_>>().concat();
    let moved = group
        .keys()
        .map(|name| format!("        server.insert(\"{name}\".to_owned(), Arc::new(new_{name}));\n"))
        .collect::<Vec<_>>()
        .concat();
    format!(
        "    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, {}: &RoundMetadata) {{
{mirrored}{lines}{moved}    }}
",
        parameter("facts", &[mirrored.as_str(), &lines].concat())
    )
}

/// Returns a parameter name, prefixed with an underscore if `lines` does not use it.
fn parameter(name: &str, lines: &str) -> String {
    let used = [".", "[", ","].iter().any(|next| lines.contains(&[name, next].concat()));
    if used { name.to_owned() } else { format!("_{name}") }
}

/// Builds the body of one generated method.
struct MethodBuilder<'a> {
    formulas: &'a Formulas,
    are_vectors: Vec<bool>,
    /// Nodes whose value is read from the upload instead of being computed.
    read: BTreeMap<usize, &'a str>,
    /// Expressions of the nodes that have already been emitted.
    names: BTreeMap<usize, String>,
    given: BTreeSet<String>,
    numbers: Vec<String>,
    vectors: Vec<String>,
}

impl<'a> MethodBuilder<'a> {
    fn new(formulas: &'a Formulas, read: BTreeMap<usize, &'a str>) -> Self {
        let rendered = BTreeMap::new();
        let given = BTreeSet::new();
        let are_vectors = formulas.are_vectors();
        Self { formulas, are_vectors, read, names: rendered, given, numbers: Vec::new(), vectors: Vec::new() }
    }

    /// Returns the expression for a node, after emitting the statements that it depends on.
    fn emit(&mut self, at: usize) -> String {
        if let Some(rendered) = self.names.get(&at) {
            return rendered.clone();
        }
        let formulas = self.formulas;
        let text = match (self.read.get(&at).copied(), &formulas.nodes[at]) {
            (Some(name), _) => {
                self.given.insert(format!("let read_{name} = &read[\"{name}\"];"));
                format!("read_{name}[i]")
            }
            (None, FormulaNode::Vector(name)) => self.vector(name),
            (None, FormulaNode::Number(name)) => self.number(name),
            (None, FormulaNode::Constant(value)) => format!("{value:?}"),
            (None, FormulaNode::Power(a, b)) => {
                let a = self.emit(*a);
                let b = self.emit(*b);
                self.numbers.push(format!("let n{at} = libm::pow({a}, {b});"));
                format!("n{at}")
            }
            (None, FormulaNode::Each(op, operands)) => self.each(at, *op, operands),
            // `write` has already rejected this node.
            (None, FormulaNode::Dot(..)) => String::new(),
        };
        self.names.insert(at, text.clone());
        text
    }

    fn vector(&mut self, name: &str) -> String {
        let (of, short) = name.split_once('.').unwrap_or_default();
        let origin = match of {
            "got" => format!("&down[\"{short}\"]"),
            "own" => format!("zeros(state, \"{short}\", d)"),
            "run" => format!("&run.{short}"),
            "server" => format!("server[\"{short}\"].clone()"),
            _ => format!("&{of}[\"{short}\"]"),
        };
        self.given.insert(format!("let {of}_{short} = {origin};"));
        format!("{of}_{short}[i]")
    }

    fn number(&mut self, name: &str) -> String {
        let (short, origin) = match name {
            "run.steps" => return "f64::from(run.steps.max(1))".to_owned(),
            "run.lr" => return "run.lr.wide()".to_owned(),
            "round.share" => ("share", "facts.included as f64 / facts.population.max(1) as f64"),
            "round.included" => ("included", "facts.included as f64"),
            "round.population" => ("population", "facts.population as f64"),
            _ => return format!("self.{}", name.trim_start_matches("key.")),
        };
        self.given.insert(format!("let {short} = {origin};"));
        short.to_owned()
    }

    fn each(&mut self, at: usize, op: ElementwiseOp, operands: &[usize]) -> String {
        let is_vector = self.are_vectors[at];
        let rendered: Vec<String> = operands
            .iter()
            .map(|operand| {
                let text = self.emit(*operand);
                if is_vector && !self.are_vectors[*operand] { format!("S::of({text})") } else { text }
            })
            .collect();
        let [one, zero] = if is_vector { ["S::ONE", "S::ZERO"] } else { ["1.0", "0.0"] };
        let text = match (op, rendered.as_slice()) {
            (ElementwiseOp::Add, [a, b]) => format!("{a} + {b}"),
            (ElementwiseOp::Sub, [a, b]) => format!("{a} - {b}"),
            (ElementwiseOp::Mul, [a, b]) => format!("{a} * {b}"),
            (ElementwiseOp::Div, [a, b]) => format!("{a} / {b}"),
            (ElementwiseOp::Less, [a, b]) => format!("if {a} < {b} {{ {one} }} else {{ {zero} }}"),
            (ElementwiseOp::Max, [a, b]) => format!("if {a} > {b} {{ {a} }} else {{ {b} }}"),
            (ElementwiseOp::Where, [a, b, c]) => format!("if {a} == {zero} {{ {c} }} else {{ {b} }}"),
            (ElementwiseOp::Sqrt, [a]) if is_vector => format!("{a}.sqrt()"),
            (ElementwiseOp::Sqrt, [a]) => format!("f64::sqrt({a})"),
            (ElementwiseOp::Sign, [a]) => {
                format!("if {a} > {zero} {{ {one} }} else if {a} < {zero} {{ -{one} }} else {{ {zero} }}")
            }
            (_, operands) => format!("-{}", operands.join("")),
        };
        let (letter, lines) = if is_vector { ('x', &mut self.vectors) } else { ('n', &mut self.numbers) };
        lines.push(format!("let {letter}{at} = {text};"));
        format!("{letter}{at}")
    }

    /// Returns the method body. The body binds each result to a `Vec` named `new_NAME`.
    fn lines(mut self, outs: &BTreeMap<&str, usize>, length: &str) -> String {
        let results: Vec<(&str, String)> = outs.iter().map(|(name, at)| (*name, self.emit(*at))).collect();
        let mut lines = Vec::new();
        if !results.is_empty() {
            lines.push(format!("let d = {length};"));
        }
        lines.extend(self.given);
        lines.extend(self.numbers);
        lines.extend(results.iter().map(|(name, _)| format!("let mut new_{name} = vec![S::ZERO; d];")));
        if !results.is_empty() {
            lines.push("for i in 0..d {".to_owned());
            lines.extend(self.vectors.iter().map(|line| format!("    {line}")));
            lines.extend(results.iter().map(|(name, text)| format!("    new_{name}[i] = {text};")));
            lines.push("}".to_owned());
        }
        lines.iter().map(|line| format!("        {line}\n")).collect::<Vec<_>>().concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Includes a generated file that the `algorithms` tests compile and compare with its formulas.
    macro_rules! written {
        ($file:literal) => {
            include_str!(concat!("../../../../crates/algorithms/tests/fixtures/written/", $file, ".rs"))
        };
    }

    fn program(name: &str) -> AlgorithmProgram {
        let programs = include_str!("../../../../crates/algorithms/tests/fixtures/own.json");
        let programs: serde_json::Value = serde_json::from_str(programs).unwrap();
        AlgorithmProgram::read(&programs[name]).unwrap()
    }

    #[test]
    fn generated_code_matches_the_compiled_fixtures() {
        for (name, file) in [
            ("Momentum", written!("momentum")),
            ("Scaffold", written!("scaffold")),
            ("Leash", written!("leash")),
        ] {
            assert_eq!(generate(&program(name)).unwrap(), file, "{name}");
        }
    }

    #[test]
    fn generation_reports_what_must_be_written_by_hand() {
        let refused = |name: &str| generate(&program(name)).unwrap_err();
        assert_eq!(refused("LocalAdam").message, "`LocalAdam` has a `step`, which must be written by hand");
    }
}
