//! Reports a run's filters and derived variables, and stores them in its models.
//!
//! The counts of excluded rows follow each answer, so they need neither a round nor any state.

use std::collections::BTreeMap;

use causes::{Code, Note};
use serde_json::Value;

use crate::{
    Analysis, AnalysisError, Cache, Columns, Limits, Question, Report, SiteRules, State, Step,
    analysis::check_length,
    count::Count,
    disclosure::Figure,
    report::{Cell, Model, Table, update_parts},
    study::Study,
};

/// The key of the definition in a model file.
const KEY: &str = "cohort";
/// XGBoost's place for other programs' data, which holds only strings.
const ATTRIBUTES: &str = "/learner/attributes";

/// What one filter excluded, among the rows that the earlier filters kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Exclusion {
    /// The number of rows.
    pub rows: u64,
    /// The number of people behind them.
    pub people: u64,
    /// The number of sites at which it excluded all of eight or more people.
    pub emptied_sites: u64,
}

/// Adds a run's cohort to an analysis. `min_count` is `None` in a private run, which counts nothing.
pub fn with_cohort(
    inner: Box<dyn Analysis>,
    filters: &[String],
    derived: &BTreeMap<String, String>,
    definition: Value,
    min_count: Option<u64>,
) -> Box<dyn Analysis> {
    let one_line = |text: &String| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let derived = derived.iter().filter(|(name, _)| !crate::study::row_filter::is_row_filter(name));
    let notes = derived.map(|(name, text)| format!("`{name}` is derived as `{}`.", one_line(text))).collect();
    Box::new(WithCohort {
        inner,
        filters: filters.iter().map(one_line).collect(),
        notes,
        definition,
        min_count,
    })
}

/// Adds the definition of a cohort to a JSON object.
pub fn with_definition(json: &str, definition: &Value) -> String {
    with_entry(json, KEY, definition)
}

/// Adds an entry to the JSON of a model or a schema.
pub fn with_entry(json: &str, key: &str, definition: &Value) -> String {
    let mut file: Value = serde_json::from_str(json).expect("models and schemas are JSON");
    match file.pointer_mut(ATTRIBUTES) {
        Some(attributes) => attributes[key] = definition.to_string().into(),
        None => file[key] = definition.clone(),
    }
    if json.trim_end().contains('\n') { format!("{file:#}") } else { file.to_string() }
}

/// Returns what [`with_definition`] added.
pub fn stored_definition(json: &str) -> Option<Value> {
    stored_entry(json, KEY)
}

/// Returns what [`with_entry`] added.
pub fn stored_entry(json: &str, key: &str) -> Option<Value> {
    let file: Value = serde_json::from_str(json.trim_start_matches('\u{feff}')).ok()?;
    let stored = file.pointer(ATTRIBUTES).unwrap_or(&file).get(key)?;
    Some(stored.as_str().and_then(|text| serde_json::from_str(text).ok()).unwrap_or_else(|| stored.clone()))
}

/// Returns each outcome that is predicted from all other columns, with the columns that its analysis names.
pub fn outcomes_with_default_columns(study: &Study) -> Vec<(&str, Vec<&str>)> {
    let mut found = Vec::new();
    for method in
        study.analyses().iter().map(|analysis| &analysis.method).filter(|method| method.uses_all_columns())
    {
        let named = method.named_columns();
        let time = method.downcast().map(crate::cox::CoxMethod::time);
        let times = named.iter().filter(|(key, _)| *key == "time").map(|(_, name)| *name).chain(time);
        for outcome in times.chain(method.outcome()).chain(method.coded_columns()) {
            found.push((outcome, named.iter().map(|(_, name)| *name).collect()));
        }
    }
    found
}

#[derive(Debug)]
struct WithCohort {
    inner: Box<dyn Analysis>,
    filters: Vec<String>,
    notes: Vec<String>,
    definition: Value,
    min_count: Option<u64>,
}

impl WithCohort {
    fn counted(&self) -> usize {
        self.min_count.map_or(0, |_| self.filters.len())
    }

