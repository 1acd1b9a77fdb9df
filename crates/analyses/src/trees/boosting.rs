//! The sequence of rounds that trains a model without noise.

use serde::{Deserialize, Serialize};

use super::{
    bins::{self, IntervalQuestion, Intervals, SortedKeys},
    histogram::BIN_WORDS,
    history::{Head, History},
    invalid,
    objective::Objective,
    problem::Problem,
    report::{self, Fit},
    site::Site,
    split::{SplitFinder, Sums},
    summary::{self, RowCounts, Summary, parse_counts},
    tree::{Setup, Tree, saturate, validate_iteration},
};
use crate::{
    Analysis, AnalysisError, Cache, ColumnKind, Columns, Limits, MAX_ANSWER_WORDS, Question, State, Step,
    analysis::{check_length, decode, encode},
    disclosure::{Figure, Spread},
    exact_sum::{NarrowSum, SumReader},
    fingerprint::model_fingerprint,
    model_schema::{UNKNOWN_SCALE, with_scale},
    nearly_constant,
};

/// The words of a summed loss.
const LOSS_WORDS: usize = NarrowSum::WORDS;

#[derive(Debug)]
pub(super) struct Boosting {
    problem: Problem,
    limits: Limits,
}

/// The body of a question.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// The sum of a numeric outcome.
    Mean,
    /// The counts of rows and outcomes. `centre` is the mean of a numeric outcome.
    Summary {
        centre: f32,
    },
    Intervals(IntervalQuestion),
    /// The validation loss if `trees` are only roots, and then the histogram of each `(output, node)`.
    Histograms {
        head: Head,
        trees: Vec<Tree>,
        nodes: Vec<(usize, usize)>,
    },
    /// The training loss and the validation loss.
    Losses {
        head: Head,
    },
    /// The spread of a numeric outcome, and the counts that detect a nearly constant one.
    Spread {
        mean: f64,
    },
    /// The number of people who dominate a numeric outcome.
    Dominance(Spread),
}

/// What the coordinator retains between rounds.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Progress {
    rows: RowCounts,
    /// The initial margins.
    base: Vec<f32>,
    scale: f64,
    intervals: Intervals,
    /// The parent of each requested node. It is empty if the nodes are roots.
    parents: Vec<Parent>,
    /// The number of iterations with the lowest validation loss so far, and that loss.
    best: Option<(u32, f64)>,
    /// The number of iterations that were trained, including those after the best.
    trained: u32,
    /// The validation loss before the first tree. It is stored after the rest, and an earlier release's state lacks it.
    #[serde(skip)]
    constant_loss: Option<f64>,
    /// The mean and the standard deviation of each feature. They are stored last, for the same reason.
    #[serde(skip)]
    scales: Vec<(f64, f64)>,
}

/// A node that was split. Sites sum only its smaller child, and the other follows by subtraction.
#[derive(Debug, Serialize, Deserialize)]
struct Parent {
    histogram: Vec<Sums>,
    /// The rows of the left and the right child.
    rows: [i64; 2],
}

/// A leaf of the current trees that may be split.
struct OpenNode {
    output: usize,
    index: usize,
    rows: i64,
    histogram: Vec<Sums>,
}

impl Progress {
    fn ask(&self, question: Question) -> Step {
        Step::Ask(State { question, retained: encode(&(self, self.constant_loss, &self.scales)) })
    }

    fn parse(bytes: &[u8]) -> Result<Self, AnalysisError> {
        decode(bytes)
            .map(|(progress, constant_loss, scales)| Self { constant_loss, scales, ..progress })
            .or_else(|_| decode(bytes).map(|(progress, constant_loss)| Self { constant_loss, ..progress }))
            .or_else(|_| decode(bytes))
    }

    fn record_validation_loss(&mut self, problem: &Problem, history: &History, words: &[i64]) {
        let iterations = history.head.iterations;
        self.trained = self.trained.max(iterations);
        if problem.settings.early_stopping.is_some() {
            let loss = problem.objective.metric(words, self.rows.validation.rows(), history.setup.scale);
            if iterations == 0 {
                self.constant_loss = Some(loss).filter(|loss| *loss > 0.0);
            } else if self.best.is_none_or(|(_, best)| loss < best) {
                self.best = Some((iterations, loss));
            }
        }
    }
}

