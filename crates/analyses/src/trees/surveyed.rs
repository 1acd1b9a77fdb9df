//! Private trees that take their bins, start, depth and gradient bound from a survey of the columns.
//!
//! As in [`super::private`], the splits are sampled and sites sum only the terms of each leaf. Everything that adapts
//! follows from earlier noised sums: features whose splits have mattered are sampled more often, and the bound on a
//! numeric outcome's gradient follows the residuals. The constants were chosen on public tables.
//!
//! **Sensitivity.** A row falls into one leaf, and [`SurveyedBoosting::row_norm`] bounds its terms for any bins, trees
//! and gradient bound.

use serde::{Deserialize, Serialize};

use super::{
    bins::Intervals,
    history::{Head, History},
    invalid,
    objective::{GradientPair, Objective, UNIT},
    private::WORD_UNIT,
    problem::Problem,
    random_splits::sample_tree,
    report,
    site::Site,
    tree::{Setup, Tree, saturate},
    xgboost::TreeModel,
};
use crate::{
    Analysis, AnalysisError, Cache, Column, Columns, Limits, Question, RecordPrivacy, Report, SiteRules,
    State, Step,
    analysis::{check_length, decode, encode},
    noised::to_count,
    predictor::softmax,
    report::Cell,
    surveyed::{AfterSurvey, Findings, Predictions, Scorer},
    validation::model::JSON_GROWTH,
};

/// The largest residual that any sum includes, in the outcome's spreads.
const RESIDUAL_LIMIT: f64 = 8.0;
/// The gradient bound, in standard deviations of the residuals, unless the noise is small.
const CLIP: f64 = 1.6;
/// The least gradient bound, as a fraction of the residual limit.
const LEAST_BOUND: f64 = 0.02;
/// The weights of a numeric outcome's Hessian, of its absolute gradient, and of what clipping removes from a gradient.
const NUMBER_WEIGHTS: [f64; 3] = [0.4, 0.2, 0.3];
/// The rows that a leaf should have, in standard deviations of the noise.
const LEAF_ROWS: f64 = 20.0;
/// A leaf's Hessian is raised by this many standard deviations of the noise in its gradient.
const SHRINKAGE: f64 = 6.0;
/// The default rate is this, divided by √`count`. The noise of all trees together then does not depend on their number.
const TOTAL_RATE: f64 = 4.5;
/// The largest Newton step of a leaf.
const MAX_WEIGHT: f64 = 2.0;
/// The fraction of the evidence about a feature that one more tree leaves.
const MEMORY: f64 = 0.9;
/// The share of the splits whose feature is sampled uniformly.
const EXPLORATION: f64 = 0.15;

#[derive(Debug)]
pub(super) struct SurveyedBoosting {
    problem: Problem,
    columns: Vec<Column>,
    noise_multiplier: f64,
}

/// Asks for the sums of each leaf of `tree`, for each output.
#[derive(Debug, Serialize, Deserialize)]
struct Request {
    head: Head,
    tree: Tree,
    /// The bound on a numeric outcome's gradient, as a fraction of the setup's scale. It is 1 for classes.
    bound: f64,
}

/// What the coordinator retains between trees.
#[derive(Debug, Serialize, Deserialize)]
struct Progress {
    rows: f64,
    left_out: Option<u64>,
    /// For each feature, the sum of z² − 1 over its recent splits, and their weight.
    evidence: Vec<[f64; 2]>,
    /// The sum over the trees of the mean that clipping removed from the gradients, times the tree's number.
    clipped: f64,
}

/// The noised sums of a node.
#[derive(Debug, Clone, Copy, Default)]
struct NodeSums {
    gradient: f64,
    hessian: f64,
    leaves: f64,
}

impl SurveyedBoosting {
    pub(super) fn new(problem: Problem, columns: &[Column], privacy: RecordPrivacy) -> Self {
        Self { problem, columns: columns.to_vec(), noise_multiplier: privacy.noise_multiplier }
    }

    fn is_numeric(&self) -> bool {
        self.problem.objective == Objective::SquaredError
    }