    fn count_figures(&self, rows: &Columns) -> Vec<Figure> {
        let counts = self.filters[..self.counted()].iter().zip(&rows.exclusions);
        counts
            .map(|(filter, count)| Figure::part(format!("rows that `{filter}` excludes"), count.people))
            .collect()
    }

    /// Returns the cohort of one analysis, in which its own `where` is one more filter.
    fn definition_for(&self, analysis: &str) -> Value {
        let mut definition = self.definition.clone();
        let Some(derived) = definition.get_mut("derive").and_then(Value::as_object_mut) else {
            return definition;
        };
        let own = derived.remove(&crate::study::row_filter::key(analysis));
        derived.retain(|name, _| !crate::study::row_filter::is_row_filter(name));
        if let Some(own) = own {
            let own = own.as_str().unwrap_or_default().trim_end_matches(" AND TRUE").to_owned();
            definition["where"] = [self.filters.clone(), vec![own]].concat().into();
        }
        definition
    }

    /// Shows no totals, because a hidden count would follow from them.
    fn complete(&self, report: &mut Report, words: &[[i64; 2]]) {
        let mut table =
            Table::new("filters", "Rows excluded by each filter, in order", &["filter", "excluded"]);
        for (index, filter) in self.filters.iter().enumerate() {
            let Some((&[count, emptied], min_count)) = words.get(index).zip(self.min_count) else {
                report.notes.push(format!(
                    "Only rows with `{filter}` are used. A private run does not count the others."
                ));
                continue;
            };
            table.rows.push(vec![Cell::Text(filter.clone()), Count::from_word(count).cell(min_count)]);
            if emptied > 0 {
                report.add_note(emptied_sites_warning(filter, emptied));
            }
        }
        report.tables.extend(Some(table).filter(|table| !table.rows.is_empty()));
        report.notes.extend(self.notes.iter().cloned());
        update_parts(report, &mut |name, part| {
            if let Some(Model::Glm(json) | Model::Xgboost(json)) = &mut part.model {
                *json = with_definition(json, &self.definition_for(name));
            }
        });
    }
}

/// Returns the warning that `filter` excludes all rows of some `sites`.
pub(crate) fn emptied_sites_warning(filter: &str, sites: i64) -> Note {
    let text = format!(
        "`{filter}` leaves no rows at {sites} of the sites. Check that all sites use the same codes and units."
    );
    Note::warning(Code::AnalysisSuspect, text).about_unnamed_sites()
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped analysis")]
impl Analysis for WithCohort {
    crate::forward_analysis!(self => self.inner; parts, start, question_figures, rows_used, is_screening, fitted_models, sensitivity);

    fn limits(&self) -> Limits {
        let limits = self.inner.limits();
        Limits { answer_words: limits.answer_words + 2 * self.counted(), ..limits }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        Ok(self.inner.answer_length(question)? + 2 * self.counted())
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let counts = rows.exclusions.get(..self.counted());
        let counts =
            counts.ok_or_else(|| AnalysisError::Rows("the run's filters were not applied".to_owned()))?;
        let mut words = self.inner.answer(question, rows, cache)?;
        for &Exclusion { rows, people, emptied_sites } in counts {
            words.extend([Count::new(rows, rows.saturating_sub(people)).word(), emptied_sites as i64]);
        }
        Ok(words)
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let (sum, counts) = sum.split_at(sum.len().saturating_sub(2 * self.counted()));
        check_length(counts, 2 * self.counted())?;
        let mut step = self.inner.step(state, sum)?;
        if let Step::Done(report) = &mut step {
            self.complete(report, counts.as_chunks().0);
        }
        Ok(step)
    }

    fn check_site(&self, rows: &Columns, rules: &SiteRules) -> Result<(), AnalysisError> {
        self.inner.check_site(rows, rules)?;
        rules.check_all(&self.count_figures(rows), rows.people().is_some())
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        Ok([self.inner.figures(rows)?, self.count_figures(rows)].concat())
    }
}