impl Boosting {
    pub(super) fn new(problem: Problem) -> Result<Self, AnalysisError> {
        let settings = &problem.settings;
        let bins_of = |feature: usize| match problem.features[feature].kind {
            ColumnKind::Number { .. } => settings.bins as usize + 1,
            _ => problem.features[feature].levels().len() + 1,
        };
        let bins: usize = (0..problem.features.len()).map(bins_of).sum();
        let nodes = problem.objective.outputs() << settings.depth.saturating_sub(2);
        let words = (LOSS_WORDS + nodes * bins * BIN_WORDS).max(bins::max_words(&problem));
        if words > MAX_ANSWER_WORDS {
            let problem = format!(
                "an answer could have {words} values, but the limit is {MAX_ANSWER_WORDS}: lower `bins` or `depth`, \
                 or list fewer `columns`"
            );
            return Err(AnalysisError::setting("bins", problem));
        }
        let limits = Limits {
            // Four rounds precede the bins, and two evaluate the last and the best model.
            rounds: 4 + bins::ROUNDS + settings.count * settings.depth + 2,
            answer_words: words.max(summary::answer_length(&problem)),
            question_bytes: problem.question_bytes(),
        };
        Ok(Self { problem, limits })
    }

    /// Validates a question, and returns its body and the number of words in its answer.
    fn parse(&self, question: &Question) -> Result<(Request, usize), AnalysisError> {
        let problem = &self.problem;
        let request: Request = decode(&question.body)?;
        let is_regression = problem.objective == Objective::SquaredError;
        let length = match &request {
            Request::Mean if is_regression => summary::MEAN_WORDS,
            Request::Summary { centre } if centre.is_finite() => summary::answer_length(problem),
            Request::Spread { .. } if is_regression => summary::SPREAD_WORDS,
            Request::Dominance(_) if is_regression => 1,
            Request::Mean | Request::Summary { .. } | Request::Spread { .. } | Request::Dominance(_) => {
                return Err(invalid("the question does not fit the outcome"));
            }
            Request::Intervals(intervals) => intervals.answer_length(problem)?,
            Request::Histograms { head, trees, nodes } => {
                let setup = History::parse(question, *head, problem)?.setup;
                validate_iteration(trees, problem, &setup)?;
                let is_leaf = |&(output, node): &(usize, usize)| {
                    trees
                        .get(output)
                        .and_then(|tree| tree.nodes.get(node))
                        .is_some_and(|node| node.split.is_none())
                };
                if !nodes.is_sorted_by(|a, b| a < b) || !nodes.iter().all(is_leaf) {
                    return Err(invalid("the requested nodes are not distinct leaves"));
                }
                LOSS_WORDS + nodes.len() * setup.bin_counts(problem).iter().sum::<usize>() * BIN_WORDS
            }
            Request::Losses { head } => History::parse(question, *head, problem).map(|_| 2 * LOSS_WORDS)?,
        };
        if length > self.limits.answer_words {
            return Err(invalid("the answer would be longer than the settings allow"));
        }
        Ok((request, length))
    }

    fn after_summary(&self, mut progress: Progress, centre: f32, sum: &[i64]) -> Result<Step, AnalysisError> {
        let problem = &self.problem;
        let summary = Summary::parse(problem, sum)?;
        progress.rows = summary.rows;
        if problem.objective == Objective::SquaredError {
            (progress.base, progress.scale) = (vec![centre], summary.scale(problem)?);
        } else {
            (progress.base, progress.scale) = (summary.class_margins(problem)?, 1.0);
        }
        Ok(self.search_bins(progress, IntervalQuestion::first(problem)))
    }

    /// Asks the next question about bins, or starts the first iteration.
    fn search_bins(&self, mut progress: Progress, next: Option<IntervalQuestion>) -> Step {
        if let Some(intervals) = next {
            return progress.ask(Question::new(&Request::Intervals(intervals)));
        }
        progress.scales = progress.intervals.scales(&self.problem);
        let cuts = std::mem::take(&mut progress.intervals).cuts(&self.problem);
        let setup = Setup { cuts, base: progress.base.clone(), scale: progress.scale };
        self.start_iteration(progress, History::new(setup))
    }

    fn start_iteration(&self, mut progress: Progress, history: History) -> Step {
        let (head, outputs) = (history.head, self.problem.objective.outputs());
        progress.parents.clear();
        progress.ask(history.into_question(&if head.iterations >= self.problem.settings.count {
            Request::Losses { head }
        } else {
            let nodes = (0..outputs).map(|output| (output, 0)).collect();
            Request::Histograms { head, trees: vec![Tree::new(); outputs], nodes }
        }))
    }

