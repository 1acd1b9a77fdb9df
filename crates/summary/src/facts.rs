//! What a coordinator, a peer or the simulator knows about a run that has ended.
//!
//! These types have no default, so a new fact must be supplied, or declared unknown, on every route.

use crate::{DeviceUse, FinalScores, Participation, SiteFacts};
use algorithms::evaluation::UnscoredSites;
use analyses::Report;
use causes::{Note, RowTally};
use proto::event::RoundMetrics;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A value, or the reason why it is missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fact<T> {
    /// The value.
    Known(T),
    /// The reason why there is none.
    Unknown(Reason),
}

impl<T> Fact<T> {
    /// Returns the value, if it is known.
    pub fn known(&self) -> Option<&T> {
        if let Self::Known(value) = self { Some(value) } else { None }
    }

    pub(crate) fn reason(&self) -> Option<Reason> {
        if let Self::Unknown(reason) = self { Some(*reason) } else { None }
    }
}

impl<T> Default for Fact<T> {
    fn default() -> Self {
        Self::Unknown(Reason::NotReported)
    }
}

/// Why a fact is missing. No reason depends on a site's records, apart from [`Self::MinRecords`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The run is private.
    Private,
    /// The run uses secure aggregation.
    Masked,
    /// The site hides the causes of failures.
    HidesFailures,
    /// The site's `policy.checks` allows no check of the rows.
    PolicyChecks,
    /// The site's `policy.send_profiles` is not set.
    PolicyProfiles,
    /// The schema comes from the run file or from given weights.
    GivenSchema,
    /// The site has fewer records than its minimum.
    MinRecords,
    /// The site's minimum applies to people.
    CountsPeople,
    /// The run has filters or derived variables, which could aim a warning at one person.
    Expressions,
    /// The run reads no training rows.
    EvaluationOnly,
    /// The model's process has reported no digest of its code.
    NoDigest,
    /// Peers pool the scores of the final model only.
    FinalScoresOnly,
    /// Some peer has sent no scores of its own model.
    RoundsNotScored,
    /// No held-out rows were scored.
    NotEvaluated,
    /// Nothing has arrived from the site, or it gave a reason that this release does not know.
    #[serde(other)]
    NotReported,
}

impl Reason {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Private => "a private run sends nothing without noise",
            Self::Masked => "`[secure]` hides each site's own figures",
            Self::HidesFailures => {
                "a site with a budget, `[secure]` or `send_statistics = false` hides the causes of failures"
            }
            Self::PolicyChecks => "`policy.checks` allows no check of the rows",
            Self::PolicyProfiles => "the outcome is compared only with `policy.send_profiles = true`",
            Self::GivenSchema => "the sites are compared only when they negotiate the schema",
            Self::MinRecords => "`policy.min_records` withholds the figures",
            Self::CountsPeople => "a table with a `person` column reports no numbers of rows",
            Self::Expressions => "a run with filters or derived variables gets no warnings about values",
            Self::EvaluationOnly => "an evaluation reads no training rows",
            Self::NoDigest => "the model's process reported no digest of its code",
            Self::FinalScoresOnly => {
                "peers pool only the scores of the final model without `evaluation.share_scores`"
            }
            Self::RoundsNotScored => "not every peer has sent scores of its own model",
            Self::NotEvaluated => "the model was not evaluated",
            Self::NotReported => "no report arrived",
        }
    }
}

/// Everything from which a summary is made.
#[derive(Debug)]
pub struct RunFacts<'a> {
    /// Who will read the summary.
    pub reader: Reader<'a>,
    /// The part that each site took.
    pub participation: Participation,
    /// What is known about the sites' data and code.
    pub data: DataFacts,
    /// The notes of the schema negotiation, and what the route has noticed about its own set-up.
    pub notes: Vec<Note>,
    /// Whether the sites negotiated the schema, which is when those of a training run are compared.
    pub is_schema_negotiated: bool,
    /// What the run has produced.
    pub outcome: Outcome<'a>,
}

/// The reader of a summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader<'a> {
    /// The operator of a coordinator, or the user of the simulator.
    Operator,
    /// The owner of this peer, who gets no name or figure from another site's data.
    Peer(&'a str),
    /// Anyone who may ask a peer for its status.
    Observer,
}

/// The source of the facts about the data.
#[derive(Debug)]
pub enum DataFacts {
    /// What each site has sent. A site without an entry has sent nothing.
    Reported(BTreeMap<String, SiteFacts>),
    /// The rows of all sites, which one process has read and trained with one code. Its notes are in [`RunFacts::notes`].
    Simulated {
        /// What became of them.
        rows: RowTally,
        /// Whether the table has a person column.
        has_people: bool,
        /// The devices that the clients trained on.
        devices: Vec<DeviceUse>,
    },
}

/// What a run has produced.
#[derive(Debug)]
pub enum Outcome<'a> {
    /// A model that was trained or evaluated, or the result of sums in Python.
    Model(Box<ModelFacts<'a>>),
    /// The result of an analysis.
    Report(&'a Report),
    /// An analysis that ended without a result.
    Nothing,
}

/// The course of training, and the quality of its result.
#[derive(Debug)]
pub struct ModelFacts<'a> {
    /// The pooled metrics of each round.
    pub rounds: Fact<&'a [RoundMetrics]>,
    /// The number of completed rounds, if the run failed or was cancelled.
    pub ended_after: Option<u64>,
    /// The best round, if it is the run's result.
    pub selected: Option<SelectedRound>,
    /// The scores of that round, or else of the last evaluation.
    pub scores: Fact<FinalScores>,
    /// The round of `scores`, if a later evaluation was due.
    pub outdated_round: Option<u64>,
    /// The rounds whose federated evaluation gave no scores, each with the sites that it lacked.
    pub empty_evaluations: Vec<(u64, UnscoredSites)>,
    /// The sites that `scores` lack.
    pub unscored: UnscoredSites,
    /// One sentence for each site or figure that the scores lack.
    pub score_gaps: Vec<String>,
    /// The scores of the peers' own last models. It is `None` unless the run gossips.
    pub own_models: Option<Fact<OwnModelScores>>,
}

/// The round that a run has selected as its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelectedRound {
    /// The best round.
    pub round: u64,
    /// The round at which the selection last started again, because the sites had changed.
    pub restarted_at: Option<u64>,
}

impl SelectedRound {
    /// Returns `None` if the result of the run is its last round.
    pub fn new(spec: &spec::RunSpec, selection: &algorithms::evaluation::ModelSelection) -> Option<Self> {
        let best = selection.best().filter(|_| spec::selects_result(spec))?;
        Some(Self { round: best.round, restarted_at: selection.restarted_at() })
    }
}

/// Two losses on the same held-out rows of all peers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct OwnModelScores {
    /// The loss if each peer uses its own last model.
    pub own_loss: f64,
    /// The loss of the final model.
    pub final_loss: f64,
    /// The number of predictions.
    pub rows: u64,
}

/// What only a site's owner knows about the site's part in a run.
#[derive(Debug)]
pub struct OwnFacts {
    /// What became of the rows of its table.
    pub rows: Option<RowTally>,
    /// The notes on its data, with their figures.
    pub notes: Vec<Note>,
    /// The round of `scores`.
    pub scored_round: Option<u64>,
    /// The run, and the scores of its model on this site's held-out rows.
    pub scores: Option<(spec::RunSpec, FinalScores)>,
    /// Its training loss by round.
    pub losses: Vec<(u64, f64)>,
    /// Its held-out loss by round, with the number of predictions.
    pub held_out_losses: Vec<(u64, f64, u64)>,
}
