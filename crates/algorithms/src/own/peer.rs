//! A rule of one's own for peers without a coordinator, as the formulas that `starling.rule` makes of a `PeerRule`.
//!
//! A round as a researcher writes it (`x = do.mix(do.train(own.x))`) is cut there where a peer waits for others. A
//! step of a peer begins with what mixing gave and what it kept, says where to train, and then what to exchange and what
//! to keep. The first step differs: nothing was mixed yet.

use super::error::{ProgramError, ProgramFault};
use super::formula::{Formulas, Inputs, Node, Source};
use super::program::{NO_KEYS, VECTORS_MAX, checked, is_name};
use super::{NAME, key, text};
use crate::{ParamError, Params, Scalar};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{collections::BTreeMap, fmt};

/// The model among the vectors that peers exchange.
const X: &str = "x";
/// Point at which local steps begin.
const START: &str = "start";

/// Learning rates of the round and of the last one.
const LR: &str = "do.lr";
const LR_BEFORE: &str = "do.lr_before";

/// A rule for peers as formulas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerProgram {
    /// Name of the class.
    pub name: String,
    /// Hyper-parameters.
    #[serde(default)]
    pub keys: BTreeMap<String, f64>,
    /// The step with which the rule begins.
    pub first: PeerStep,
    /// Every other step.
    pub next: PeerStep,
}

/// Step of a peer between two exchanges.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerStep {
    /// Result of the local steps that the formulas read.
    pub task: Task,
    /// Beginning of the local steps (`start`), vectors to exchange (`x` is the model), and vectors to keep.
    pub formulas: Formulas,
}

/// Result of local steps, as formulas read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Task {
    /// The weights at their end.
    Train,
    /// Their mean gradient.
    Gradient,
}

/// Vectors with which a step begins, each of the model's length and one after the other.
#[derive(Debug, Clone, Copy)]
pub struct PeerVectors<'a, S> {
    /// Results of mixing, the model first.
    pub mixed: &'a [S],
    /// Vectors that the rule kept; `None`: it begins.
    pub kept: Option<&'a [S]>,
    /// Length of one vector.
    pub length: usize,
    /// Learning rate of the round.
    pub lr: f64,
    /// Learning rate of the last round, whose exchange has just ended.
    pub lr_before: f64,
}

/// Result of a step.
#[derive(Debug, Clone, PartialEq)]
pub struct PeerResult<S> {
    /// Vectors for the neighbours, the model first.
    pub sent: Vec<S>,
    /// Vectors that the rule keeps.
    pub kept: Vec<S>,
}

/// Whether a program is one for peers.
pub fn is_for_peers(program: &Value) -> bool {
    program.get("next").is_some()
}

/// The program of a run of peers, with the values that the run gives its keys.
///
/// # Errors
/// If the run has no program, one that is refused, or a key that the program does not know.
pub fn peer_program(params: &Params) -> Result<PeerProgram, ParamError> {
    let wrong = |error: ProgramError| ParamError::Key { rule: NAME, detail: error.to_string() };
    let mut program = PeerProgram::read(super::given(params)?).map_err(wrong)?;
    super::set_keys(&mut program.keys, params)?;
    Ok(program)
}

impl PeerProgram {
    /// Reads and checks a program.
    ///
    /// # Errors
    /// Says what is wrong with it.
    pub fn read(value: &Value) -> Result<Self, ProgramError> {
        if !is_for_peers(value) {
            let name = value.get("name").and_then(Value::as_str).unwrap_or_default();
            return Err(ProgramError::ForCoordinator(name.to_owned()));
        }
        checked(value, Self::check)
    }

    /// Everything but the values of keys, as a text whose digest an owner allows.
    pub fn canonical(&self) -> String {
        let keys = self.keys.keys().map(|name| (name.clone(), 0.0)).collect();
        let fixed = Self { keys, ..self.clone() };
        serde_json::to_string(&fixed).unwrap_or_default()
    }

    /// Number of vectors that peers exchange beside the model.
    pub fn beside(&self) -> usize {
        self.next.exchanged().len() - 1
    }

    /// Whether the rule asks for gradients, and not for trained models alone.
    pub fn takes_gradients(&self) -> bool {
        [&self.first, &self.next].iter().any(|step| step.task == Task::Gradient)
    }

    /// The step that begins with these vectors.
    fn step<S>(&self, vectors: &PeerVectors<'_, S>) -> &PeerStep {
        if vectors.kept.is_some() { &self.next } else { &self.first }
    }

    /// Point at which local steps begin.
    ///
    /// # Panics
    /// If a vector has another length.
    pub fn start<S: Scalar>(&self, vectors: &PeerVectors<'_, S>) -> Vec<S> {
        let step = self.step(vectors);
        self.compute(step, &[step.formulas.out[START]], vectors, &[])
    }

    /// Vectors that are exchanged and kept after local steps that began at `start` and ended at `end`.
    ///
    /// # Panics
    /// If a vector has another length.
    pub fn finish<S: Scalar>(
        &self,
        vectors: &PeerVectors<'_, S>,
        start: &[S],
        mut end: Vec<S>,
        steps: u32,
    ) -> PeerResult<S> {
        let step = self.step(vectors);
        if step.task == Task::Gradient {
            let far = vectors.lr * f64::from(steps);
            let slope = |end: S, start: S| if far > 0.0 { (start.wide() - end.wide()) / far } else { 0.0 };
            end.iter_mut().zip(start).for_each(|(end, start)| *end = S::of(slope(*end, *start)));
        }
        let kept: Vec<usize> = step.formulas.keep.values().copied().collect();
        PeerResult {
            sent: self.compute(step, &step.exchanged(), vectors, &end),
            kept: self.compute(step, &kept, vectors, &end),
        }
    }

