//! Reasons why the data of several sites fit no schema, each with what its owner can do.

/// One reason why the data of several sites fit no schema.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Disagreement {
    /// No site has described its data.
    #[error("nobody told of {0}")]
    Nobody(&'static str),
    /// Sites with data of several kinds.
    #[error("some sites have {0}")]
    Kinds(String),
    /// Two sites would predict different columns.
    #[error("{first} predicts {here}, {other} predicts {there}: set `label` under `[data.NAME]` of a worker")]
    Label {
        /// One site.
        first: String,
        /// Column that it predicts.
        here: String,
        /// Another site.
        other: String,
        /// Column that the other one predicts.
        there: String,
    },
    /// The column to predict is empty everywhere, or all its classes are too rare to be reported.
    #[error(
        "column {0} has no value in at least 5 rows of any site: list its classes in `[data.schema]` of the run file, or \
         set another `label`"
    )]
    NoValue(String),
    /// A column means different things at two sites.
    #[error("column {column} is {here}, {there}")]
    Column {
        /// The column.
        column: String,
        /// Content of the column at one site.
        here: String,
        /// Content of the column at another site.
        there: String,
    },
    /// The sites' tables have no column in common; each site with its columns.
    #[error(
        "no column is left to learn from: {0}. Give the columns the same names, or list them in `[data.schema]`"
    )]
    NoColumn(String),
    /// Images of two sizes, or with two numbers of bits.
    #[error("images {here}, {there}: give all of them the same `{key}`")]
    Images {
        /// Their form at one site.
        here: String,
        /// Their form at another.
        there: String,
        /// Key that makes them alike.
        key: &'static str,
    },
    /// Sums over pixels that no images have.
    #[error("no images have the sums that sites tell of theirs")]
    Sums,
}

/// Every reason why the data of several sites fit no schema.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", joined(.0, "; "))]
pub struct Disagreements(pub Vec<Disagreement>);

impl Disagreements {
    /// The reasons, one a line.
    pub fn lines(&self) -> String {
        joined(&self.0, "\n")
    }
}

fn joined(reasons: &[Disagreement], separator: &str) -> String {
    let reasons: Vec<String> = reasons.iter().map(ToString::to_string).collect();
    reasons.join(separator)
}

impl From<Disagreement> for Disagreements {
    fn from(reason: Disagreement) -> Self {
        Self(vec![reason])
    }
}