    /// Drops the iterations after the best, and asks for the losses of the rest.
    fn return_to_best(
        &self,
        progress: &Progress,
        history: &History,
        best: u32,
    ) -> Result<Step, AnalysisError> {
        let history = history.truncated(best, &self.problem)?;
        let head = history.head;
        Ok(progress.ask(history.into_question(&Request::Losses { head })))
    }

    /// Adds one level to the current trees.
    fn grow(
        &self,
        mut progress: Progress,
        mut history: History,
        mut trees: Vec<Tree>,
        nodes: &[(usize, usize)],
        sum: &[i64],
    ) -> Result<Step, AnalysisError> {
        let problem = &self.problem;
        let (loss, histograms) = sum.split_at(LOSS_WORDS);
        if progress.parents.is_empty() {
            progress.record_validation_loss(problem, &history, loss);
            if let (Some((best, _)), Some(limit)) = (progress.best, problem.settings.early_stopping)
                && history.head.iterations.saturating_sub(best) >= limit
            {
                return self.return_to_best(&progress, &history, best);
            }
        }
        let finder = SplitFinder::new(problem, &history.setup);
        let depth = trees.iter().filter_map(|tree| tree.depths()?.pop()).max().unwrap_or(0);
        let is_last_level = depth + 1 >= problem.settings.depth;
        let mut requested = Vec::new();
        for node in open_nodes(&mut progress, nodes, histograms.chunks_exact(finder.bins() * BIN_WORDS)) {
            let total = finder.total(&node.histogram, node.rows)?;
            let nodes = &mut trees[node.output].nodes;
            let open = nodes.get_mut(node.index).ok_or_else(|| invalid("the state names an unknown node"))?;
            *open = finder.leaf(total);
            let Some(chosen) = finder.best(&node.histogram, total) else { continue };
            (open.split, open.gain) = (Some(chosen.split), saturate(chosen.gain));
            let rows = chosen.children.map(|child| child.rows);
            requested.push((node.output, nodes.len() + usize::from(rows[1] < rows[0])));
            nodes.extend(chosen.children.map(|child| finder.leaf(child)));
            progress.parents.push(Parent { histogram: node.histogram, rows });
        }
        if requested.is_empty() || is_last_level {
            history.push(&trees);
            return Ok(self.start_iteration(progress, history));
        }
        let head = history.head;
        Ok(progress.ask(history.into_question(&Request::Histograms { head, trees, nodes: requested })))
    }

    fn finish(&self, mut progress: Progress, history: &History, sum: &[i64]) -> Result<Step, AnalysisError> {
        let problem = &self.problem;
        let (training, validation) = sum.split_at(LOSS_WORDS);
        progress.record_validation_loss(problem, history, validation);
        if let Some((best, _)) = progress.best.filter(|&(best, _)| best < history.head.iterations) {
            return self.return_to_best(&progress, history, best);
        }
        let scales = progress.scales.iter().copied().chain(std::iter::repeat(UNKNOWN_SCALE));
        let fit = Fit {
            features: problem
                .features
                .iter()
                .zip(scales)
                .map(|(feature, scale)| with_scale(feature, scale))
                .collect(),
            rows: progress.rows,
            trained: progress.trained,
            training_loss: problem.objective.metric(
                training,
                progress.rows.training.rows(),
                history.setup.scale,
            ),
            constant_loss: progress.constant_loss,
            validation_loss: progress.best.map(|(_, loss)| loss),
        };
        Ok(Step::Done(Box::new(report::build(problem, history, Some(&fit))?)))
    }
}

/// Returns the requested nodes and their siblings in the order of the trees, and consumes the parents.
fn open_nodes<'a>(
    progress: &mut Progress,
    requested: &[(usize, usize)],
    histograms: impl Iterator<Item = &'a [i64]>,
) -> Vec<OpenNode> {
    let mut parents = std::mem::take(&mut progress.parents).into_iter();
    let mut open = Vec::new();
    for (&(output, index), words) in requested.iter().zip(histograms) {
        let histogram = Sums::parse_all(words);
        let Some(parent) = parents.next().filter(|_| index > 0) else {
            open.push(OpenNode { output, index, rows: progress.rows.training.word(), histogram });
            continue;
        };
        let sibling =
            parent.histogram.iter().zip(&histogram).map(|(&parent, &child)| parent - child).collect();
        // Left children have odd indices.
        let (left, pair) =
            if index % 2 == 1 { (index, [histogram, sibling]) } else { (index - 1, [sibling, histogram]) };
        for (side, histogram) in pair.into_iter().enumerate() {
            open.push(OpenNode { output, index: left + side, rows: parent.rows[side], histogram });
        }
    }
    open
}

