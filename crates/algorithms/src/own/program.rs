//! A rule of one's own as data: the formulas that `starling.rule` makes of a Python class, and what is checked when
//! they arrive. They may come from a stranger, and nothing after the check may panic.

use super::{
    error::{ProgramError, ProgramFault},
    formula::{Formulas, Node},
    peer::is_for_peers,
};
use crate::{
    MODEL,
    buffered::BUFFERS,
    fold::{Scale, Weighting},
    personal::{OWN, PERSONAL},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Bytes that a program may have, as JSON.
pub(super) const BYTES_MAX: usize = 64 * 1024;
/// Vectors that a program may have on both sides together.
pub(super) const VECTORS_MAX: usize = 64;
/// Letters that a name may have.
const NAME_MAX: usize = 64;
/// Names of vectors that mean something else.
const TAKEN: [&str; 4] = [MODEL, BUFFERS, OWN, PERSONAL];
/// Keys under `[algorithm]` that are not the rule's.
pub(super) const NO_KEYS: [&str; 3] = ["kind", "rule", "program"];
/// Prefix of the vectors of a plan at which a model's loss may look.
pub(super) const SHOW: &str = "show.";
/// Prefix of what somebody else computes of a server step.
pub(super) const NEXT: &str = "next.";
/// Vectors of a plan.
pub(super) const PLAN_VECTORS: [&str; 2] = ["shift", "offset"];
/// Numbers of a plan.
const PLAN_NUMBERS: [&str; 4] = ["scale", "prox", "rho", "merge"];

/// A rule as formulas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Program {
    /// Name of the class.
    pub name: String,
    /// Hyper-parameters.
    #[serde(default)]
    pub keys: BTreeMap<String, f64>,
    /// How clients count in a mean.
    #[serde(default)]
    pub weighting: Weighting,
    /// Elements of server vectors before the first round, where they are not 0.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub begin: BTreeMap<String, f64>,
    /// Means that the server reads.
    pub folds: Vec<Mean>,
    /// How local steps differ from plain SGD.
    #[serde(default)]
    pub plan: Formulas,
    /// Point at which a gradient is taken.
    #[serde(default)]
    pub probe: ProbeKind,
    /// A local step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<Formulas>,
    /// Upload and next client state.
    pub finish: Formulas,
    /// The server's move.
    pub apply: Formulas,
    /// Digest of the text that computes what no formula of the server's move says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

/// A mean over the clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mean {
    /// Name of the mean.
    pub into: String,
    /// Name of the uploaded vector.
    pub from: String,
    /// Divisor of each upload.
    #[serde(default)]
    pub over: Over,
}

/// Divisor of an upload in a mean.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Over {
    /// None.
    #[default]
    One,
    /// The client's steps.
    Steps,
    /// Steps times learning rate.
    StepsLr,
}

impl From<Over> for Scale {
    fn from(over: Over) -> Self {
        match over {
            Over::One => Self::One,
            Over::Steps => Self::InverseSteps,
            Over::StepsLr => Self::InverseStepsLr,
        }
    }
}

/// Point at which a gradient is taken: those of [`crate::local::Probe`] that need no vector.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProbeKind {
    /// At the weights.
    #[default]
    Here,
    /// SAM's.
    Ascent,
    /// `FedSpeed`'s.
    Merged,
}

fn named<'a>(of: &str, names: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    names.into_iter().map(|name| format!("{of}.{name}")).collect()
}

/// Reads a program of either kind, and checks it.
pub(super) fn checked<P: DeserializeOwned>(
    value: &Value,
    check: impl FnOnce(&P) -> Result<(), ProgramFault>,
) -> Result<P, ProgramError> {
    let bytes = value.to_string().len();
    if bytes > BYTES_MAX {
        return Err(ProgramError::Long(bytes));
    }
    let program = serde_json::from_value(value.clone()).map_err(ProgramError::Fields)?;
    check(&program)?;
    Ok(program)
}

