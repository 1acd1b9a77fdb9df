//! Finds a site's own results of its runs, and formats them.

use causes::{CommandError, FailureCode};
use page::table;
use site::results::{ResultsError, SiteMetrics, SiteResults, SiteRun, SiteRunState};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

pub const RUN_HEADINGS: [&str; 5] = ["run", "started", "state", "model of round", "models"];

/// The readable records of a site's runs, and the error for the first other one.
pub struct LocalRuns {
    pub results: SiteResults,
    pub runs: Vec<SiteRun>,
    pub damage: Option<ResultsError>,
}

impl LocalRuns {
    pub fn in_folder(state_dir: &Path) -> Result<Self, CommandError> {
        let results = SiteResults::new(state_dir);
        let mut damage = None;
        let mut runs = Vec::new();
        for run in results.runs()? {
            match run {
                Ok(run) => runs.push(run),
                Err(error) => damage = damage.or(Some(error)),
            }
        }
        runs.sort_by_key(|run| run.started);
        Ok(Self { results, runs, damage })
    }

    /// Finds a run by its id, or by its name if that is unique.
    pub fn find(&mut self, wanted: &str) -> Result<SiteRun, CommandError> {
        if let Some(run) = self.runs.iter().find(|run| run.id == wanted) {
            return Ok(run.clone());
        }
        // The unreadable record may be that of the wanted run.
        if let Some(error) = self.damage.take() {
            return Err(error.into());
        }
        let ids = |runs: &[&SiteRun]| runs.iter().map(|run| run.id.as_str()).collect::<Vec<_>>().join(", ");
        let all: Vec<&SiteRun> = self.runs.iter().collect();
        let named: Vec<&SiteRun> = all.iter().copied().filter(|run| run.name == wanted).collect();
        let text = match named[..] {
            [run] => return Ok(run.clone()),
            [] if all.is_empty() => {
                format!("this site has no results of `{wanted}` or of any other run; {UNSHARED}")
            }
            [] => {
                format!("this site has no results of `{wanted}`; it has those of {}; {UNSHARED}", ids(&all))
            }
            _ => format!("{} runs are called `{wanted}`; name one by its id: {}", named.len(), ids(&named)),
        };
        Err(CommandError::new(FailureCode::NotFound, text))
    }
}

/// Returns the cells under [`RUN_HEADINGS`].
pub fn run_row(run: &SiteRun) -> Vec<String> {
    let state = match run.state {
        SiteRunState::Unfinished => "unfinished",
        SiteRunState::AwaitingModel => "awaiting model",
        SiteRunState::Finished => "finished",
        SiteRunState::Cancelled => "cancelled",
    };
    let models = match (&run.shared, &run.personal) {
        (None, _) if run.parameters == 0 => "analysis",
        (None, _) => "–",
        (Some(_), None) => "shared",
        (Some(_), Some(_)) => "shared, personalised",
    };
    let round = table::or_dash(round(run), |round| round.to_string());
    vec![run.id.clone(), table::instant(run.started), state.to_owned(), round, models.to_owned()]
}

/// Returns the headings, with one column per metric, and one row per round.
pub fn metrics_rows(rounds: &[SiteMetrics]) -> (Vec<String>, Vec<Vec<String>>) {
    let shared: BTreeSet<&String> = rounds.iter().flat_map(|round| round.shared.keys()).collect();
    let personal: BTreeSet<&String> = rounds.iter().flat_map(|round| round.personal.keys()).collect();
    let mut heading = ["round", "examples", "train loss"].map(str::to_owned).to_vec();
    heading.extend(shared.iter().map(ToString::to_string));
    heading.extend(personal.iter().map(|name| format!("personal {name}")));
    let number = |value: f64| format!("{value:.4}");
    let cell = |metrics: &BTreeMap<String, f64>, name: &str| {
        let show = |value| if name == "accuracy" { table::percent(value) } else { number(value) };
        table::or_dash(metrics.get(name).copied(), show)
    };
    let row = |round: &SiteMetrics| {
        let examples = table::or_dash(round.examples, |examples| examples.to_string());
        let mut row = vec![round.round.to_string(), examples, table::or_dash(round.train_loss, number)];
        row.extend(shared.iter().map(|name| cell(&round.shared, name)));
        row.extend(personal.iter().map(|name| cell(&round.personal, name)));
        row
    };
    (heading, rounds.iter().map(row).collect())
}

pub fn why_no_model(run: &SiteRun) -> String {
    let id = &run.id;
    match run.state {
        _ if run.shared.is_some() => format!(
            "this site has no personalised model of `{id}`, because none of its updates was accepted or its client \
             state was lost; --shared writes the shared model"
        ),
        SiteRunState::Cancelled => {
            format!("`{id}` was cancelled or deleted, so this site has no final model")
        }
        SiteRunState::Unfinished => format!(
            "`{id}` has not finished, as far as this site knows; the worker receives the model when the run \
             finishes, or when it next connects"
        ),
        SiteRunState::AwaitingModel | SiteRunState::Finished => format!(
            "`{id}` has finished, but its model has not arrived; see the worker's log, and restart the worker to ask \
             again"
        ),
    }
}

pub fn round(run: &SiteRun) -> Option<u64> {
    run.shared.as_ref().and_then(|model| model.round)
}

const UNSHARED: &str = "sites receive an analysis only if its run file sets `share_result`";
