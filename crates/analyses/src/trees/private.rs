//! Boosted trees with record-level differential privacy (Maddock, Cormode, Wang, Maple and Jha 2022), for stored runs
//! without a survey.
//!
//! The splits are sampled from the run's seed, on bins that divide each declared range equally. Sites sum only the
//! gradients and Hessians of each leaf, so a tree takes one round. Bins, initial margins and the number of rounds
//! do not depend on any row.
//!
//! A row falls into one leaf, and its terms depend only on that row and the question. The sensitivity is therefore
//! the norm of one row's terms, for every question that a site accepts.

use serde::{Deserialize, Serialize};

use super::{
    bins::Intervals,
    history::{Head, History},
    invalid,
    objective::{GradientPair, Objective, UNIT},
    problem::Problem,
    random_splits::sample_tree,
    report,
    site::Site,
    tree::{Setup, Tree, saturate},
};
use crate::{
    Analysis, AnalysisError, Cache, Columns, Limits, Question, RecordPrivacy, SiteRules, State, Step,
    analysis::{check_length, decode},
};

/// The value of a gradient of 1 in an answer. It leaves room for noise multipliers up to 10,000.
pub(super) const WORD_UNIT: f64 = 65_536.0;
/// A leaf's Hessian is raised by this many standard deviations of its noise, which shrinks uncertain leaves.
const SHRINKAGE: f64 = 4.0;
/// The largest Newton step of a leaf, in units of the scale.
const MAX_WEIGHT: f64 = 2.0;

#[derive(Debug)]
pub(super) struct PrivateBoosting {
    pub(super) problem: Problem,
    setup: Setup,
    privacy: RecordPrivacy,
}

/// Asks for the sums of each leaf of `tree`, for each output.
#[derive(Debug, Serialize, Deserialize)]
struct Request {
    head: Head,
    tree: Tree,
}

impl PrivateBoosting {
    pub(super) fn new(problem: Problem, privacy: RecordPrivacy) -> Result<Self, AnalysisError> {
        if problem.settings.early_stopping.is_some() {
            return Err(AnalysisError::setting(
                "early_stopping",
                "is not available with [privacy]: remove it",
            ));
        }
        let mut cuts = Intervals::default().cuts(&problem);
        let bins = f64::from(problem.settings.bins);
        for (cuts, feature) in cuts.iter_mut().zip(&problem.features) {
            if let Some([low, high]) = feature.declared_range() {
                let cut = |bin: u32| saturate(low + (high - low) * f64::from(bin) / bins);
                *cuts = (1..problem.settings.bins).map(cut).collect();
                cuts.dedup();
            }
        }
        let [low, high] = problem.outcome.declared_range().unwrap_or([-1.0, 1.0]);
        let base = vec![saturate(f64::midpoint(low, high)); problem.objective.outputs()];
        let setup = Setup { cuts, base, scale: (high - low) / 2.0 };
        setup.validate(&problem).map_err(|_| {
            AnalysisError::setting(
                "columns",
                "a `range` in [data.schema] is too wide or too narrow: correct it",
            )
        })?;
        Ok(Self { problem, setup, privacy })
    }

    /// Returns the weight of a Hessian relative to a gradient in an answer.
    fn hessian_weight(&self) -> f64 {
        if self.problem.objective == Objective::Logistic { 1.0 } else { 0.5 }
    }

    /// Returns the largest L2 norm of one row's terms, in words.
    fn row_norm(&self) -> f64 {
        let square = match self.problem.objective {
            // The gradient is clipped to 1, and the weighted Hessian is 1/2.
            Objective::SquaredError => 1.25,
            // |p − y| ≤ 1 and p(1 − p) ≤ 1/4.
            Objective::Logistic => 1.0625,
            // Σ(p − y)² ≤ 2, and Σp²(1 − p)² ≤ 4/27 because p(1 − p)² ≤ 4/27 and Σp = 1.
            Objective::Softmax(_) => 2.15,
        };
        // Terms are rounded towards zero. The extra word covers floating-point error in the probabilities.
        libm::ceil(libm::sqrt(square) * WORD_UNIT) + 1.0
    }

    fn parse(&self, question: &Question) -> Result<(History, Tree, usize), AnalysisError> {
        let Request { head, tree } = decode(&question.body)?;
        let history = History::parse(question, head, &self.problem)?;
        if history.setup != self.setup {
            return Err(invalid("the bins do not follow from the declared ranges"));
        }
        tree.validate(&self.problem, &self.setup)?;
        let length = 2 * self.problem.objective.outputs() * tree.leaves().count();
        Ok((history, tree, length))
    }

    fn ask(&self, history: History) -> State {
        let (head, depth) = (history.head, self.problem.settings.depth);
        let request =
            Request { head, tree: sample_tree(&self.problem, &self.setup, head.iterations, depth, None) };
        State { question: history.into_question(&request), retained: Vec::new() }
    }

    /// Sets the values of the leaves from their noisy sums.
    fn fit_leaves(&self, mut tree: Tree, sums: &[i64]) -> Tree {
        let hessian_unit = WORD_UNIT * self.hessian_weight();
        let noise = self.privacy.noise_multiplier * self.row_norm() / hessian_unit;
        let leaves: Vec<usize> = tree.leaves().collect();
        for (leaf, sums) in leaves.into_iter().zip(sums.as_chunks::<2>().0) {
            let hessian = (sums[1] as f64 / hessian_unit).max(0.0);
            let denominator = (hessian + self.problem.settings.l2 + SHRINKAGE * noise).max(1.0 / WORD_UNIT);
            let weight = (-(sums[0] as f64) / WORD_UNIT / denominator).clamp(-MAX_WEIGHT, MAX_WEIGHT);
            tree.nodes[leaf].value = saturate(self.problem.rate * weight * self.setup.scale);
            // XGBoost divides by covers when it explains a prediction.
            tree.nodes[leaf].cover = saturate(hessian.max(1e-3));
        }
        tree.add_up_covers();
        tree
    }
}

impl Analysis for PrivateBoosting {
    fn limits(&self) -> Limits {
        let settings = &self.problem.settings;
        Limits {
            rounds: settings.count,
            answer_words: (2 * self.problem.objective.outputs()) << settings.depth,
            question_bytes: self.problem.question_bytes(),
        }
    }

    fn start(&self) -> State {
        self.ask(History::new(self.setup.clone()))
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
        let (history, tree, _) = self.parse(question)?;
        let factors = [1.0, self.hessian_weight()].map(|weight| weight * WORD_UNIT / UNIT);
        let convert = |pair: GradientPair| [0, 1].map(|part| (f64::from(pair[part]) * factors[part]) as i64);
        Ok(Site::synchronise(cache, &self.problem, &history, rows)?.leaf_sums(&self.problem, &tree, convert))
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let (mut history, tree, length) = self.parse(&state.question)?;
        check_length(sum, length)?;
        let by_output = sum.chunks_exact(length / self.problem.objective.outputs());
        history.push(&by_output.map(|sums| self.fit_leaves(tree.clone(), sums)).collect::<Vec<_>>());
        if history.head.iterations < self.problem.settings.count {
            return Ok(Step::Ask(self.ask(history)));
        }
        Ok(Step::Done(Box::new(report::build(&self.problem, &history, None)?)))
    }

    fn sensitivity(&self, _: &Question) -> Option<f64> {
        Some(self.row_norm())
    }
}
