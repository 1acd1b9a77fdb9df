//! Selects the columns of a comparison and formats it as a table, CSV or JSON.

use super::{
    final_metrics::{FinalMetric, final_metrics},
    group::{Comparison, ComparisonRow, SeedStatistics, cost_to_target},
    results_table::{ResultsTable, TableCell},
    significance::{PairedDifference, differences, min_p_value, min_pairs},
    theory::{CommonBudget, TheoreticalBound},
};
use causes::CommandError;
use page::table;
use serde_json::{Map, Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

/// Options that select what a comparison reports.
#[derive(Debug, Clone)]
pub struct ComparisonOptions {
    /// Target accuracy. Adds the rounds, bytes and time needed to reach it.
    pub target: Option<f64>,
    /// Number of most recent evaluations that are averaged to give the final value.
    pub last: usize,
    /// Adds columns for the worst 10 % of clients.
    pub worst: bool,
    /// Names of the metrics to show. An empty list selects all measured metrics.
    pub metrics: Vec<String>,
    /// Baseline row for significance tests, given by its label, its settings or a folder of its runs.
    pub against: Option<String>,
}

impl Default for ComparisonOptions {
    fn default() -> Self {
        Self { target: None, last: 1, worst: false, metrics: Vec::new(), against: None }
    }
}

/// The values of one row, by metric and seed.
type RowValues = BTreeMap<FinalMetric, BTreeMap<u64, f64>>;

/// A comparison evaluated for a [`ComparisonOptions`], ready to be formatted.
#[derive(Debug)]
pub struct ComparisonReport<'a> {
    rows: &'a [ComparisonRow],
    question: &'a ComparisonOptions,
    measured: Vec<RowValues>,
    columns: Vec<FinalMetric>,
    against: Option<BaselineDifferences>,
}

/// Differences from the baseline row in the first metric column.
#[derive(Debug)]
struct BaselineDifferences {
    base: usize,
    differences: Vec<Option<PairedDifference>>,
}

impl Comparison {
    /// Computes the report for the given options.
    ///
    /// # Errors
    /// Fails if the options name an unknown metric or row.
    pub fn report<'a>(
        &'a self,
        question: &'a ComparisonOptions,
    ) -> Result<ComparisonReport<'a>, CommandError> {
        let rows = &self.rows;
        let measured: Vec<RowValues> = rows.iter().map(|row| measured(row, question.last)).collect();
        let columns = columns(&measured, question)?;
        let against = question.against.as_ref().map(|name| {
            let base = find(rows, name)?;
            let values: Vec<BTreeMap<u64, f64>> =
                measured.iter().map(|row| row.get(&columns[0]).cloned().unwrap_or_default()).collect();
            Ok::<_, CommandError>(BaselineDifferences { base, differences: differences(&values, base) })
        });
        Ok(ComparisonReport { rows, question, measured, columns, against: against.transpose()? })
    }
}

fn measured(row: &ComparisonRow, last: usize) -> RowValues {
    let known: BTreeSet<FinalMetric> =
        row.runs.iter().flat_map(|run| final_metrics(run, last).into_keys()).collect();
    let values = |measure: &FinalMetric| row.by_seed(|run| final_metrics(run, last).get(measure).copied());
    known.into_iter().map(|measure| (measure.clone(), values(&measure))).collect()
}

fn columns(measured: &[RowValues], question: &ComparisonOptions) -> Result<Vec<FinalMetric>, CommandError> {
    let all: BTreeSet<&FinalMetric> = measured.iter().flat_map(BTreeMap::keys).collect();
    if !question.metrics.is_empty() {
        let find = |name: &String| {
            let found = all.iter().find(|measure| measure.key() == *name);
            found.map(|measure| (*measure).clone()).ok_or_else(|| {
                let known: Vec<String> = all.iter().map(|measure| measure.key()).collect();
                let known = if known.is_empty() { "nothing".to_owned() } else { known.join(", ") };
                CommandError::usage(format!(
                    "--metric {name}: not measured in these runs, which have {known}"
                ))
            })
        };
        return question.metrics.iter().map(find).collect();
    }
    let shown = all.into_iter().filter(|measure| question.worst || !measure.is_worst_decile());
    let mut columns: Vec<FinalMetric> = shown.cloned().collect();
    if columns.is_empty() {
        // If no run was evaluated, show the default columns with empty cells.
        columns = vec![FinalMetric::Accuracy, FinalMetric::Best];
    }
    if question.worst && !columns.iter().any(FinalMetric::is_worst_decile) {
        columns.push(FinalMetric::Worst);
    }
    Ok(columns)
}

