//! Compares the digests of the sites' code, class numbers and frozen layers.

use crate::{Fact, SiteFacts};
use causes::{Code, Note};

/// The digits that identify the code. In digests that early releases stored, the rest is a hash of the class numbers.
const CODE_DIGITS: usize = 56;

/// A way in which the sites' models differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SetupDifference {
    /// The site has changed its code during the run.
    ChangedCode(String),
    /// The two sites have different code.
    Code([String; 2]),
    /// The two sites number their classes differently.
    Classes([String; 2]),
    /// The two sites have different frozen parameters or fixed buffers.
    Frozen([String; 2]),
}

impl SetupDifference {
    /// Returns the sentence that names the sites.
    pub fn text(&self) -> String {
        match self {
            Self::ChangedCode(site) => format!("the model's code at {site} has changed during the run"),
            Self::Code([one, other]) => {
                format!("{one} and {other} have installed different code for the model")
            }
            Self::Classes([one, other]) => format!(
                "the data sets of {one} and {other} do not report the same class numbers (`class_to_idx`), so their labels \
                 may contradict each other"
            ),
            Self::Frozen([one, other]) => format!(
                "the models of {one} and {other} have different frozen layers or fixed buffers, so the shared weights may \
                 fit neither"
            ),
        }
    }

    pub(crate) fn to_note(&self) -> Note {
        Note::warning(Code::SetupMismatch, self.text())
    }
}

type Site<'a> = (&'a str, &'a SiteFacts);

/// Returns the first site, and the first one with another value.
fn first_pair<'a, T: PartialEq>(
    sites: &[Site<'a>],
    value: impl Fn(&'a SiteFacts) -> Option<T>,
) -> Option<[String; 2]> {
    let mut values = sites.iter().filter_map(|(site, facts)| Some((*site, value(facts)?)));
    let (one, first) = values.next()?;
    values.find(|(_, value)| *value != first).map(|(other, _)| [one, other].map(str::to_owned))
}

fn prefix(digest: &str) -> &str {
    digest.get(..CODE_DIGITS).unwrap_or(digest)
}

fn last_code(facts: &SiteFacts) -> Option<&str> {
    facts.code.known()?.last().map(String::as_str)
}

fn digest(fact: &Fact<Option<String>>) -> Option<&str> {
    fact.known()?.as_deref()
}

/// Returns the differences between sites, as far as their facts are known.
pub fn compare_setups(sites: &[Site<'_>]) -> Vec<SetupDifference> {
    let has_changed = |facts: &SiteFacts| {
        facts.code.known().is_some_and(|all| all.iter().any(|one| prefix(one) != prefix(&all[0])))
    };
    let changed = sites.iter().find(|(_, facts)| has_changed(facts));
    let code = first_pair(sites, |facts| last_code(facts).map(prefix));
    let classes = first_pair(sites, |facts| digest(&facts.classes));
    let frozen = first_pair(sites, |facts| facts.frozen.known())
        .or_else(|| first_pair(sites, |facts| digest(&facts.buffers)));
    [
        changed.map(|(site, _)| SetupDifference::ChangedCode((*site).to_owned())),
        code.map(SetupDifference::Code),
        classes.map(SetupDifference::Classes),
        frozen.map(SetupDifference::Frozen),
    ]
    .into_iter()
    .flatten()
    .collect()
}
