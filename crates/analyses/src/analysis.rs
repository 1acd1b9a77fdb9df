//! The [`Analysis`] trait and the values that pass through its loop.

use std::{any::Any, fmt::Debug, sync::Arc};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    AnalysisError, Column, Columns, Report, SiteRules,
    columns::{same_column, same_name},
    disclosure::Figure,
};

/// The most that one row adds to the magnitude of one word of an answer, at a site without a person column.
pub const ROW_BOUND: i64 = 1 << 30;
/// The most rows of all sites together. With [`ROW_BOUND`], a sum then fits in 63 bits.
pub const MAX_ROWS: u64 = 1 << 32;
/// The most words in an answer of any analysis.
pub const MAX_ANSWER_WORDS: usize = 1 << 24;

/// Returns the largest magnitude of a word in an answer over `rows` rows, before any noise is added.
pub fn word_bound(rows: u64) -> i64 {
    rows.min(MAX_ROWS) as i64 * ROW_BOUND
}

/// One kind of analysis with its settings and columns. All methods are pure.
pub trait Analysis: Debug + Send + Sync {
    /// Returns bounds that hold for the whole analysis. A site refuses to go beyond them.
    fn limits(&self) -> Limits;

    /// Returns the named analyses that this one combines, if the run has any. They read the same rows.
    fn parts(&self) -> Vec<(&str, &dyn Analysis)> {
        Vec::new()
    }

    /// Returns the state of the first round.
    fn start(&self) -> State;

    /// Validates a question against the settings, and returns the number of words in its answer.
    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError>;

    /// Applies the disclosure rules that depend on a site's rows. A site calls this before its first answer.
    ///
    /// Under record-level privacy it always succeeds, because a refusal would depend on single rows.
    fn check_site(&self, rows: &Columns, rules: &SiteRules) -> Result<(), AnalysisError> {
        rules.check_all(&self.figures(rows)?, rows.people().is_some())
    }

    /// Validates a site's rows, and describes the figures that its answers contain.
    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        Ok(vec![Figure::total("usable rows", rows.count(|_| true).people())])
    }

    /// Describes the figures of one answer that depend on its question, such as weights from a fitted model.
    fn question_figures(
        &self,
        _question: &Question,
        _rows: &Columns,
        _cache: &mut Cache,
    ) -> Result<Vec<Figure>, AnalysisError> {
        Ok(Vec::new())
    }

    /// Returns whether each row enters the result. `rows` must have passed [`Self::check_site`].
    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        vec![true; rows.rows()]
    }

    /// Returns the fingerprint of each regression or tree model whose exact loss the answer to a question includes.
    fn fitted_models(&self, _question: &Question) -> Vec<u64> {
        Vec::new()
    }

    /// Validates a question and computes one site's answer. `rows` has the columns of the [`Context`].
    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError>;

    /// Advances by one round, given the sum of all sites' answers to `state.question`.
    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError>;

    /// Returns how far adding or removing one row can move the answer, as an L2 norm in words.
    ///
    /// Returns `None` unless the analysis was built with [`Context::privacy`].
    fn sensitivity(&self, _question: &Question) -> Option<f64> {
        None
    }
}

/// What the coordinator and every site know before the first round, apart from the settings.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Context {
    /// The agreed columns, including the outcome.
    pub columns: Vec<Column>,
    /// The run's seed.
    pub seed: u64,
    /// Selects the differentially private form of the analysis.
    pub privacy: Option<RecordPrivacy>,
}

impl Context {
    /// Returns the index of the column that the setting `key` names. Case and punctuation are ignored.
    pub fn find(&self, key: &'static str, name: &str) -> Result<usize, AnalysisError> {
        let exact = self.columns.iter().position(|column| column.name == name);
        let exact = exact.or_else(|| self.columns.iter().position(|column| same_column(&column.name, name)));
        exact.or_else(|| self.columns.iter().position(|column| same_name(&column.name, name))).ok_or_else(
            || {
                let known = crate::settings::quoted_list(self.columns.iter().map(|column| &column.name));
                AnalysisError::setting(key, format!("the data has no column `{name}`: use one of {known}"))
            },
        )
    }

    /// Returns the indices of the columns in `names`, or of all columns outside `reserved` if it is empty.
    pub fn select(&self, names: &[String], reserved: &[usize]) -> Result<Vec<usize>, AnalysisError> {
        if names.is_empty() {
            return Ok((0..self.columns.len()).filter(|index| !reserved.contains(index)).collect());
        }
        names.iter().map(|name| self.find("columns", name)).collect()
    }
}

