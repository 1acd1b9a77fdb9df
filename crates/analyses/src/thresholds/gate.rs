//! Gates that are resolved against the agreed columns, and each row's score and cost at every gate.

use std::sync::Arc;

use super::{Direction, GateSettings, ThresholdsSettings, gate_error};
use crate::{
    AnalysisError, ColumnKind, Columns, Context, Predictor, ROW_BOUND, predictor::InputMapping,
    settings::quoted_list,
};

/// The gates in order of priority, and the model that scores some of them.
#[derive(Debug)]
pub(super) struct Gates {
    pub(super) list: Vec<Gate>,
    model: Option<(Arc<Predictor>, Vec<InputMapping>)>,
}

#[derive(Debug)]
pub(super) struct Gate {
    pub(super) settings: GateSettings,
    /// The name of the score in the report.
    pub(super) name: String,
    /// The candidate thresholds, starting with the one that fires most often. A threshold is identified by its
    /// index, and the index after the last means that the gate never fires.
    pub(super) grid: Vec<f64>,
    score: Score,
    /// The column of costs, and the code that costs 1 if the column is not used as a number.
    cost: Option<(usize, Option<usize>)>,
}

#[derive(Debug)]
enum Score {
    Column(usize),
    /// An index into each row's predictions.
    Prediction(usize),
}

/// One row at one gate.
#[derive(Debug, Clone, Copy)]
pub(super) struct GateEntry {
    /// The row fires at the thresholds with a lower index than this.
    pub(super) rank: usize,
    /// The cost as a share of `max_cost`, in units of 1/[`ROW_BOUND`] and rounded up.
    pub(super) cost: i64,
}

/// A site's rows at all gates.
#[derive(Debug, Default)]
pub(super) struct ScoredRows {
    /// The indices of the rows that have every score and cost.
    pub(super) used: Vec<usize>,
    /// One entry for each gate, for each complete row.
    pub(super) entries: Vec<GateEntry>,
    /// The complete rows in which the model got a missing value in place of an unlisted category.
    pub(super) unlisted: u64,
    /// For each gate, the complete rows whose cost is outside its bounds.
    pub(super) invalid_costs: Vec<u64>,
}

impl Gate {
    fn new(index: usize, all: &ThresholdsSettings, context: &Context) -> Result<Self, AnalysisError> {
        let settings = all.gates[index].clone();
        let find_level = |key: &str, levels: &[&str], name: &str| {
            levels.iter().position(|level| level.to_lowercase() == name.to_lowercase()).ok_or_else(|| {
                let expected = if levels.is_empty() {
                    "no such key for numbers".to_owned()
                } else {
                    quoted_list(levels)
                };
                gate_error(index, &format!("`{key}` is `{name}`, expected {expected}"))
            })
        };
        let (name, score) = match (&settings.score, &all.model) {
            (None, Some(model)) => {
                let outcome = model.predictor.outcome();
                let classes = outcome.levels();
                let class = match (&settings.class, classes.len()) {
                    (Some(class), _) => find_level("class", &classes, class)?,
                    (None, 0) => 0,
                    (None, 2) => 1,
                    (None, _) => {
                        return Err(gate_error(
                            index,
                            &format!("set `class` to one of {}", quoted_list(&classes)),
                        ));
                    }
                };
                let name =
                    classes.get(class).map_or_else(|| "prediction".to_owned(), |class| format!("p({class})"));
                (name, Score::Prediction(class))
            }
            (name, _) => {
                let column = context.find("gates", name.as_deref().unwrap_or_default())?;
                let name = context.columns[column].name.clone();
                if matches!(context.columns[column].kind, ColumnKind::Category { .. }) {
                    return Err(gate_error(
                        index,
                        &format!("`score` column `{name}` has categories, expected numbers"),
                    ));
                }
                (name, Score::Column(column))
            }
        };
        let mut cost = None;
        if let Some(name) = &settings.cost {
            let column = context.find("gates", name)?;
            let levels = context.columns[column].levels();
            let code =
                settings.cost_if.as_ref().map(|value| find_level("cost_if", &levels, value)).transpose()?;
            if code.is_none() && matches!(context.columns[column].kind, ColumnKind::Category { .. }) {
                return Err(gate_error(index, &format!("set `cost_if` to one of {}", quoted_list(&levels))));
            }
            cost = Some((column, code));
        }
        let ([low, high], steps) = (settings.range, f64::from(all.steps));
        let mut grid: Vec<f64> =
            (0..=all.steps).map(|step| low + (high - low) * f64::from(step) / steps).collect();
        if settings.fires == Direction::Below {
            grid.reverse();
        }
        Ok(Self { settings, name, grid, score, cost })
    }