pub(super) fn is_name(name: &str) -> bool {
    let mut letters = name.chars();
    let first = letters.next().is_some_and(|first| first.is_ascii_alphabetic() || first == '_');
    first && name.len() <= NAME_MAX && letters.all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
}

impl Program {
    /// Reads and checks a program.
    ///
    /// # Errors
    /// Says what is wrong with it.
    pub fn read(value: &Value) -> Result<Self, ProgramError> {
        if is_for_peers(value) {
            let name = value.get("name").and_then(Value::as_str).unwrap_or_default();
            return Err(ProgramError::ForPeers(name.to_owned()));
        }
        checked(value, Self::check)
    }

    /// Everything but the values of keys, as a text whose digest an owner allows: it serves a whole sweep.
    pub fn canonical(&self) -> String {
        let keys = self.keys.keys().map(|name| (name.clone(), 0.0)).collect();
        let fixed = Self { keys, ..self.clone() };
        serde_json::to_string(&fixed).unwrap_or_default()
    }

    /// Names of the server's vectors beside the model.
    pub fn server(&self) -> Vec<&str> {
        self.apply.out.keys().map(String::as_str).filter(|name| *name != MODEL).collect()
    }

    /// Names of the vectors that a client keeps.
    pub fn client(&self) -> Vec<&str> {
        self.finish.keep.keys().map(String::as_str).collect()
    }

