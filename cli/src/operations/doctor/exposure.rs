//! States what an operator can learn about a worker's records under its configuration.
//!
//! These findings describe the owner's choices. They are warnings only where a control that the owner has set does not
//! cover what it seems to.

use super::DoctorReport;
use ::site::{
    Config,
    config::policy::{AllowedRuns, SitePolicy},
};

/// The largest ε and δ of a budget that still protects people.
const MEANINGFUL_EPSILON: f64 = 10.0;
const MEANINGFUL_DELTA: f64 = 1e-3;

/// Reports who may start runs, what each data set and custom model exposes, and what failures reveal.
pub(super) fn check(report: &mut DoctorReport, config: &Config) {
    let policy = &config.policy;
    let proposers = "another peer can start a run here once you have approved it, or if `policy.submitters` has signed it";
    report.ok(
        "exposure to submitters",
        if report.subject == "peer" { proposers.to_owned() } else { submitters(policy) },
    );
    for name in config.datasets.keys() {
        report_exposure(
            report,
            config,
            &format!("exposure of data `{name}`"),
            name,
            exposure(config, policy, name, Some(name)),
        );
    }
    check_shared_files(report, config);
    check_person_ledgers(report, config);
    let models =
        config.models.keys().chain(policy.models.keys().filter(|name| !config.models.contains_key(*name)));
    for name in models {
        let ledger = policy.ledger_of_model(name);
        let what = format!("exposure of model `{name}`");
        let detail =
            format!("{} {}", exposure(config, policy, ledger, None), model_inputs(config, policy, name));
        if config.budgets.is_empty() || config.budgets.contains_key(ledger) {
            report_exposure(report, config, &what, ledger, detail);
        } else {
            let advice = format!(
                "no budget covers this model; if it reads data that have one, set `data` under [policy.model.{name}]"
            );
            report.warn(&what, detail, &advice);
        }
    }
    if let Some(detail) = ::site::record_counting::describe_record_counting(config, None) {
        report.ok("exposure through custom loops", detail);
    }
    let ledgers = config.ledger_names();
    for name in config.budgets.keys().filter(|name| !ledgers.contains(*name)) {
        let advice =
            "this is expected if a script starts this worker with that model; otherwise correct the name";
        report.warn(&format!("budget `{name}`"), "it names no data set and no [model] section", advice);
    }
    let failures = if config.hides_failures() {
        "the operator learns that a job failed, and never why; the cause is in this worker's log"
    } else {
        "error messages are sent in full, and can name a line, a column or a value; `send_statistics = false`, a budget \
         or [secure] replaces them with one fixed sentence"
    };
    report.ok("exposure through failures", failures);
    if let Some(detail) = ::site::code::describe_exposure(config) {
        report.ok("exposure through delivered code", detail);
    }
}

/// Reports an exposure as a warning if its budget is too large to protect anyone.
fn report_exposure(report: &mut DoctorReport, config: &Config, what: &str, ledger: &str, detail: String) {
    match config.budgets.get(ledger) {
        Some(budget) if budget.epsilon() > MEANINGFUL_EPSILON => {
            report.warn(
                what,
                detail,
                &format!("an ε above {MEANINGFUL_EPSILON} hardly limits what is revealed; lower it"),
            );
        }
        Some(budget) if budget.delta() > MEANINGFUL_DELTA => {
            report.warn(what, detail, "δ is the chance that a record is revealed outright; set it well below 1 / people, such as 1e-5");
        }
        _ => report.ok(what, detail),
    }
}

/// Warns if a data set with a budget shares a file with another data set, whose runs that budget does not cover.
fn check_shared_files(report: &mut DoctorReport, config: &Config) {
    let files = |source: &::data::DataSource| -> Vec<_> {
        source.paths().iter().filter_map(|path| path.canonicalize().ok()).collect()
    };
    for (name, source) in config.datasets.iter().filter(|(name, _)| config.budgets.contains_key(*name)) {
        let own = files(source);
        let database = ::data::DatabaseSource::from_source(source);
        for (other, source) in config.datasets.iter().filter(|(other, _)| *other != name) {
            let shares_server = database
                .as_ref()
                .zip(::data::DatabaseSource::from_source(source))
                .is_some_and(|(own, other)| own.shares_server_with(&other));
            if shares_server
                || files(source).iter().any(|a| own.iter().any(|b| a.starts_with(b) || b.starts_with(a)))
            {
                let place = if shares_server { "database" } else { "file" };
                let detail = format!(
                    "data set `{other}` reads the same {place}, and this budget does not cover its runs"
                );
                report.warn(
                    &format!("budget `{name}`"),
                    detail,
                    "offer the same records under one name only",
                );
            }
        }
    }
}

