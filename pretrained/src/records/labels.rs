//! Matches the labels in a site's files to the classes of a run.

use super::{
    Problem, RecordResult,
    fields::{scalar, scalars},
};
use crate::error::{Failure, Result};
use data::{
    TableOptions,
    table::loading::raw::{is_missing_label, label_key},
};
use std::collections::BTreeMap;

/// The tag of a word that is not scored, as in PyTorch.
const IGNORED_TAG: &str = "-100";

/// What a classifier should predict for a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    None,
    Class(u32),
    /// Distinct classes in ascending order.
    Set(Vec<u32>),
    /// The class of each word that is scored.
    Tags(Vec<Option<u32>>),
}

#[derive(Debug, Clone)]
pub(super) struct ClassIndex {
    /// The index of each class by its [`label_key`], under the run's name and under the site's.
    classes: BTreeMap<String, u32>,
    count: usize,
    is_mapped: bool,
    /// Whether the file declares that its labels are class codes.
    has_codes: bool,
    missing: Vec<String>,
    /// The names for which a file's labels are codes. Empty if the labels are matched as they are.
    code_names: Vec<String>,
}

impl ClassIndex {
    pub(super) fn new(names: &[String], keys: &TableOptions) -> Result<Self> {
        let known: BTreeMap<String, u32> = names.iter().map(|class| label_key(class)).zip(0..).collect();
        let mut classes = known.clone();
        for (class, local) in keys.classes.iter().filter(|_| !names.is_empty()) {
            let unknown = || {
                Failure::usage(format!(
                    "`classes` names `{class}`, but `model.classes` has {}",
                    names.join(", ")
                ))
                .with_public("the data set's `classes` names a class that is not in `model.classes`")
            };
            classes.insert(label_key(local), *known.get(&label_key(class)).ok_or_else(unknown)?);
        }
        let (count, is_mapped) = (names.len(), !keys.classes.is_empty());
        Ok(Self {
            classes,
            count,
            is_mapped,
            has_codes: false,
            missing: keys.gaps.clone(),
            code_names: Vec::new(),
        })
    }

    /// Applies the names of a `ClassLabel` column, unless the run or the owner refers to its codes.
    pub(super) fn with_code_names(mut self, names: &[String]) -> Self {
        let by_name = names.iter().filter_map(|name| self.find(name)).count();
        let by_code = (0..names.len()).filter_map(|code| self.find(&code.to_string())).count();
        if by_name > by_code || by_name == by_code && !self.is_mapped {
            self.code_names = names.to_vec();
        }
        self.has_codes = true;
        // The `datasets` library marks an unlabelled record with -1.
        self.missing.push("-1".to_owned());
        self
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn find(&self, label: &str) -> Option<u32> {
        self.classes.get(&label_key(label)).copied()
    }

    fn class(&self, label: &str) -> RecordResult<u32> {
        let label = match label.parse().ok().and_then(|code: usize| self.code_names.get(code)) {
            Some(name) => name,
            None if label == "-1" && !self.code_names.is_empty() => return Err(Problem::NoLabel.into()),
            None => label,
        };
        match self.find(label) {
            Some(class) => Ok(class),
            None if self.is_missing(label) => Err(Problem::NoLabel.into()),
            None => Err(Problem::UnknownLabel.with_value(label)),
        }
    }

    fn is_missing(&self, label: &str) -> bool {
        is_missing_label(label) || self.missing.iter().any(|marker| marker == label)
    }

    pub(super) fn single(&self, json: &str) -> RecordResult<Target> {
        self.class(&scalar(json).ok_or(Problem::SeveralLabels)?).map(Target::Class)
    }

    /// Reads a list of labels, or a text in which they are separated.
    pub(super) fn set(&self, json: &str) -> RecordResult<Target> {
        let split = |text: String| {
            if self.find(&text).is_some() {
                return vec![text];
            }
            let separator = ['|', ';'].into_iter().find(|mark| text.contains(*mark)).unwrap_or(',');
            let labels =
                text.trim_matches(['[', ']']).split(separator).map(|label| label.trim_matches([' ', '\'']));
            labels.filter(|label| !label.is_empty()).map(str::to_owned).collect()
        };
        let labels = scalars(json).or_else(|| scalar(json).map(split)).ok_or(Problem::LabelSet)?;
        let mut keys: Vec<String> = labels.iter().map(|label| label_key(label)).collect();
        keys.sort();
        // A vector of indicators would pass as the classes 0 and 1.
        let is_flag = |key: &String| ["0", "1", "false", "true"].contains(&key.as_str());
        let is_vector = !self.has_codes && keys.len() == self.count && keys.iter().all(is_flag);
        if is_vector || keys.windows(2).any(|pair| pair[0] == pair[1] && is_flag(&pair[0])) {
            return Err(Problem::IndicatorVector.with_value(json));
        }
        Ok(sorted_set(labels.iter().map(|label| self.class(label)).collect::<RecordResult<_>>()?))
    }

    /// Reads fields that are named after the classes.
    pub(super) fn indicators<'a>(
        &self,
        fields: impl Iterator<Item = &'a (String, String)>,
    ) -> RecordResult<Target> {
        let mut classes = Vec::new();
        for (name, json) in fields {
            let value = scalar(json).unwrap_or_else(|| json.clone());
            match label_key(&value).as_str() {
                "1" | "true" | "yes" => classes.extend(self.find(name)),
                "0" | "false" | "no" => {}
                _ if self.is_missing(&value) => return Err(Problem::NoIndicator.with_value(name)),
                _ => return Err(Problem::LabelSet.with_value(&value)),
            }
        }
        Ok(sorted_set(classes))
    }

    pub(super) fn tags(&self, tags: &[String]) -> RecordResult<Target> {
        let class = |tag: &String| match self.class(tag) {
            Err(unusable) if tag == IGNORED_TAG || unusable.problem == Problem::NoLabel => Ok(None),
            class => class.map(Some),
        };
        tags.iter().map(class).collect::<RecordResult<_>>().map(Target::Tags)
    }
}

fn sorted_set(mut classes: Vec<u32>) -> Target {
    classes.sort_unstable();
    classes.dedup();
    Target::Set(classes)
}