    /// Returns the weight of a Hessian relative to a gradient in an answer.
    fn hessian_weight(&self) -> f64 {
        match self.problem.objective {
            Objective::SquaredError => NUMBER_WEIGHTS[0],
            Objective::Logistic => 3.0,
            Objective::Softmax(_) => 0.5,
        }
    }

    /// Returns the largest L2 norm of one row's terms, in words.
    fn row_norm(&self) -> f64 {
        let square = match self.problem.objective {
            // The gradient and the three weighted terms are in [−1, 1].
            Objective::SquaredError => 1.0 + NUMBER_WEIGHTS.iter().map(|weight| weight * weight).sum::<f64>(),
            // With g = |p − y|, g² + 9g²(1 − g)² ≤ 1, because 9g²(1 − g) ≤ 1 + g.
            Objective::Logistic => 1.0,
            // Σ(p − y)² ≤ 2, and Σp²(1 − p)² ≤ 4/27.
            Objective::Softmax(_) => 2.15,
        };
        // Terms are rounded towards zero. The extra word covers floating-point error in the probabilities.
        libm::ceil(libm::sqrt(square) * WORD_UNIT) + 1.0
    }

    /// Returns the standard deviation of the noise in a sum of gradients that are bounded by 1.
    fn noise(&self) -> f64 {
        self.noise_multiplier * self.row_norm() / WORD_UNIT
    }

    fn rate(&self) -> f64 {
        let settings = &self.problem.settings;
        settings.rate.unwrap_or_else(|| (TOTAL_RATE / libm::sqrt(settings.count.into())).min(1.0))
    }

    /// Returns the depth at which the noise does not yet dominate a leaf.
    fn depth(&self, rows: f64) -> u32 {
        let leaves =
            rows / (LEAF_ROWS * self.noise_multiplier * libm::sqrt(self.problem.objective.outputs() as f64));
        (libm::round(libm::log2(leaves)) as u32).clamp(1, self.problem.settings.depth)
    }

    /// Returns the gradient bound in standard deviations. Clipping biases the fit, so it is relaxed as the noise falls.
    fn clip(&self, rows: f64) -> f64 {
        CLIP * libm::cbrt(rows / (200.0 * self.noise_multiplier)).clamp(1.0, RESIDUAL_LIMIT / CLIP)
    }

    fn setup(&self, findings: &Findings) -> Setup {
        let problem = &self.problem;
        let mut cuts = Intervals::default().cuts(problem);
        for feature in problem.numeric_features() {
            let quantile = |share: f64| findings.quantile(problem.feature_indices[feature], share);
            let (low, high) = (quantile(0.02), quantile(0.98));
            // Quantiles alone would spend most cuts on a frequent value.
            let cut = |share: f64| saturate(0.7 * quantile(share) + 0.3 * (low + (high - low) * share));
            let shares =
                (1..problem.settings.bins).map(|bin| f64::from(bin) / f64::from(problem.settings.bins));
            cuts[feature] = shares.map(cut).collect();
            cuts[feature].dedup_by(|next, kept| next <= kept);
        }
        let outcome = findings.scale(problem.outcome_index);
        let logs = || findings.shares(problem.outcome_index).into_iter().map(libm::log).collect::<Vec<_>>();
        let (base, scale) = match problem.objective {
            Objective::SquaredError => (vec![outcome.centre], RESIDUAL_LIMIT * outcome.spread),
            Objective::Logistic => (vec![logs()[1] - logs()[0]], 1.0),
            Objective::Softmax(_) => (logs(), 1.0),
        };
        Setup { cuts, base: base.into_iter().map(saturate).collect(), scale }
    }

    fn parse(&self, question: &Question) -> Result<(History, Request, usize), AnalysisError> {
        let request: Request = decode(&question.body)?;
        let history = History::parse(question, request.head, &self.problem)?;
        request.tree.validate(&self.problem, &history.setup)?;
        if !(LEAST_BOUND..=1.0).contains(&request.bound) {
            return Err(invalid("the gradient bound is out of range"));
        }
        let leaf_words = 2 * self.problem.objective.outputs() * request.tree.leaves().count();
        Ok((history, request, leaf_words + 2 * usize::from(self.is_numeric())))
    }