/// Warns if a ledger's charges protect something other than the data set's `person` setting now does.
fn check_person_ledgers(report: &mut DoctorReport, config: &Config) {
    let Ok(ledgers) = ::site::ledger::PrivacyLedgers::open(&config.state_dir) else { return };
    for (name, source) in &config.datasets {
        if let Some(journal) = ledgers.journal(name)
            && journal.ledger().unit() == ::privacy::PrivacyUnit::Record
            && !journal.ledger().events().is_empty()
            && ledgers.status(journal).is_ok_and(|status| status.person.as_deref() != source.person_column())
        {
            let detail = "its charges were made with another `person` setting, so they do not bound the loss under this one";
            let advice = "private runs are declined until you restore the setting, or accept that loss with `starling privacy ledger reset`";
            report.warn(&format!("ledger `{name}`"), detail, advice);
        }
    }
}

fn submitters(policy: &SitePolicy) -> String {
    let who = match policy.submitters.len() {
        0 => "every operator of the coordinator".to_owned(),
        1 => "only the holder of the key in `policy.submitters`".to_owned(),
        keys => format!("only the holders of the {keys} keys in `policy.submitters`"),
    };
    let approval = match policy.runs {
        AllowedRuns::All => "without your approval",
        AllowedRuns::Approved => "once you have approved it with `starling worker approve`",
    };
    format!("{who} can start a run here, {approval}")
}

/// Describes what is disclosed about the records charged to `ledger`. `dataset` names their data set, if one
/// is configured.
fn exposure(config: &Config, policy: &SitePolicy, ledger: &str, dataset: Option<&String>) -> String {
    let source = dataset.and_then(|name| config.datasets.get(name));
    let has_people = source.is_some_and(|source| source.person_column().is_some());
    let (one, many) = if has_people { ("person", "people") } else { ("record", "records") };
    if let Some(budget) = config.budgets.get(ledger) {
        let limit = format!(
            "up to ε = {} at δ = {:e} over all runs, for each {one}",
            budget.epsilon(),
            budget.delta()
        );
        let text = if policy.exact_analysis_data.iter().any(|exact| exact == ledger) {
            format!(
                "noised runs are allowed {limit}. Exact analyses also leave (`policy.exact_analysis_data`), so an operator \
                 may be able to reconstruct records."
            )
        } else {
            format!(
                "only updates with noise added here leave, {limit}; no exact statistics, scores or initial weights. The \
                 number of {many} and the duration of a round are not protected."
            )
        };
        return std::iter::once(text).chain(source.and_then(columns)).collect::<Vec<_>>().join(" ");
    }
    let records = match policy.min_records {
        1 => format!("as little as one {one}"),
        minimum if dataset.is_none() => format!("at least {minimum} records where their number is known"),
        minimum => format!("at least {minimum} {many}"),
    };
    let mut sentences = vec![match config.secure.as_ref().filter(|secure| secure.required) {
        Some(secure) => format!(
            "an operator can reconstruct records by comparing rounds, because no budget requires noise. It sees sums of \
             at least {} sites' updates, each made from {records}, and no scores.",
            secure.least
        ),
        None => format!(
            "an operator can reconstruct records, because no budget requires noise. It sees exact updates and scores \
             made from {records}, and the number of records."
        ),
    }];
    if let Some(source) = source.filter(|source| source.negotiates_schema()) {
        if config.describes_data {
            sentences.push("It also gets column names, classes and exact sums.".to_owned());
        }
        if !policy.analyses.is_empty() {
            let kinds: Vec<String> = policy.analyses.iter().map(ToString::to_string).collect();
            sentences.push(format!("These analyses get exact sums over the records: {}.", kinds.join(", ")));
        }
        if policy.expressions && columns(source).is_some() {
            sentences.push("Runs can select rows with expressions (`policy.expressions`).".to_owned());
        }
        if policy.counts.is_pooled() {
            sentences.push(
                "Masked analyses rely on the coordinator's totals for their size limits (`policy.counts`)."
                    .to_owned(),
            );
        }
        sentences.extend(columns(source));
    }
    sentences.join(" ")
}