/// The noise that record-level differential privacy adds to each sum.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RecordPrivacy {
    /// Standard deviation of the noise in each word of the sum over all sites, divided by
    /// [`Analysis::sensitivity`]. Only [`Analysis::step`] depends on this value.
    pub noise_multiplier: f64,
}

/// Upper bounds that follow from the settings and the columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The most questions.
    pub rounds: u32,
    /// The most words in one answer.
    pub answer_words: usize,
    /// The most bytes in one question, including its blocks.
    pub question_bytes: usize,
}

/// What the coordinator sends to every site in one round.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Question {
    /// Parts that later questions repeat unchanged, such as finished trees. A site needs each only once.
    pub blocks: Vec<Arc<[u8]>>,
    /// The part that changes in every round.
    pub body: Vec<u8>,
}

impl Question {
    /// Creates a question without blocks.
    pub(crate) fn new(body: &impl Serialize) -> Self {
        Self { blocks: Vec::new(), body: encode(body) }
    }

    /// Serialises the question with its blocks.
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self)
    }

    /// Parses the output of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, AnalysisError> {
        decode(bytes)
    }
}

/// The coordinator's state between two rounds. Storing it is enough to resume the analysis.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct State {
    /// The question of the next round.
    pub question: Question,
    /// What the coordinator retains of earlier sums. It is never sent or exported.
    pub retained: Vec<u8>,
}

impl State {
    /// Serialises the state.
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self)
    }

    /// Parses the output of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, AnalysisError> {
        decode(bytes)
    }
}

/// The outcome of a round.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Another round is needed.
    Ask(State),
    /// The analysis is complete. The caller fills in [`Report::sites`].
    Done(Box<Report>),
}

/// Values that a site derives from its rows and from earlier questions, to answer faster.
///
/// A cache belongs to one analysis and one set of rows. An empty cache gives the same answers.
#[derive(Debug, Default)]
pub struct Cache(Option<Box<dyn Any + Send>>);

impl Cache {
    /// Returns the cached value, and creates it first if the cache holds none of this type.
    pub fn get_or_insert_with<T: Any + Send>(&mut self, create: impl FnOnce() -> T) -> &mut T {
        self.0.take_if(|value| !value.is::<T>());
        let value = self.0.get_or_insert_with(|| Box::new(create()));
        value.downcast_mut().expect("a value of another type was just removed")
    }

    /// Like [`Self::get_or_insert_with`], for a value whose creation can fail. A failure is not cached.
    pub(crate) fn get_or_try_insert_with<T: Any + Send>(
        &mut self,
        create: impl FnOnce() -> Result<T, AnalysisError>,
    ) -> Result<&mut T, AnalysisError> {
        match self.get_or_insert_with(|| None) {
            Some(value) => Ok(value),
            empty => Ok(empty.insert(create()?)),
        }
    }
}

/// Runs an analysis over tables that are all in memory, without disclosure checks at the sites or noise.
pub fn run_locally(analysis: &dyn Analysis, sites: &[Columns]) -> Result<Report, AnalysisError> {
    let mut caches: Vec<Cache> = sites.iter().map(|_| Cache::default()).collect();
    let mut state = analysis.start();
    let rounds = analysis.limits().rounds;
    for _ in 0..rounds {
        let mut sum = vec![0_i64; analysis.answer_length(&state.question)?];
        for (rows, cache) in sites.iter().zip(&mut caches) {
            let answer = analysis.answer(&state.question, rows, cache)?;
            check_length(&answer, sum.len())?;
            for (total, word) in sum.iter_mut().zip(answer) {
                *total = total.wrapping_add(word);
            }
        }
        match analysis.step(&state, &sum)? {
            Step::Ask(next) => state = next,
            Step::Done(report) => return Ok(*report),
        }
    }
    Err(AnalysisError::Message(format!("the analysis did not end within its limit of {rounds} rounds")))
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("plain data can be serialised")
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, AnalysisError> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(AnalysisError::Message(format!("{} bytes follow its end", rest.len()))),
        Err(error) => Err(AnalysisError::Message(error.to_string())),
    }
}

pub(crate) fn check_length(words: &[i64], expected: usize) -> Result<(), AnalysisError> {
    if words.len() == expected {
        return Ok(());
    }
    Err(AnalysisError::Message(format!("{} words, expected {expected}", words.len())))
}
