//! Assigns rows to folds.

use std::collections::BTreeMap;

use super::FoldSetting;
use crate::{
    AnalysisError, Columns, Context,
    refit::Grouping,
    study::{Method, SITE},
    trees::mix,
};

#[derive(Debug)]
pub(super) enum Folds {
    Random(RandomFolds),
    Column(Grouping),
}

/// Folds from a hash of the person, the cluster or the row's values.
#[derive(Debug)]
pub(super) struct RandomFolds {
    count: usize,
    seed: u64,
    /// The index of each hashed column and the hashes of its levels, in the order of the columns' names.
    columns: Vec<(usize, Vec<u64>)>,
    cluster: Option<String>,
}

/// The folds of one site.
#[derive(Debug)]
pub(super) struct Assignment {
    /// The rows that each fold holds out.
    pub(super) members: Vec<Vec<usize>>,
    /// Whether rows with the same key are in different folds: identical rows in random folds, or else one person's rows.
    pub(super) separates_related_rows: bool,
}

fn hash_text(text: &str) -> u64 {
    text.to_lowercase().bytes().fold(0, |hash, byte| mix(hash, byte.into()))
}

impl RandomFolds {
    fn new(count: usize, model: &dyn Method, context: &Context) -> Result<Self, AnalysisError> {
        let cluster = model.identifier_columns().pop().map(str::to_owned);
        let named = if model.uses_all_columns() { Vec::new() } else { model.named_columns() };
        let names: Vec<String> = named.into_iter().map(|(_, name)| name.to_owned()).collect();
        let mut indices = context.select(&names, &[])?;
        indices.sort_by_key(|&index| &context.columns[index].name);
        let levels =
            |index: usize| (index, context.columns[index].levels().into_iter().map(hash_text).collect());
        // The label makes the folds independent of the rows that trees hold out for early stopping.
        let seed = mix(context.seed, hash_text("folds"));
        Ok(Self { count, seed, columns: indices.into_iter().map(levels).collect(), cluster })
    }

    fn hash_values(&self, rows: &Columns, row: usize) -> u64 {
        self.columns.iter().fold(self.seed, |hash, (index, levels)| {
            let value = rows.values()[*index].get(row);
            mix(
                hash,
                if levels.is_empty() || value.is_nan() { value.to_bits() } else { levels[value as usize] },
            )
        })
    }

    fn assign(&self, rows: &Columns, usable: &[usize]) -> Result<Assignment, AnalysisError> {
        let units = rows.people().or(self.cluster.as_ref().map(|name| rows.identifiers(name)).transpose()?);
        let hash =
            |row: usize| units.map_or_else(|| self.hash_values(rows, row), |ids| mix(self.seed, ids[row]));
        let mut hashes: Vec<(u64, usize)> = usable.iter().map(|&row| (hash(row), row)).collect();
        hashes.sort_unstable();
        // Identical rows of different people go to the folds in turn. Otherwise a model of a few categories would be
        // scored only on combinations that it has never seen.
        let stride = usize::from(units.is_none());
        let mut assignment =
            Assignment { members: vec![Vec::new(); self.count], separates_related_rows: false };
        for equal in hashes.chunk_by(|a, b| a.0 == b.0) {
            assignment.separates_related_rows |= stride * equal.len() > 1;
            for (copy, &(hash, row)) in equal.iter().enumerate() {
                assignment.members[((hash >> 33) as usize + stride * copy) % self.count].push(row);
            }
        }
        Ok(assignment)
    }
}

impl Folds {
    pub(super) fn new(
        setting: &FoldSetting,
        model: &dyn Method,
        context: &Context,
    ) -> Result<Self, AnalysisError> {
        match setting {
            FoldSetting::Count(count) => RandomFolds::new(*count, model, context).map(Self::Random),
            FoldSetting::Column(name) => Grouping::new(context, "folds", name, model).map(Self::Column),
        }
    }

    pub(super) fn names(&self) -> Vec<String> {
        match self {
            Self::Random(random) => (1..=random.count).map(|fold| fold.to_string()).collect(),
            Self::Column(grouping) => grouping.levels.clone(),
        }
    }

    pub(super) fn column(&self) -> Option<&Grouping> {
        if let Self::Column(grouping) = self { Some(grouping) } else { None }
    }

    pub(super) fn are_sites(&self) -> bool {
        self.column().is_some_and(|grouping| grouping.name == SITE)
    }

    pub(super) fn assign(&self, rows: &Columns, usable: &[usize]) -> Result<Assignment, AnalysisError> {
        let members = match self {
            Self::Random(random) => return random.assign(rows, usable),
            Self::Column(grouping) => grouping.members(rows, usable)?,
        };
        let separates_related_rows = rows.people().is_some_and(|ids| {
            let mut first = BTreeMap::new();
            let mut folds = members.iter().enumerate();
            folds.any(|(fold, rows)| rows.iter().any(|&row| *first.entry(ids[row]).or_insert(fold) != fold))
        });
        Ok(Assignment { members, separates_related_rows })
    }
}