/// The columns of a table that a run may use.
fn columns(source: &::data::DataSource) -> Option<String> {
    let keys = serde_json::to_value(source).ok()?;
    if !matches!(keys["kind"].as_str(), Some("table" | "csv")) {
        return None;
    }
    let listed = |key: &str| {
        let names: Vec<&str> = keys[key].as_array()?.iter().filter_map(|name| name.as_str()).collect();
        (!names.is_empty()).then(|| names.join(", "))
    };
    let excluded = listed("leave_out")
        .into_iter()
        .chain(source.person_column().map(str::to_owned))
        .reduce(|a, b| format!("{a}, {b}"));
    Some(match (listed("use"), excluded) {
        (Some(only), _) if keys["label"].is_null() => format!("Runs can use only {only}."),
        (Some(only), _) => format!("Runs can use the label and {only}."),
        (None, Some(excluded)) => format!("Runs can use every column except {excluded}."),
        (None, None) => "Runs can use every column; `exclude` or `use` restricts that.".to_owned(),
    })
}

fn model_inputs(config: &Config, policy: &SitePolicy, name: &str) -> String {
    let sends_weights = policy.initial_weights && !config.budgets.contains_key(policy.ledger_of_model(name));
    let weights = if sends_weights { "It can ask for the model's initial weights. " } else { "" };
    let options = match policy.model(name).and_then(|model| model.options.as_ref()) {
        Some(_) => "Runs can pass only the listed options to your code.",
        None => "Runs can pass any options to your code.",
    };
    format!("{weights}{options}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(keys: &str) -> String {
        let ward = "[data.ward]\nkind = 'table'\npath = 'ward.csv'\nleave_out = ['hiv']";
        let mut report = DoctorReport::new("worker");
        check(&mut report, &toml::from_str(&format!("name = 'w'\n{keys}\n{ward}")).unwrap());
        report.findings.iter().map(|finding| finding.text() + "\n").collect()
    }

    #[track_caller]
    fn assert_says(keys: &str, present: &[&str], absent: &[&str]) {
        let text = findings(keys);
        assert!(present.iter().all(|part| text.contains(part)), "{text}");
        assert!(!absent.iter().any(|part| text.contains(part)), "{text}");
    }

    #[test]
    fn each_control_changes_the_exposure_report() {
        let open = [
            "reconstruct records",
            "one record",
            "exact sums",
            "except hiv",
            "sent in full",
            "every operator",
        ];
        assert_says("", &open, &["warn"]);
        assert_says("describes_data = false", &["at least 5 records", "never why"], &["exact sums"]);
        assert_says("policy.runs = 'approved'", &["once you have approved"], &[]);
        let secret = masks::FederationSecret([3; 32]).text();
        assert_says(
            &format!("secure.secret = '{secret}'"),
            &["at least 3 sites", "reconstruct"],
            &["exact updates"],
        );
        assert_says(
            "budgets.ward = { epsilon = 2.0, delta = 1e-6 }",
            &["ε = 2 at δ = 1e-6"],
            &["reconstruct"],
        );
    }

    #[test]
    fn a_model_outside_the_budgets_gets_a_warning() {
        let keys = "budgets.ward = { epsilon = 2.0, delta = 1e-6 }\nmodel.cnn.command = ['python']";
        assert_says(keys, &["warn  worker exposure of model `cnn`", "any options", "can ask for"], &[]);
        assert_says(&format!("{keys}\npolicy.model.cnn.data = 'ward'"), &[], &["warn", "can ask for"]);
        assert_says("budgets.wart = { epsilon = 2.0, delta = 1e-6 }", &["warn  worker budget `wart`"], &[]);
    }
}