/// Returns true if `word` is part of the row's label, or matches one of its settings in `--set` syntax.
fn describes(word: &str, row: &ComparisonRow) -> bool {
    let setting = word.split_once('=').and_then(|(path, value)| Some((row.settings.get(path)?, value)));
    let is_set = setting.is_some_and(|(set, value)| match (set.parse::<f64>(), value.parse::<f64>()) {
        (Ok(set), Ok(value)) => set == value,
        _ => set == value,
    });
    is_set || row.label.split(' ').any(|part| part == word)
}

/// Finds the row that `name` identifies by label, settings or folder.
fn find(rows: &[ComparisonRow], name: &str) -> Result<usize, CommandError> {
    if let Some(at) = rows.iter().position(|row| row.label == name) {
        return Ok(at);
    }
    // Labels separate their parts with spaces, and trial names with commas.
    let words = |row: &ComparisonRow| {
        [' ', ','].iter().any(|separator| name.split(*separator).all(|word| describes(word, row)))
    };
    let holds = |row: &ComparisonRow| row.runs.iter().any(|run| run.folder.starts_with(Path::new(name)));
    let found: Vec<usize> = (0..rows.len()).filter(|at| holds(&rows[*at]) || words(&rows[*at])).collect();
    let labels = |found: &[usize]| {
        found.iter().map(|at| format!("`{}`", rows[*at].label)).collect::<Vec<_>>().join(", ")
    };
    match found[..] {
        [only] => Ok(only),
        [] => {
            let all: Vec<usize> = (0..rows.len()).collect();
            Err(CommandError::usage(format!(
                "--against {name}: no such row, expected one of {}",
                labels(&all)
            )))
        }
        _ => Err(CommandError::usage(format!("--against {name}: expected one row, not {}", labels(&found)))),
    }
}