    /// Names of the server's vectors that clients read beside the model.
    pub fn down(&self) -> Vec<&str> {
        let parts = [Some(&self.plan), self.step.as_ref(), Some(&self.finish)];
        let nodes = parts.into_iter().flatten().flat_map(|part| &part.nodes);
        let read = nodes.filter_map(|node| match node {
            Node::Vector(name) => name.strip_prefix("got."),
            _ => None,
        });
        read.filter(|name| *name != MODEL).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Names that both sides have: the server's vector is the mean of the clients'.
    pub fn mirrored(&self) -> Vec<&str> {
        self.server().into_iter().filter(|name| self.finish.keep.contains_key(*name)).collect()
    }

    /// Names of the vectors that a step carries to the next one, beside the weights.
    pub fn carried(&self) -> Vec<&str> {
        let names = self.step.iter().flat_map(|step| step.out.keys());
        names.map(String::as_str).filter(|name| *name != MODEL).collect()
    }

    /// Names of the vectors at which a model's loss may look.
    pub fn shown(&self) -> impl Iterator<Item = &str> {
        self.plan.out.keys().filter(|name| name.starts_with(SHOW)).map(String::as_str)
    }

    /// Whether the plan changes local steps, and not only where they begin.
    pub fn corrects_steps(&self) -> bool {
        self.plan.out.keys().any(|name| name != "offset")
    }

    /// Whether clients compute with the number of their steps or with the learning rate.
    pub fn counts_steps(&self) -> bool {
        let counts = |node: &Node| matches!(node, Node::Number(name) if name.starts_with("run."));
        self.finish.nodes.iter().any(counts)
    }

    fn check(&self) -> Result<(), ProgramFault> {
        self.check_names()?;
        let keys = named("key", self.keys.keys().map(String::as_str));
        let with = |numbers: &[&str]| {
            [&keys[..], &numbers.iter().map(ToString::to_string).collect::<Vec<_>>()].concat()
        };
        let server: Vec<&str> = self.server().into_iter().chain([MODEL]).collect();
        let received = [named("got", server.iter().copied()), named("own", self.client())].concat();

        let are_vectors = self.plan.check(&received, &keys)?;
        for (name, at) in &self.plan.out {
            let wants_vector =
                PLAN_VECTORS.contains(&name.as_str()) || name.strip_prefix(SHOW).is_some_and(is_name);
            if !wants_vector && !PLAN_NUMBERS.contains(&name.as_str()) {
                return Err(ProgramFault::Plan(name.clone()));
            }
            if are_vectors[*at] != wants_vector {
                let wanted = if wants_vector { "a vector" } else { "a number" };
                return Err(ProgramFault::PlanKind { name: name.clone(), wanted });
            }
        }
        if let Some(step) = &self.step {
            let at = named("at", self.carried().into_iter().chain([MODEL, "g"]));
            let vectors = [&received[..], &at, &["run.start".to_owned()]].concat();
            all_vectors("step", step, &step.check(&vectors, &with(&["run.lr", "run.step"]))?)?;
            moves_model("step", step)?;
        }
        let ends = named("run", self.carried().into_iter().chain(["start", "end"]));
        let kinds = self.finish.check(&[received, ends].concat(), &with(&["run.steps", "run.lr"]))?;
        all_vectors("finish", &self.finish, &kinds)?;
        let means = named("mean", self.folds.iter().map(|mean| mean.into.as_str()));
        let facts = with(&["round.share", "round.included", "round.population"]);
        let next = server.iter().map(|name| format!("{NEXT}{name}")).collect();
        let kinds = self.apply.check(&[named("server", server), means, next].concat(), &facts)?;
        all_vectors("apply", &self.apply, &kinds)?;
        moves_model("apply", &self.apply)
    }

    fn check_names(&self) -> Result<(), ProgramFault> {
        let server = self.server();
        let client = self.client();
        let carried = self.carried();
        let upload: Vec<&str> = self.finish.out.keys().map(String::as_str).collect();
        let means: Vec<&str> = self.folds.iter().map(|mean| mean.into.as_str()).collect();
        let vectors = [&server[..], &client, &carried, &upload, &means].concat();
        if vectors.len() > VECTORS_MAX {
            return Err(ProgramFault::Vectors(vectors.len()));
        }
        if let Some(name) = vectors.iter().find(|name| !is_name(name) || TAKEN.contains(name)) {
            return Err(ProgramFault::VectorName((*name).to_owned()));
        }
        // `run.delta` is the change of the weights.
        let known = ["g", "start", "end", "delta", "steps", "lr"];
        if let Some(name) = carried.iter().find(|name| known.contains(name)) {
            return Err(ProgramFault::Carried((*name).to_owned()));
        }
        if let Some((name, value)) = self
            .keys
            .iter()
            .find(|(name, value)| !is_name(name) || NO_KEYS.contains(&name.as_str()) || !value.is_finite())
        {
            return Err(ProgramFault::Key { name: name.clone(), value: *value });
        }
        if !is_name(&self.name) {
            return Err(ProgramFault::Name(self.name.clone()));
        }
        if self.code.as_ref().is_some_and(|code| !code.bytes().all(|byte| byte.is_ascii_hexdigit())) {
            return Err(ProgramFault::Code);
        }
        if upload.is_empty() || self.folds.is_empty() {
            return Err(ProgramFault::Nothing);
        }
        if let Some(mean) = self.folds.iter().find(|mean| !upload.contains(&mean.from.as_str())) {
            return Err(ProgramFault::Upload(mean.from.clone()));
        }
        if means.iter().collect::<BTreeSet<_>>().len() < means.len() {
            return Err(ProgramFault::Means);
        }
        match self.begin.iter().find(|(name, value)| !server.contains(&name.as_str()) || !value.is_finite()) {
            Some((name, value)) => Err(ProgramFault::Begin { name: name.clone(), value: *value }),
            None => Ok(()),
        }
    }
}

pub(super) fn all_vectors(
    part: &'static str,
    of: &Formulas,
    are_vectors: &[bool],
) -> Result<(), ProgramFault> {
    match of.out.iter().chain(&of.keep).find(|(_, at)| !are_vectors[**at]) {
        Some((name, _)) => Err(ProgramFault::NoVector { part, name: name.clone() }),
        None => Ok(()),
    }
}

fn moves_model(part: &'static str, of: &Formulas) -> Result<(), ProgramFault> {
    if of.out.contains_key(MODEL) { Ok(()) } else { Err(ProgramFault::NoModel(part)) }
}
