//! Chooses the thresholds, with one round for each gate.
//!
//! Measure costs in units of `max_cost`, and let `B` be a gate's budget times `n + 1` for `n` rows. The gate's
//! threshold `t(k)` with slack `k` is the lowest at which the rows cost at most `B − 1 − k`, when each earlier
//! gate uses its own `t(k + 1)`. The result is `t(0)`.
//!
//! This keeps the expected cost of a new, exchangeable row within the budget. Define `s(k)` in the same way on
//! all `n + 1` rows, with the limit `B − k`. One row costs between 0 and 1, and a higher earlier threshold only
//! adds cost, so `s(k) ≤ t(k) ≤ s(k + 1)` by induction over the gates. The new row therefore costs no more than
//! it would with `s(0)` at this gate and `s(1)` at the earlier ones. Those thresholds treat all rows alike and
//! keep their total cost within `B`, so each row's expected cost is at most `B / (n + 1)`.

use serde::{Deserialize, Serialize};

use super::{
    Direction,
    gate::{Gate, Gates, ScoredRows},
};
use crate::{
    Analysis, AnalysisError, AnalysisKind, Cache, Columns, Limits, Question, ROW_BOUND, Report, State, Step,
    analysis::{check_length, decode},
    disclosure::Figure,
    exact_sum::SumReader,
    report::{Cell, Table},
};

/// An answer starts with the rows that are used, left out, affected by unlisted values, and of invalid cost.
const COUNT_WORDS: usize = 4;

#[derive(Debug)]
pub(super) struct Calibration {
    pub(super) gates: Gates,
    pub(super) min_count: u64,
}

/// Asks for the next gate's costs by rank, once for each slack.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Request {
    /// The index of each earlier gate's threshold, for each slack.
    chosen: Vec<Vec<usize>>,
}

impl Calibration {
    /// Returns the number of slacks of a gate: one for itself, and one for each later gate.
    fn slacks(&self, gate: usize) -> usize {
        self.gates.list.len() - gate
    }

    fn words(&self, gate: usize) -> usize {
        COUNT_WORDS + self.slacks(gate) * (self.gates.list[gate].grid.len() + 1)
    }

    fn parse(&self, question: &Question) -> Result<Request, AnalysisError> {
        let request: Request = decode(&question.body)?;
        let is_valid = request.chosen.len() < self.gates.list.len()
            && request.chosen.iter().enumerate().all(|(gate, chosen)| chosen.len() == self.slacks(gate));
        if is_valid {
            Ok(request)
        } else {
            Err(AnalysisError::Message("the thresholds do not fit the gates".to_owned()))
        }
    }

    /// Fails unless every budget covers `min_count` rows at its largest slack. A smaller budget would put the
    /// threshold at the most extreme scores, and so reveal them.
    fn check_rows(&self, rows: u64) -> Result<(), AnalysisError> {
        let needed = |(index, gate): (usize, &Gate)| {
            let covered = (self.min_count + self.slacks(index) as u64) as f64;
            (libm::ceil(covered * gate.settings.max_cost / gate.settings.budget - 1e-9) - 1.0) as u64
        };
        let (needed, gate) =
            self.gates.list.iter().enumerate().map(needed).zip(1_usize..).max().unwrap_or_default();
        if rows >= needed {
            return Ok(());
        }
        Err(AnalysisError::NoResult(format!(
            "these budgets need at least {needed} rows with every score and cost, and the sites have fewer: add \
             rows, or raise the `budget` of gate {gate}"
        )))
    }

    fn report(&self, chosen: &[Vec<usize>], rows: u64, left_out: u64, unlisted: u64) -> Report {
        let mut report = Report::new(AnalysisKind::Thresholds, "Risk-controlling thresholds");
        report.set_rows(rows, left_out, self.min_count);
        let mut table =
            Table::new("thresholds", "Thresholds", &["gate", "score", "fires", "threshold", "budget"]);
        for (number, (gate, chosen)) in (1..).zip(self.gates.list.iter().zip(chosen)) {
            let threshold = gate.grid.get(chosen[0]).copied();
            let fires = match (threshold, gate.settings.fires) {
                (None, _) => "never",
                (_, Direction::Above) => "above",
                (_, Direction::Below) => "below",
            };
            let (name, budget) = (gate.name.as_str().into(), gate.settings.budget.into());
            table.rows.push(vec![
                Cell::Count(number),
                name,
                fires.into(),
                threshold.map_or(Cell::Empty, Cell::from),
                budget,
            ]);
            if threshold.is_none() {
                report.notes.push(format!(
                    "No threshold in the `range` of gate {number} keeps its budget. Widen the range."
                ));
            } else if chosen[0] == 0 {
                report.notes.push(format!(
                    "The threshold of gate {number} is at the end of its `range`, so the gate may use less than its budget."
                ));
            }
        }
        report.tables.push(table);
        if unlisted > 0 {
            report.notes.push(
                "Some rows were scored with a missing value in place of a rare category, which weakens the guarantee. \
                 List the values in `[data.variables]`."
                    .to_owned(),
            );
        }
        report.notes.push(
            "For a new row from the pooled population of these sites, the expected cost of each gate is at most its \
             budget. This holds on average over calibrations, and not for each site. The scores must come from a \
             model that was not trained on these rows."
                .to_owned(),
        );
        report
    }
}

