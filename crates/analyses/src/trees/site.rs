//! A site's binned rows and their margins. All of it is a cache that follows from the rows and the question.

use super::{
    histogram::{BIN_WORDS, BinMatrix},
    history::{Head, History},
    invalid,
    objective::GradientPair,
    partition::{BinColumns, Partition},
    problem::{Problem, repeats},
    tree::{Setup, Tree, saturate},
};
use crate::{AnalysisError, Cache, Columns, Values, count::Count, exact_sum::NarrowSum};

/// A site's state after the finished iterations of a question.
#[derive(Debug)]
pub(super) struct Site {
    setup: Setup,
    head: Head,
    training: RowSet,
    validation: RowSet,
    /// Whether each training row is a repeat, at a site with a person column.
    repeats: Option<Vec<bool>>,
    /// Built on first use, because private trees need no histograms.
    matrix: Option<BinMatrix>,
    /// The pairs of the training rows for each output.
    pairs: Vec<Vec<GradientPair>>,
    /// The iterations that `pairs` was computed after.
    pairs_head: Option<Head>,
}

#[derive(Debug)]
struct RowSet {
    columns: BinColumns,
    outcomes: Vec<f64>,
    /// The margins of all rows, for each output.
    margins: Vec<Vec<f64>>,
    partitions: Vec<Partition>,
    scratch: Vec<u32>,
}

impl RowSet {
    fn new(problem: &Problem, setup: &Setup, rows: &Columns, selected: &[u32]) -> Self {
        let counts = setup.bin_counts(problem);
        let bin_column = |feature: usize| {
            let missing = counts[feature] as u16 - 1;
            let selected = selected.iter().map(|&row| row as usize);
            let cuts = &setup.cuts[feature];
            match problem.feature_values(rows, feature) {
                Values::Codes(codes) if problem.levels(feature).is_some() => {
                    selected.map(|row| codes[row].min(missing)).collect()
                }
                values => {
                    let bin = |x: f32| {
                        if x.is_nan() { missing } else { cuts.partition_point(|&cut| cut <= x) as u16 }
                    };
                    selected.map(|row| bin(saturate(values.get(row)))).collect()
                }
            }
        };
        let bins = (0..counts.len()).map(bin_column).collect();
        let outcome = problem.outcome_values(rows);
        Self {
            columns: BinColumns { bins, counts },
            outcomes: selected.iter().map(|&row| outcome.get(row as usize)).collect(),
            margins: setup.base.iter().map(|&base| vec![base.into(); selected.len()]).collect(),
            partitions: setup.base.iter().map(|_| Partition::new(selected.len())).collect(),
            scratch: Vec::new(),
        }
    }

    fn follow(&mut self, output: usize, tree: &Tree) {
        self.partitions[output].follow(tree, &self.columns, &mut self.scratch);
    }

    fn add_iteration(&mut self, trees: &[Tree]) {
        for (output, tree) in trees.iter().enumerate() {
            self.follow(output, tree);
            let margins = &mut self.margins[output][..];
            for leaf in tree.leaves() {
                let value = f64::from(tree.nodes[leaf].value);
                for &row in self.partitions[output].rows(leaf) {
                    margins[row as usize] += value;
                }
            }
        }
    }
}

impl Site {
    /// Brings the cached state up to date with `history`, and rebuilds it if it follows another history.
    pub(super) fn synchronise<'a>(
        cache: &'a mut Cache,
        problem: &Problem,
        history: &History,
        rows: &Columns,
    ) -> Result<&'a mut Self, AnalysisError> {
        let cached: &mut Option<Self> = cache.get_or_insert_with(|| None);
        // Taking the state out leaves the cache empty if the history is invalid.
        if let Some(mut site) = cached.take().filter(|site| site.setup == history.setup)
            && site.replay(problem, history)?
        {
            return Ok(cached.insert(site));
        }
        let mut site = Self::new(problem, &history.setup, rows);
        if !site.replay(problem, history)? {
            return Err(invalid("the finished trees do not match their fingerprint"));
        }
        Ok(cached.insert(site))
    }

    fn new(problem: &Problem, setup: &Setup, rows: &Columns) -> Self {
        let selection = problem.select_rows(rows);
        Self {
            setup: setup.clone(),
            head: Head::default(),
            training: RowSet::new(problem, setup, rows, &selection.training),
            validation: RowSet::new(problem, setup, rows, &selection.validation),
            repeats: rows.people().map(|_| repeats(rows, &selection.training)),
            matrix: None,
            pairs: vec![vec![[0; 2]; selection.training.len()]; setup.base.len()],
            pairs_head: None,
        }
    }

    /// Adds the iterations that are new to this site. Returns whether its margins now belong to `history`.
    fn replay(&mut self, problem: &Problem, history: &History) -> Result<bool, AnalysisError> {
        self.head = history.replay(self.head, problem, |trees| {
            self.training.add_iteration(&trees);
            self.validation.add_iteration(&trees);
        })?;
        Ok(self.head == history.head)
    }

    fn update_pairs(&mut self, problem: &Problem) {
        if self.pairs_head.replace(self.head) != Some(self.head) {
            let RowSet { margins, outcomes, .. } = &self.training;
            problem.objective.gradients(margins, outcomes, self.setup.scale, &mut self.pairs);
        }
    }

    /// Appends the histogram of each node, which is given by its output and its index in that output's tree.
    pub(super) fn append_histograms(
        &mut self,
        problem: &Problem,
        trees: &[Tree],
        nodes: &[(usize, usize)],
        words: &mut Vec<i64>,
    ) {
        self.update_pairs(problem);
        for (output, tree) in trees.iter().enumerate() {
            self.training.follow(output, tree);
        }
        let BinColumns { bins, counts } = &self.training.columns;
        let matrix = self.matrix.get_or_insert_with(|| BinMatrix::new(bins, counts));
        let length = counts.iter().sum::<usize>() * BIN_WORDS;
        for &(output, node) in nodes {
            let start = words.len();
            words.resize(start + length, 0);
            let rows = self.training.partitions[output].rows(node);
            matrix.accumulate(rows, &self.pairs[output], &mut words[start..]);
            let Some(repeats) = &self.repeats else { continue };
            let mut first = start;
            for (bins, count) in bins.iter().zip(counts) {
                for &row in rows.iter().filter(|&&row| repeats[row as usize]) {
                    words[first + usize::from(bins[row as usize]) * BIN_WORDS + 2] += Count::REPEAT;
                }
                first += count * BIN_WORDS;
            }
        }
    }

    /// Returns two sums for each output and each leaf of `tree`. `convert` gives the terms of one row.
    pub(super) fn leaf_sums(
        &mut self,
        problem: &Problem,
        tree: &Tree,
        convert: impl Fn(GradientPair) -> [i64; 2],
    ) -> Vec<i64> {
        self.update_pairs(problem);
        self.training.follow(0, tree);
        let mut words = Vec::new();
        for pairs in &self.pairs {
            for leaf in tree.leaves() {
                let terms =
                    self.training.partitions[0].rows(leaf).iter().map(|&row| convert(pairs[row as usize]));
                words.extend(terms.fold([0, 0], |sum, term| [sum[0] + term[0], sum[1] + term[1]]));
            }
        }
        words
    }

    pub(super) fn training_loss(&self, problem: &Problem) -> NarrowSum {
        problem.objective.loss(&self.training.margins, &self.training.outcomes, self.setup.scale)
    }

    pub(super) fn validation_loss(&self, problem: &Problem) -> NarrowSum {
        problem.objective.loss(&self.validation.margins, &self.validation.outcomes, self.setup.scale)
    }
}