impl ComparisonReport<'_> {
    /// Returns the results table.
    pub fn table(&self) -> ResultsTable {
        let mut heading = vec!["settings".to_owned(), "seeds".to_owned()];
        heading.extend(self.columns.iter().map(FinalMetric::heading));
        if self.question.target.is_some() {
            heading.extend(["rounds to target", "MB to target", "s to target"].map(str::to_owned));
        }
        if self.against.is_some() {
            heading.extend([format!("difference in {}", self.columns[0].heading()), "p".to_owned()]);
        }
        ResultsTable { heading, rows: (0..self.rows.len()).map(|at| self.cells(at)).collect() }
    }

    fn cells(&self, at: usize) -> Vec<TableCell> {
        let row = &self.rows[at];
        let mut cells = vec![TableCell::text(&row.label), TableCell::number(row.seeds().len().to_string())];
        for column in &self.columns {
            let cell =
                self.over(at, column).map(|over| TableCell::number(over.text(|value| column.show(value))));
            let is_best = self.best(column) == Some(at);
            cells.push(cell.map_or_else(TableCell::none, |cell| TableCell { is_best, ..cell }));
        }
        if let Some(target) = self.question.target {
            cells.extend(to_target(row, target));
        }
        if let Some(BaselineDifferences { differences, .. }) = &self.against {
            let found = differences[at].as_ref();
            let change = |over: SeedStatistics| {
                let column = &self.columns[0];
                let sd = over.sd.map_or_else(String::new, |sd| format!(" ± {}", column.show(sd)));
                TableCell::number(column.show_change(over.mean) + &sd)
            };
            let chance = |p: f64| if p < 0.001 { "< 0.001".to_owned() } else { format!("{p:.3}") };
            cells.push(found.and_then(PairedDifference::statistics).map_or_else(TableCell::none, change));
            let p = found.and_then(|found| found.p);
            cells.push(p.map_or_else(TableCell::none, |p| TableCell::number(chance(p))));
        }
        cells
    }

    fn over(&self, at: usize, measure: &FinalMetric) -> Option<SeedStatistics> {
        let values = self.measured[at].get(measure)?;
        SeedStatistics::from_values(&values.values().copied().collect::<Vec<_>>())
    }

    /// Returns the row with the best mean, if at least two rows have a value.
    fn best(&self, measure: &FinalMetric) -> Option<usize> {
        let means = (0..self.rows.len()).filter_map(|at| Some((at, self.over(at, measure)?.mean)));
        let means: Vec<(usize, f64)> = means.collect();
        let better = |best: (usize, f64), other: (usize, f64)| {
            if measure.goal().gain(other.1, best.1) > 0.0 { other } else { best }
        };
        means.iter().copied().reduce(better).filter(|_| means.len() > 1).map(|(at, _)| at)
    }

    /// Returns caveats about the evaluation of personalised models and about statistical significance.
    pub fn notes(&self) -> Vec<String> {
        self.unmatched().into_iter().chain(self.few_seeds()).collect()
    }

    /// Returns a warning if personalised models were evaluated on all labels instead of each client's label
    /// distribution.
    fn unmatched(&self) -> Option<String> {
        let is_unmatched = |row: &&ComparisonRow| {
            let is = |key: &str, value: &str| row.settings.get(key).is_some_and(|own| own == value);
            let has_personal =
                row.runs.iter().flat_map(|run| &run.lines).any(|line| line.personal_accuracy.is_some());
            has_personal && !is("evaluation.matched", "true") && !is("data.partition.kind", "natural")
        };
        let row = self.rows.iter().find(is_unmatched)?;
        Some(format!(
            "personal models of `{}` were evaluated on all labels equally; set `evaluation.matched = true` to use the label mix \
             of each client",
            row.label
        ))
    }

    fn few_seeds(&self) -> Option<String> {
        let BaselineDifferences { base, differences } = self.against.as_ref()?;
        let pairs = differences.iter().flatten().map(|found| found.pairs.len()).min();
        let comparisons = differences.iter().flatten().count();
        let required = min_pairs(comparisons);
        let note = |pairs: usize| {
            format!(
                "with {pairs} common seeds p is at least {:.3}: {required} seeds are needed to detect a difference from \
                 `{}` at 0.05",
                min_p_value(pairs, comparisons),
                self.rows[*base].label
            )
        };
        pairs.filter(|pairs| *pairs < required).map(note)
    }

    /// Returns CSV records, one for each seed of each row, with the settings that differ and all metrics.
    pub fn csv(&self) -> Vec<Vec<String>> {
        let differs = |key: &&String| {
            let first = self.rows[0].settings.get(*key);
            self.rows.iter().any(|row| row.settings.get(*key) != first)
        };
        let keys: BTreeSet<&String> = self.rows.iter().flat_map(|row| row.settings.keys()).collect();
        let keys: Vec<&String> = keys.into_iter().filter(differs).collect();
        let measures: BTreeSet<&FinalMetric> = self.measured.iter().flat_map(BTreeMap::keys).collect();
        let mut heading: Vec<String> = vec!["label".into()];
        heading.extend(keys.iter().map(|key| (*key).clone()));
        heading.push("seed".into());
        heading.extend(measures.iter().map(|measure| measure.key()));
        if self.question.target.is_some() {
            heading.extend(["rounds_to_target", "bytes_to_target", "seconds_to_target"].map(str::to_owned));
        }
        if self.against.is_some() {
            heading.extend(["difference", "p"].map(str::to_owned));
        }
        let mut lines = vec![heading];
        for (at, row) in self.rows.iter().enumerate() {
            for seed in row.seeds() {
                let number = |value: Option<f64>| value.map_or_else(String::new, |value| value.to_string());
                let mut line = vec![row.label.clone()];
                line.extend(keys.iter().map(|key| row.settings.get(*key).cloned().unwrap_or_default()));
                line.push(seed.to_string());
                let value = |measure: &&FinalMetric| self.measured[at].get(*measure)?.get(&seed).copied();
                line.extend(measures.iter().map(|measure| number(value(measure))));
                if let Some(target) = self.question.target {
                    let to = |part: usize| row.by_seed(|run| Some(cost_to_target(&run.lines, target)?[part]));
                    line.extend((0..3).map(|part| number(to(part).get(&seed).copied())));
                }
                if let Some(BaselineDifferences { differences, .. }) = &self.against {
                    let found = differences[at].as_ref();
                    line.push(number(found.and_then(|found| found.pairs.get(&seed).copied())));
                    line.push(number(found.and_then(|found| found.p)));
                }
                lines.push(line);
            }
        }
        lines
    }

    /// Returns the report as JSON.
    pub fn json(&self) -> Value {
        let budget = CommonBudget::from_rows(self.rows);
        (0..self.rows.len()).map(|at| self.object(at, budget)).collect()
    }

    fn object(&self, at: usize, budget: CommonBudget) -> Value {
        let row = &self.rows[at];
        let target = self.question.target;
        let json = |over: Option<SeedStatistics>| over.map(SeedStatistics::json);
        let of = |measure: FinalMetric| json(self.over(at, &measure));
        let to = |part: usize| {
            json(target.and_then(|target| row.statistics(|lines| Some(cost_to_target(lines, target)?[part]))))
        };
        let seeds = row.seeds();
        let values =
            |of: &BTreeMap<u64, f64>| -> Value { seeds.iter().map(|seed| json!(of.get(seed))).collect() };
        let mut metrics = Map::new();
        let mut by_seed = Map::new();
        for (measure, found) in &self.measured[at] {
            metrics.insert(measure.key(), json!(json(self.over(at, measure))));
            by_seed.insert(measure.key(), values(found));
        }
        let against = self.against.as_ref().and_then(|BaselineDifferences { base, differences }| {
            let found = differences[at].as_ref()?;
            Some(json!({
                "label": self.rows[*base].label, "metric": self.columns[0].key(),
                "difference": json(found.statistics()), "p": found.p,
            }))
        });
        json!({
            "label": row.label, "seeds": seeds,
            "final_accuracy": of(FinalMetric::Accuracy), "best_accuracy": of(FinalMetric::Best),
            "federated_accuracy": of(FinalMetric::Shared), "personal_accuracy": of(FinalMetric::Personal),
            "rounds_to_target": to(0), "bytes_to_target": to(1), "seconds_to_target": to(2),
            "at_equal_rounds": json(row.statistics(|lines| budget.by_rounds(lines))),
            "at_equal_bytes": json(row.statistics(|lines| budget.by_bytes(lines))),
            "metrics": metrics, "values": by_seed, "against": against,
            "theory": row.theory().map(TheoreticalBound::json),
            "folders": row.runs.iter().map(|run| &run.folder).collect::<Vec<_>>(),
        })
    }
}