/// Returns the index of the first threshold at which the rows that fire cost at most `limit`.
fn first_within(costs_by_rank: &[i64], limit: i128) -> usize {
    let mut firing: i128 = costs_by_rank.iter().map(|&cost| i128::from(cost)).sum();
    let is_within = |&cost: &i64| {
        firing -= i128::from(cost);
        firing <= limit
    };
    costs_by_rank.iter().position(is_within).unwrap_or(costs_by_rank.len() - 1)
}

impl Analysis for Calibration {
    fn limits(&self) -> Limits {
        let gates = self.gates.list.len();
        Limits { rounds: gates as u32, answer_words: self.words(0), question_bytes: 16 + 4 * gates * gates }
    }

    fn start(&self) -> State {
        State { question: Question::new(&Request::default()), retained: Vec::new() }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        Ok(self.words(self.parse(question)?.chosen.len()))
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        let is_used = rows.mask(self.gates.score(rows)?.used);
        let used = rows.count(|row| is_used[row]);
        if used.repeats() > 0 {
            let problem = "the guarantee of `thresholds` needs independent rows, but people at this site have several: \
                           use a table with one row for each person";
            return Err(AnalysisError::Rows(problem.to_owned()));
        }
        Ok(vec![Figure::total("usable rows", used.people())])
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        rows.mask(self.gates.score(rows).unwrap_or_default().used)
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let Request { chosen } = self.parse(question)?;
        let scored: &Result<ScoredRows, _> = cache.get_or_insert_with(|| self.gates.score(rows));
        let scored = scored.as_ref().map_err(Clone::clone)?;
        let (gate, gates) = (chosen.len(), self.gates.list.len());
        let used = (scored.entries.len() / gates) as u64;
        let counts = [used, rows.rows() as u64 - used, scored.unlisted, scored.invalid_costs[gate]];
        let mut words = counts.map(|count| count as i64).to_vec();
        words.resize(self.words(gate), 0);
        let histograms = words[COUNT_WORDS..].chunks_exact_mut(self.gates.list[gate].grid.len() + 1);
        for (slack, histogram) in histograms.enumerate() {
            for row in scored.entries.chunks_exact(gates) {
                if row.iter().zip(&chosen).all(|(earlier, chosen)| earlier.rank <= chosen[slack + 1]) {
                    histogram[row[gate].rank] += row[gate].cost;
                }
            }
        }
        Ok(words)
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let mut request = self.parse(&state.question)?;
        let index = request.chosen.len();
        check_length(sum, self.words(index))?;
        let mut reader = SumReader(sum);
        let [rows, left_out, unlisted, invalid_costs] = [(); COUNT_WORDS].map(|()| reader.count());
        self.check_rows(rows)?;
        let Gate { settings, grid, .. } = &self.gates.list[index];
        if invalid_costs > 0 {
            return Err(AnalysisError::NoResult(format!(
                "column `{}` has costs outside 0 to {}: correct them, or raise `max_cost` of gate {}",
                settings.cost.as_deref().unwrap_or_default(),
                settings.max_cost,
                index + 1
            )));
        }
        let total =
            libm::round(settings.budget / settings.max_cost * (rows + 1) as f64 * ROW_BOUND as f64) as i128;
        let choose =
            |(costs, margin): (&[i64], i128)| first_within(costs, total - margin * i128::from(ROW_BOUND));
        request.chosen.push(reader.0.chunks_exact(grid.len() + 1).zip(1..).map(choose).collect());
        if request.chosen.len() < self.gates.list.len() {
            return Ok(Step::Ask(State { question: Question::new(&request), retained: Vec::new() }));
        }
        Ok(Step::Done(Box::new(self.report(&request.chosen, rows, left_out, unlisted))))
    }
}