impl Analysis for Boosting {
    fn limits(&self) -> Limits {
        self.limits
    }

    fn start(&self) -> State {
        let is_regression = self.problem.objective == Objective::SquaredError;
        let request = if is_regression { Request::Mean } else { Request::Summary { centre: 0.0 } };
        State { question: Question::new(&request), retained: encode(&Progress::default()) }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        Ok(self.parse(question)?.1)
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        let outcome = summary::outcomes(&self.problem, rows).figure(&self.problem.outcome.name);
        Ok(vec![Figure::total("usable rows", outcome.people()), outcome])
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        rows.mask(self.problem.select_rows(rows).training.into_iter().map(|row| row as usize))
    }

    fn fitted_models(&self, question: &Question) -> Vec<u64> {
        let Ok(Request::Losses { head }) = decode(&question.body) else { return Vec::new() };
        let history = History::parse(question, head, &self.problem);
        let report = history.and_then(|history| report::build(&self.problem, &history, None));
        Vec::from_iter(report.ok().and_then(|report| Some(model_fingerprint(report.model?.json()))))
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let problem = &self.problem;
        let (request, length) = self.parse(question)?;
        Ok(match request {
            Request::Summary { centre } => summary::answer(problem, rows, centre),
            Request::Mean => summary::sum_outcomes(problem, rows),
            Request::Spread { mean } => summary::spread(problem, rows, mean),
            Request::Dominance(spread) => {
                vec![summary::outcomes(problem, rows).series().dominant_people(spread) as i64]
            }
            Request::Intervals(intervals) => {
                cache.get_or_insert_with(|| SortedKeys::new(problem, rows)).answer(&intervals)
            }
            Request::Histograms { head, trees, nodes } => {
                let site =
                    Site::synchronise(cache, problem, &History::parse(question, head, problem)?, rows)?;
                let are_roots = trees.iter().all(|tree| tree.nodes.len() == 1);
                let mut words = Vec::with_capacity(length);
                if are_roots { site.validation_loss(problem) } else { NarrowSum::ZERO }.write(&mut words);
                site.append_histograms(problem, &trees, &nodes, &mut words);
                words
            }
            Request::Losses { head } => {
                let site =
                    Site::synchronise(cache, problem, &History::parse(question, head, problem)?, rows)?;
                let mut words = Vec::new();
                site.training_loss(problem).write(&mut words);
                site.validation_loss(problem).write(&mut words);
                words
            }
        })
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let (problem, question) = (&self.problem, &state.question);
        let (request, length) = self.parse(question)?;
        check_length(sum, length)?;
        let mut progress: Progress = Progress::parse(&state.retained)?;
        let min_count = problem.settings.min_count;
        match request {
            Request::Summary { centre } => self.after_summary(progress, centre, sum),
            Request::Mean => {
                let (count, mean) = summary::mean(sum);
                progress.rows.training = count;
                let next = if min_count > 1 {
                    Request::Spread { mean }
                } else {
                    Request::Summary { centre: saturate(mean) }
                };
                Ok(progress.ask(Question::new(&next)))
            }
            Request::Spread { mean } => {
                let (mut reader, count) = (SumReader(sum), progress.rows.training);
                let spread = Spread { count: count.rows(), mean, squares: reader.wide() };
                if nearly_constant::read(&mut reader, mean, count.rows(), min_count).is_some() {
                    return Err(AnalysisError::nearly_constant_outcome(
                        &problem.section,
                        &problem.outcome.name,
                        min_count,
                        count,
                    ));
                }
                Ok(progress.ask(Question::new(&Request::Dominance(spread))))
            }
            Request::Dominance(_) if sum[0] > 0 => {
                Err(AnalysisError::dominated_outcome(&problem.section, &problem.outcome.name))
            }
            Request::Dominance(spread) => {
                Ok(progress.ask(Question::new(&Request::Summary { centre: saturate(spread.mean) })))
            }
            Request::Intervals(intervals) => {
                let next = progress.intervals.refine(&intervals, &parse_counts(sum)?, problem);
                Ok(self.search_bins(progress, next))
            }
            Request::Histograms { head, trees, nodes } => {
                self.grow(progress, History::parse(question, head, problem)?, trees, &nodes, sum)
            }
            Request::Losses { head } => self.finish(progress, &History::parse(question, head, problem)?, sum),
        }
    }
}