    fn ask(&self, history: History, bound: f64, progress: &Progress) -> State {
        let (head, depth) = (history.head, self.depth(progress.rows));
        let weights = feature_weights(&progress.evidence);
        let tree = sample_tree(&self.problem, &history.setup, head.iterations, depth, Some(&weights));
        State { question: history.into_question(&Request { head, tree, bound }), retained: encode(progress) }
    }

    /// Returns the sums of every node from those of the leaves.
    fn node_sums(&self, tree: &Tree, words: &[i64]) -> Vec<NodeSums> {
        let mut sums = vec![NodeSums::default(); tree.nodes.len()];
        for (leaf, words) in tree.leaves().zip(words.as_chunks::<2>().0) {
            let [gradient, hessian] = [0, 1].map(|word| words[word] as f64 / WORD_UNIT);
            sums[leaf] = NodeSums { gradient, hessian: hessian / self.hessian_weight(), leaves: 1.0 };
        }
        for (parent, left) in tree.parents_from_last() {
            let (a, b) = (sums[left], sums[left + 1]);
            sums[parent] = NodeSums {
                gradient: a.gradient + b.gradient,
                hessian: a.hessian + b.hessian,
                leaves: a.leaves + b.leaves,
            };
        }
        sums
    }

    /// Tests whether the two sides of each split have the same mean gradient.
    fn add_evidence(&self, tree: &Tree, sums: &[NodeSums], progress: &mut Progress) {
        let (noise, outputs) = (self.noise(), self.problem.objective.outputs() as f64);
        let variance_per_hessian = match self.problem.objective {
            Objective::SquaredError => self.clip(progress.rows).powi(-2),
            Objective::Logistic => 1.0,
            Objective::Softmax(_) => 0.5,
        };
        for (rank, (node, split)) in tree.splits().enumerate() {
            let (left, right) = (sums[2 * rank + 1], sums[2 * rank + 2]);
            let [a, b] = [left, right].map(|side| side.hessian.max(0.0) + noise / self.hessian_weight());
            let contrast = left.gradient * b - right.gradient * a;
            let variance = noise * noise * (left.leaves * b * b + right.leaves * a * a)
                + variance_per_hessian * a * b * (a + b);
            let [excess, weight] = &mut progress.evidence[split.feature];
            *excess += (contrast * contrast / variance - 1.0) / outputs;
            *weight += (sums[node].leaves / sums[0].leaves).powi(2) / outputs;
        }
    }

    /// `unit` is what a mean gradient of 1 adds to the margin.
    fn fit_leaves(&self, mut tree: Tree, sums: &[NodeSums], unit: f64) -> Tree {
        let shrinkage = SHRINKAGE * self.noise() * if self.is_numeric() { 2.0 } else { 1.0 };
        for leaf in tree.leaves().collect::<Vec<_>>() {
            let hessian = sums[leaf].hessian.max(0.0);
            let denominator = (hessian + self.problem.settings.l2 + shrinkage).max(1.0 / WORD_UNIT);
            let weight = (-sums[leaf].gradient / denominator).clamp(-MAX_WEIGHT, MAX_WEIGHT);
            tree.nodes[leaf].value = saturate(self.rate() * weight * unit);
            tree.nodes[leaf].cover = saturate(hessian.max(1e-3));
        }
        tree.add_up_covers();
        tree
    }

    /// Moves the gradient bound towards the clipped residuals, by less if their noise is large.
    fn next_bound(&self, bound: f64, word: i64, rows: f64) -> f64 {
        let (unit, clip) = (NUMBER_WEIGHTS[1] * rows, self.clip(rows));
        let deviation = 1.25 * f64::midpoint(word as f64 / WORD_UNIT / unit, 1.0);
        let error = 5.0 * clip * self.noise() / unit;
        let change = (clip * deviation - 1.0).clamp(-1.0, 1.0) * (0.03 + 1.0 / (1.0 + error * error));
        (bound * libm::exp(change)).clamp(LEAST_BOUND, 1.0)
    }