    /// The vectors at these places, one after the other.
    fn compute<S: Scalar>(
        &self,
        step: &PeerStep,
        places: &[usize],
        vectors: &PeerVectors<'_, S>,
        trained: &[S],
    ) -> Vec<S> {
        let length = vectors.length;
        let exchanged = self.next.names();
        let kept = self.next.kept();
        let vector = |name: &str| match name.split_once('.') {
            Some(("mixed", name)) => part_of(vectors.mixed, &exchanged, name, length),
            Some(("kept", name)) => part_of(vectors.kept.unwrap_or_default(), &kept, name, length),
            _ if name == "trained" && !trained.is_empty() => Source::Given(trained),
            _ => Source::Zeros,
        };
        let number = |name: &str| match name {
            LR => vectors.lr,
            LR_BEFORE => vectors.lr_before,
            _ => key(&self.keys, name),
        };
        let inputs = Inputs { vector: &vector, number: &number, instead: BTreeMap::new() };
        let mut results = vec![S::ZERO; places.len() * length];
        let mut parts: Vec<&mut [S]> = results.chunks_mut(length.max(1)).collect();
        step.formulas.compute(places, &mut parts, &inputs, length);
        results
    }

    fn check(&self) -> Result<(), ProgramFault> {
        let names = self.next.names();
        let kept = self.next.kept();
        if (self.first.names(), self.first.kept()) != (names.clone(), kept.clone()) {
            return Err(ProgramFault::Steps);
        }
        if !names.contains(&X) {
            return Err(ProgramFault::NoExchange);
        }
        let vectors = names.len() + kept.len();
        if vectors > VECTORS_MAX {
            return Err(ProgramFault::Vectors(vectors));
        }
        if let Some(name) = names.iter().chain(&kept).find(|name| !is_name(name)) {
            return Err(ProgramFault::VectorName((*name).to_owned()));
        }
        if !is_name(&self.name) {
            return Err(ProgramFault::Name(self.name.clone()));
        }
        let is_wrong =
            |name: &str, value: f64| !is_name(name) || NO_KEYS.contains(&name) || !value.is_finite();
        if let Some((name, value)) = self.keys.iter().find(|(name, value)| is_wrong(name, **value)) {
            return Err(ProgramFault::Key { name: name.clone(), value: *value });
        }
        let given = |of: &str, names: &[&str]| -> Vec<String> {
            names.iter().map(|name| format!("{of}.{name}")).collect()
        };
        let begins = [given("mixed", &names), vec!["trained".into(), "zeros".into()]].concat();
        let all = [&begins[..], &given("kept", &kept)].concat();
        let rates = [LR, LR_BEFORE].map(str::to_owned);
        let numbers: Vec<String> = self.keys.keys().map(|name| format!("key.{name}")).chain(rates).collect();
        for (title, step, vectors) in [("first", &self.first, &begins), ("next", &self.next, &all)] {
            let kinds = step.formulas.check(vectors, &numbers)?;
            super::program::all_vectors(title, &step.formulas, &kinds)?;
            let Some(start) = step.formulas.out.get(START) else {
                return Err(ProgramFault::NoStart(title));
            };
            if step.formulas.reads(*start, "trained") {
                return Err(ProgramFault::Circle(title));
            }
        }
        Ok(())
    }
}

/// The vector of that name among those that follow one another.
fn part_of<'a, S>(all: &'a [S], names: &[&str], name: &str, length: usize) -> Source<'a, S> {
    let at = names.iter().position(|known| *known == name);
    let part = at.and_then(|at| all.get(at * length..(at + 1) * length));
    part.map_or(Source::Zeros, Source::Given)
}

impl PeerStep {
    /// Names of the vectors that are exchanged, the model first.
    fn names(&self) -> Vec<&str> {
        let all = || self.formulas.out.keys().map(String::as_str);
        all().filter(|name| *name == X).chain(all().filter(|name| ![X, START].contains(name))).collect()
    }

    fn exchanged(&self) -> Vec<usize> {
        self.names().into_iter().map(|name| self.formulas.out[name]).collect()
    }

    fn kept(&self) -> Vec<&str> {
        self.formulas.keep.keys().map(String::as_str).collect()
    }
}

impl Formulas {
    /// Whether an operation needs that vector.
    fn reads(&self, at: usize, name: &str) -> bool {
        let mut needed = vec![false; self.nodes.len()];
        needed[at] = true;
        for at in (0..=at).rev() {
            if !needed[at] {
                continue;
            }
            if matches!(&self.nodes[at], Node::Vector(given) if given == name) {
                return true;
            }
            self.nodes[at].operands().into_iter().for_each(|operand| needed[operand] = true);
        }
        false
    }
}

impl fmt::Display for PeerProgram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: for peers without a coordinator", self.name)?;
        for (name, value) in &self.keys {
            writeln!(f, "{:<10} {name} = {value}", "key")?;
        }
        for (title, step, letter) in [("first", &self.first, 'f'), ("round", &self.next, 'r')] {
            text::lines(f, title, &step.formulas, letter)?;
            let task = match step.task {
                Task::Train => "end of the local steps that begin at `start`",
                Task::Gradient => "mean gradient of the local steps that begin at `start`",
            };
            writeln!(f, "{title:<10} trained = {task}")?;
        }
        Ok(())
    }
}
