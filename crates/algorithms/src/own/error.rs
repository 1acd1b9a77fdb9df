//! Faults in a rule of one's own: of its formulas, and of the program that they are part of. Whoever wrote the class
//! reads them.

use super::{
    beside::TRIES,
    formula::{NODES_MAX, WORK_MAX},
    program::{BYTES_MAX, VECTORS_MAX},
};
use crate::MODEL;

/// Fault of formulas.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum FormulaError {
    /// A row does not say an operation.
    #[error("`{0}` is no operation")]
    Row(String),
    /// The formulas have too many operations.
    #[error("{0} operations, expected at most {NODES_MAX}")]
    Long(usize),
    /// Nobody gives a vector of that name.
    #[error("there is no vector `{0}`")]
    Vector(String),
    /// Nobody gives a number of that name.
    #[error("there is no number `{0}`")]
    Number(String),
    /// A constant is not finite.
    #[error("operation {at} is {value}, expected a finite number")]
    NotFinite {
        /// Place of the constant.
        at: usize,
        /// Value of the constant.
        value: f64,
    },
    /// An operation needs one that comes after it.
    #[error("operation {0} is on a later one")]
    Later(usize),
    /// A result has a place that no operation has.
    #[error("there is no operation {0}")]
    Missing(usize),
    /// A scalar product has an operand that is a number.
    #[error("operation {0}: `dot` is of two vectors")]
    Dot(usize),
    /// A power has an operand that is a vector.
    #[error("operation {0}: `pow` is of numbers")]
    Power(usize),
    /// Scalar products repeat too many operations.
    #[error(
        "more than {WORK_MAX} operations with those that each `dot` or `norm` repeats for its vectors; take them of \
         shorter formulas"
    )]
    Work,
}

/// Reason why a value is not the program of a rule.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProgramError {
    /// The rule is for peers, and runs have a coordinator here.
    #[error(
        "`{0}` is a PeerRule, for runs without a coordinator, which have `mode = \"decentralised\"` and [topology]; \
         `starling simulate` tries it"
    )]
    ForPeers(String),
    /// The rule is for runs with a coordinator, and there are peers here.
    #[error("`{0}` is a Rule, which needs a coordinator; peers run a PeerRule")]
    ForCoordinator(String),
    /// The program has too many bytes as JSON.
    #[error("`program` has {0} bytes, expected at most {BYTES_MAX}")]
    Long(usize),
    /// The value has other fields than a program.
    #[error("`program`: {0}")]
    Fields(serde_json::Error),
    /// The program contradicts itself.
    #[error("`program`: {0}")]
    Fault(#[from] ProgramFault),
}

/// Reason why a server step that somebody else computes has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServerStepError {
    /// Nobody computes server steps here.
    #[error("nobody here computes the server step of `{0}`")]
    Nobody(String),
    /// Reason that whoever computes the step gives.
    #[error("{0}")]
    Failed(String),
    /// The step failed as often as it is tried.
    #[error("the server step of `{rule}` failed {TRIES} times: {last}")]
    Repeatedly {
        /// Name of the rule.
        rule: String,
        /// Error of the last attempt.
        last: Box<Self>,
    },
    /// A vector of the step is missing, has another length, or has numbers that are not finite.
    #[error("the server step of `{rule}` gives no `{vector}` of {length} finite numbers")]
    Unsound {
        /// Name of the rule.
        rule: String,
        /// Name of the vector.
        vector: String,
        /// Expected length.
        length: usize,
    },
}

/// Contradiction in a program.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ProgramFault {
    /// The formulas of a method are wrong.
    #[error(transparent)]
    Formula(#[from] FormulaError),
    /// A plan sets something that no plan has.
    #[error("a plan has no `{0}`")]
    Plan(String),
    /// A plan gives a number for a vector, or a vector for a number.
    #[error("`{name}` of the plan is not {wanted}")]
    PlanKind {
        /// Name in the plan.
        name: String,
        /// Expected kind.
        wanted: &'static str,
    },
    /// A method gives a number for a vector.
    #[error("`{part}` gives the number `{name}`, expected a vector")]
    NoVector {
        /// Name of the method.
        part: &'static str,
        /// Name of the result.
        name: String,
    },
    /// A method does not say what becomes of the model.
    #[error("`{0}` gives no `{MODEL}`")]
    NoModel(&'static str),
    /// The rule has too many vectors.
    #[error("{0} vectors, expected at most {VECTORS_MAX}")]
    Vectors(usize),
    /// The name of a vector has other signs than names have, or means something else.
    #[error("no vector can be called `{0}`")]
    VectorName(String),
    /// A step carries a vector whose name means something else there.
    #[error("`step` cannot carry a vector called `{0}`")]
    Carried(String),
    /// A key has a name or a value that none can have.
    #[error("there can be no key `{name}` that is {value}")]
    Key {
        /// Name of the key.
        name: String,
        /// Value of the key.
        value: f64,
    },
    /// The name of the rule has other signs than names have.
    #[error("no rule can be called `{0}`")]
    Name(String),
    /// The digest of a server step has other signs than digests have.
    #[error("`code` is no digest")]
    Code,
    /// The server would read nothing.
    #[error("clients send nothing that the server reads")]
    Nothing,
    /// A mean is of a vector that nobody sends.
    #[error("there is no upload `{0}`")]
    Upload(String),
    /// Two means have the same name.
    #[error("two means have one name")]
    Means,
    /// A vector begins that the server does not have, or with a value that is not finite.
    #[error("there is no server vector `{name}` that begins with {value}")]
    Begin {
        /// Name of the vector.
        name: String,
        /// Value with which it begins.
        value: f64,
    },
    /// The steps of a peer do not fit each other.
    #[error("the first step exchanges or keeps other vectors than the next")]
    Steps,
    /// Peers do not exchange the model.
    #[error("peers exchange no `x`: no model would ever move")]
    NoExchange,
    /// A step of a peer does not say where local steps begin.
    #[error("`{0}` does not say where to train")]
    NoStart(&'static str),
    /// A step of a peer begins its local steps with their own result.
    #[error("`{0}` trains from what training gives")]
    Circle(&'static str),
}