    /// Returns the mean that clipping has removed from the gradients, as far as it stands out from the noise. Without it, the
    /// trees would predict a skewed outcome's typical value instead of its mean.
    fn clipping_bias(&self, progress: &Progress) -> f64 {
        let count = f64::from(self.problem.settings.count);
        let total = count * (count + 1.0) / 2.0;
        let mean = progress.clipped / total;
        let noise = self.noise() / (NUMBER_WEIGHTS[2] * progress.rows);
        let variance = noise * noise * (2.0 * count + 1.0) / (3.0 * total);
        mean * (1.0 - 2.0 * variance / (mean * mean)).max(0.0)
    }

    fn report(&self, history: &History, progress: &Progress) -> Result<Report, AnalysisError> {
        let mut report = report::build(&self.problem, history, None)?;
        report.rows_used = Cell::Count(to_count(progress.rows));
        report.rows_left_out = progress.left_out.map_or(Cell::Empty, Cell::Count);
        report.notes = vec![format!(
            "The splits are sampled, and the leaf values and the numbers of rows are differentially private. For this \
             number of rows and this noise, the trees have a depth of {} and a rate of {:.2}.",
            self.depth(progress.rows),
            self.rate()
        )];
        Ok(report)
    }
}

/// Returns the probability of each feature, from its evidence and the mean of all evidence.
fn feature_weights(evidence: &[[f64; 2]]) -> Vec<f64> {
    const PRIOR_WEIGHT: f64 = 0.7;
    let [excess, weight] = [0, 1].map(|part| evidence.iter().map(|pair| pair[part]).sum::<f64>());
    let prior = excess.max(0.0) / weight.max(1.0) + 0.5;
    let gain =
        |[excess, weight]: &[f64; 2]| ((excess + PRIOR_WEIGHT * prior) / (weight + PRIOR_WEIGHT)).max(1e-9);
    let total: f64 = evidence.iter().map(gain).sum();
    evidence
        .iter()
        .map(|own| (1.0 - EXPLORATION) * gain(own) / total + EXPLORATION / evidence.len() as f64)
        .collect()
}

impl Analysis for SurveyedBoosting {
    fn limits(&self) -> Limits {
        let settings = &self.problem.settings;
        Limits {
            rounds: settings.count,
            answer_words: ((2 * self.problem.objective.outputs()) << settings.depth) + 2,
            question_bytes: self.problem.question_bytes(),
        }
    }

    fn start(&self) -> State {
        self.start_after(&Findings::new(&self.columns, self.surveyed_columns()))
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        Ok(self.parse(question)?.2)
    }

    fn check_site(&self, _: &Columns, _: &SiteRules) -> Result<(), AnalysisError> {
        Ok(())
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let (history, Request { tree, bound, .. }, _) = self.parse(question)?;
        let site = Site::synchronise(cache, &self.problem, &history, rows)?;
        let word = |term: f64| (term * WORD_UNIT) as i64;
        let gradient = |pair: GradientPair| f64::from(pair[0]) / UNIT;
        let clipped =
            |pair| if self.is_numeric() { (gradient(pair) / bound).clamp(-1.0, 1.0) } else { gradient(pair) };
        let of_leaf =
            |pair: GradientPair| [clipped(pair), self.hessian_weight() * f64::from(pair[1]) / UNIT].map(word);
        let mut words = site.leaf_sums(&self.problem, &tree, of_leaf);
        if self.is_numeric() {
            let [_, absolute, removed] = NUMBER_WEIGHTS;
            words.extend(site.leaf_sums(&self.problem, &Tree::new(), |pair| {
                let kept = clipped(pair);
                [absolute * (2.0 * kept.abs() - 1.0), removed * (gradient(pair) - kept * bound)].map(word)
            }));
        }
        Ok(words)
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let (mut history, Request { tree, mut bound, head }, length) = self.parse(&state.question)?;
        check_length(sum, length)?;
        let mut progress: Progress = decode(&state.retained)?;
        if progress.evidence.len() != self.problem.features.len() {
            return Err(invalid("the stored state belongs to another model"));
        }
        progress.evidence.iter_mut().flatten().for_each(|value| *value *= MEMORY);
        let (number, scale, mut trees) = (head.iterations + 1, history.setup.scale, Vec::new());
        let (leaves, totals) = sum.split_at(length - 2 * usize::from(self.is_numeric()));
        for words in leaves.chunks_exact(leaves.len() / self.problem.objective.outputs()) {
            let sums = self.node_sums(&tree, words);
            self.add_evidence(&tree, &sums, &mut progress);
            trees.push(self.fit_leaves(tree.clone(), &sums, bound * scale));
        }
        let is_last = number >= self.problem.settings.count;
        if let [absolute, removed] = *totals {
            bound = self.next_bound(bound, absolute, progress.rows);
            progress.clipped +=
                f64::from(number) * removed as f64 / (WORD_UNIT * NUMBER_WEIGHTS[2] * progress.rows);
            let shift = if is_last { scale * self.clipping_bias(&progress) } else { 0.0 };
            for leaf in trees[0].nodes.iter_mut().filter(|node| node.split.is_none()) {
                leaf.value = saturate(f64::from(leaf.value) - shift);
            }
        }
        history.push(&trees);
        if is_last {
            return Ok(Step::Done(Box::new(self.report(&history, &progress)?)));
        }
        Ok(Step::Ask(self.ask(history, bound, &progress)))
    }