    fn rank(&self, score: f64) -> usize {
        self.grid.partition_point(|&threshold| match self.settings.fires {
            Direction::Above => score > threshold,
            Direction::Below => score < threshold,
        })
    }

    /// Returns a row's cost as a share of `max_cost`, or NaN if it is missing.
    fn relative_cost(&self, rows: &Columns, row: usize) -> f64 {
        let Some((column, costly)) = self.cost else { return 1.0 };
        let values = &rows.values()[column];
        match (values.get(row), costly) {
            // An unlisted value is known to differ from `cost_if`.
            (_, Some(_)) if values.is_unlisted(row) => 0.0,
            (value, Some(costly)) if !value.is_nan() => f64::from(value as usize == costly),
            (value, _) => value / self.settings.max_cost,
        }
    }
}

impl Gates {
    pub(super) fn new(settings: &ThresholdsSettings, context: &Context) -> Result<Self, AnalysisError> {
        let list = (0..settings.gates.len()).map(|index| Gate::new(index, settings, context));
        let list = list.collect::<Result<_, _>>()?;
        let Some(model) = &settings.model else { return Ok(Self { list, model: None }) };
        let mut mappings = Vec::new();
        for input in model.predictor.inputs() {
            let index = context.find("model", &input.name)?;
            mappings.push(InputMapping::new(input, index, &context.columns[index])?);
        }
        Ok(Self { list, model: Some((Arc::clone(&model.predictor), mappings)) })
    }

    /// Scores the rows. A row is left out if any gate lacks its score or its cost.
    pub(super) fn score(&self, rows: &Columns) -> Result<ScoredRows, AnalysisError> {
        let (predictions, width, mappings) = match &self.model {
            Some((predictor, mappings)) => {
                let inputs = mappings.iter().map(|mapping| mapping.convert(rows)).collect();
                (
                    predictor.predict(&Columns::new(predictor.inputs(), inputs)?),
                    predictor.width(),
                    &mappings[..],
                )
            }
            None => (Vec::new(), 0, &[][..]),
        };
        let mut scored = ScoredRows { invalid_costs: vec![0; self.list.len()], ..ScoredRows::default() };
        for row in 0..rows.rows() {
            let score = |gate: &Gate| match gate.score {
                Score::Column(column) => rows.values()[column].get(row),
                Score::Prediction(index) => predictions.get(row * width + index).copied().unwrap_or(f64::NAN),
            };
            if self.list.iter().any(|gate| score(gate).is_nan() || gate.relative_cost(rows, row).is_nan()) {
                continue;
            }
            scored.used.push(row);
            scored.unlisted +=
                u64::from(mappings.iter().any(|input| rows.values()[input.column].is_unlisted(row)));
            for (gate, invalid) in self.list.iter().zip(&mut scored.invalid_costs) {
                let cost = gate.relative_cost(rows, row);
                *invalid += u64::from(!(0.0..=1.0).contains(&cost));
                let cost = libm::ceil(cost.clamp(0.0, 1.0) * ROW_BOUND as f64) as i64;
                scored.entries.push(GateEntry { rank: gate.rank(score(gate)), cost });
            }
        }
        Ok(scored)
    }
}