/// Returns cells for the rounds, MB and seconds to reach `target`. If some seeds missed it, the cells show
/// how many reached it.
fn to_target(row: &ComparisonRow, target: f64) -> [TableCell; 3] {
    let all = row.seeds().len();
    [(0, 1.0), (1, 1e-6), (2, 1.0)].map(|(part, unit)| {
        let over = row.statistics(|lines| Some(cost_to_target(lines, target)?[part]));
        let text = table::or_dash(over, |over| over.text(|value| format!("{:.1}", value * unit)));
        let some = over.map_or(0, |over| over.n);
        if some < all {
            TableCell::text(&format!("{text} ({some} of {all})"))
        } else {
            TableCell::number(text)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        evaluation::ConfusionMatrix,
        experiments::{
            by_class::by_class,
            compare::{AccuracyCurve, group::tests::run, read::FinishedRun, svg},
        },
    };

    fn ask(against: &str) -> ComparisonOptions {
        ComparisonOptions { against: Some(against.to_owned()), ..ComparisonOptions::default() }
    }

    fn near(value: &Value, want: f64) {
        assert!((value.as_f64().unwrap() - want).abs() < 1e-12, "{value} instead of {want}");
    }

    #[test]
    fn seeds_are_aggregated_into_one_row() {
        let compared = Comparison::from_runs(vec![
            run("a", 0.1, 1.0, 0, &[0.2, 0.6, 0.5]),
            run("a", 0.1, 1.0, 1, &[0.4, 0.5, 0.7]),
            run("b", 0.2, 1.0, 0, &[0.1, 0.2, 0.3]),
        ]);
        let question = ComparisonOptions { target: Some(0.6), ..ComparisonOptions::default() };
        let report = compared.report(&question).unwrap();
        let json = report.json();
        assert_eq!((&json[0]["label"], &json[1]["label"]), (&json!("a"), &json!("b")));
        assert_eq!(json[0]["seeds"], json!([0, 1]));
        assert_eq!(json[0]["values"]["final_accuracy"], json!([0.5, 0.7]));
        near(&json[0]["final_accuracy"]["mean"], 0.6);
        near(&json[0]["final_accuracy"]["sd"], 0.02_f64.sqrt());
        near(&json[0]["best_accuracy"]["mean"], 0.65);
        near(&json[0]["rounds_to_target"]["mean"], 2.5);
        near(&json[0]["seconds_to_target"]["mean"], 2.5 * 12.34);
        assert_eq!(json[1]["rounds_to_target"], Value::Null);
        assert_eq!(json[1]["final_accuracy"]["sd"], Value::Null);
        let text = report.table().plain();
        assert!(text.contains("60.00 ± 14.14") && text.contains("– (0 of 1)"), "{text}");
        let longer = ComparisonOptions { last: 2, ..ComparisonOptions::default() };
        near(&compared.report(&longer).unwrap().json()[0]["final_accuracy"]["mean"], 0.575);
    }

    /// Builds a regression run with the given final error.
    fn of_number(kind: &str, seed: u64, error: f64) -> FinishedRun {
        let mut run = run(kind, 0.1, 1.0, seed, &[0.0]);
        run.lines[0].eval_accuracy = None;
        run.lines[0].named = [("mae".to_owned(), error), ("r2".to_owned(), 0.5)].into();
        run.lines[0].named_worst = [("mae".to_owned(), 2.0 * error)].into();
        run
    }

    #[test]
    fn regression_runs_are_compared_by_their_error() {
        let runs = (0..6).flat_map(|seed| {
            let error = 2.0 + seed as f64;
            [of_number("a", seed, error), of_number("b", seed, error - 0.5)]
        });
        let compared = Comparison::from_runs(runs.collect());
        let question = ask("a");
        let report = compared.report(&question).unwrap();
        let text = report.table().plain();
        assert_eq!(report.table().heading[2..], ["MAE", "R²", "difference in MAE", "p"], "no accuracies");
        assert!(text.contains("-0.5000 ± 0.0000") && text.contains("0.031"), "{text}");
        assert!(
            report.table().markdown().contains("| b | 6 | **4.0000 ± 1.8708**"),
            "less is better: {text}"
        );
        let worst = ComparisonOptions { worst: true, ..ComparisonOptions::default() };
        let heading = compared.report(&worst).unwrap().table().heading;
        assert_eq!(heading[4..], ["MAE, worst 10 % of clients"]);
        assert_eq!((report.notes(), &report.json()[0]["against"]), (Vec::new(), &Value::Null));
        assert_eq!(report.json()[1]["against"]["metric"], "mae");
        assert!(svg(&compared, AccuracyCurve::HeldOut, None).unwrap().contains("mae"));
    }

    #[test]
    fn classes_are_identified_by_name() {
        let mut run = run("a", 0.1, 1.0, 0, &[0.5]);
        let confusion = ConfusionMatrix { classes: 2, counts: vec![88, 4, 2, 6] };
        run.classes = by_class(&confusion, &["healthy".into(), "sick".into()], &[Some(0.9), Some(0.9)]);
        run.lines[0].worst_accuracy = Some(0.25);
        let compared = Comparison::from_runs(vec![run]);
        let question = ComparisonOptions { worst: true, ..ComparisonOptions::default() };
        let sheet = compared.report(&question).unwrap().table();
        let cells: Vec<&str> = sheet.rows[0].iter().map(|cell| cell.text.as_str()).collect();
        assert_eq!(
            sheet.heading[4..],
            ["worst 10 % of clients, %", "F1, %", "AUC", "sensitivity healthy, %", "sensitivity sick, %"]
        );
        assert_eq!(cells, ["a", "1", "50.00", "50.00", "25.00", "81.68", "0.9000", "95.65", "75.00"]);
        let chosen =
            ComparisonOptions { metrics: vec!["sensitivity_sick".into()], ..ComparisonOptions::default() };
        assert_eq!(compared.report(&chosen).unwrap().table().heading[2..], ["sensitivity sick, %"]);
        let unknown = ComparisonOptions { metrics: vec!["mae".into()], ..ComparisonOptions::default() };
        let refused = compared.report(&unknown).err().unwrap().message;
        assert!(refused.contains("--metric mae") && refused.contains("final_accuracy"), "{refused}");
    }

    #[test]
    fn a_row_is_found_by_label_or_folder() {
        let compared = Comparison::from_runs(vec![
            run("a", 0.1, 1.0, 0, &[0.5]),
            run("a", 0.1, 0.5, 0, &[0.5]),
            run("b", 0.1, 0.5, 0, &[0.5]),
        ]);
        let found = |name: &str| find(&compared.rows, name).map_err(|refused| refused.message);
        assert_eq!((found("b alpha=0.5"), found("b"), found("b0")), (Ok(2), Ok(2), Ok(2)));
        assert!(found("a").unwrap_err().contains("expected one row, not `a alpha=1`, `a alpha=0.5`"));
        assert!(found("c").unwrap_err().contains("expected one of `a alpha=1`"));
        let question = ask("b");
        let report = compared.report(&question).unwrap();
        assert!(report.notes()[0].contains("7 seeds are needed"), "{:?}", report.notes());
    }

    #[test]
    fn a_row_is_found_by_its_settings() {
        let compared =
            Comparison::from_runs(vec![run("a", 0.1, 1.0, 0, &[0.5]), run("a", 0.1, 0.5, 0, &[0.5])]);
        let found = |name: &str| find(&compared.rows, name).ok();
        assert_eq!(found("data.partition.alpha=0.5"), Some(1));
        assert_eq!(found("algorithm.kind=a data.partition.alpha=1"), Some(0));
        assert_eq!(found("data.partition.alpha=1.0 algorithm.prox=1e-1"), Some(0));
        assert_eq!(found("alpha=0.5,algorithm.kind=a"), Some(1));
        assert_eq!(found("data.partition.alpha=2"), None);
    }

    #[test]
    fn csv_has_a_line_for_each_seed_and_a_column_for_each_setting_that_differs() {
        let compared = Comparison::from_runs(vec![
            run("a", 0.1, 1.0, 0, &[0.5]),
            run("a", 0.1, 1.0, 1, &[0.7]),
            run("a", 0.1, 0.5, 0, &[0.4]),
        ]);
        let question = ask("alpha=1");
        let lines = compared.report(&question).unwrap().csv();
        let heading =
            ["label", "data.partition.alpha", "seed", "final_accuracy", "best_accuracy", "difference", "p"];
        assert_eq!(lines[0], heading);
        assert_eq!(lines[2], ["alpha=1", "1", "1", "0.7", "0.7", "", ""]);
        assert_eq!((lines[3][..4].join(" "), lines[3][6].as_str()), ("alpha=0.5 0.5 0 0.4".into(), "1"));
        assert_eq!(lines.len(), 4);
    }
}