    fn sensitivity(&self, _: &Question) -> Option<f64> {
        Some(self.row_norm())
    }
}

impl AfterSurvey for SurveyedBoosting {
    fn surveyed_columns(&self) -> Vec<usize> {
        let numbers = self.problem.numeric_features().into_iter();
        numbers
            .map(|feature| self.problem.feature_indices[feature])
            .chain([self.problem.outcome_index])
            .collect()
    }

    fn start_after(&self, findings: &Findings) -> State {
        let [present, missing] = findings.present_and_missing(self.problem.outcome_index);
        let evidence = vec![[0.0; 2]; self.problem.features.len()];
        let progress = Progress { rows: present.value, left_out: missing.detected(), evidence, clipped: 0.0 };
        let bound =
            if self.is_numeric() { (self.clip(progress.rows) / RESIDUAL_LIMIT).min(1.0) } else { 1.0 };
        self.ask(History::new(self.setup(findings)), bound, &progress)
    }

    fn scorer(&self) -> Option<&dyn Scorer> {
        Some(self)
    }
}

impl Scorer for SurveyedBoosting {
    fn classes(&self) -> Vec<String> {
        self.problem.outcome.levels().into_iter().map(str::to_owned).collect()
    }

    fn numeric_outcome(&self) -> Option<usize> {
        self.is_numeric().then_some(self.problem.outcome_index)
    }

    /// Each split adds at most the fraction `rate` of one parameter.
    fn degrees_of_freedom(&self, findings: &Findings) -> f64 {
        let [present, _] = findings.present_and_missing(self.problem.outcome_index);
        let splits = (1_u32 << self.depth(present.value)) - 1;
        1.0 + f64::from(self.problem.settings.count) * f64::from(splits) * self.rate()
    }

    fn block(&self, report: &Report) -> Option<Vec<u8>> {
        Some(encode(&report.model.as_ref()?.json()))
    }

    fn block_bytes(&self) -> usize {
        JSON_GROWTH * (self.problem.question_bytes() + encode(&self.columns).len())
    }

    fn predict(&self, block: &[u8], rows: &Columns) -> Result<Predictions, AnalysisError> {
        let (problem, trees) = (&self.problem, TreeModel::parse(&decode::<String>(block)?));
        let trees = trees.map_err(AnalysisError::Message)?;
        if trees.outcome.levels() != problem.outcome.levels()
            || trees.features.len() != problem.features.len()
        {
            return Err(invalid("the trees have other columns than the run"));
        }
        let mut predicted = trees.margins(&rows.select_columns(&problem.feature_indices));
        if problem.objective == Objective::Logistic {
            predicted = predicted.into_iter().flat_map(|margin| [0.0, margin]).collect();
        }
        if !self.is_numeric() {
            predicted.chunks_exact_mut(problem.outcome.levels().len()).for_each(softmax);
        }
        let outcomes = (0..rows.rows()).map(|row| problem.outcome_values(rows).get(row)).collect();
        Ok(Predictions { outcomes, predicted })
    }
}
