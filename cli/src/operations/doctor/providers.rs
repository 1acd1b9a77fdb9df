//! Checks a worker's model providers. No query is sent, because queries cost money.

use super::DoctorReport;
use ::site::{Config, provider};
use page::table::count;

/// Checks each provider's API key and query budget.
pub(super) fn check(report: &mut DoctorReport, config: &Config) {
    for (name, provider) in &config.providers {
        let what = format!("provider {name}");
        if let Some(variable) = provider.key_env.as_ref().filter(|variable| std::env::var(variable).is_err())
        {
            let advice = "set the variable for the worker, or correct `key_env`";
            report.fail(&what, format!("the environment has no `{variable}`"), advice);
            continue;
        }
        let limit = provider.queries;
        match provider::used(&config.state_dir, name) {
            Ok(used) if used < limit => {
                report.ok(&what, format!("{} of {} queries used", count(used), count(limit)));
            }
            Ok(used) => {
                let detail = format!("{} of {} queries used", count(used), count(limit));
                report.warn(
                    &what,
                    detail,
                    "runs that use this provider are declined; raise `queries` to \
                    allow more",
                );
            }
            Err(error) => {
                let advice = "restore the file only from a copy made after the last query: it is the only record of the queries used";
                report.fail(&what, format!("its budget cannot be read: {error}"), advice);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::doctor::CheckOutcome;

    #[test]
    fn an_exhausted_query_budget_is_reported_before_a_run_starts() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = Config::new("w".parse().unwrap());
        config.state_dir = folder.path().to_owned();
        let ward =
            serde_json::json!({"url": "https://ward.example/score", "data": ["scans"], "queries": 2000});
        config.providers.insert("ward".into(), serde_json::from_value(ward).unwrap());
        let found = |config: &Config| {
            let mut report = DoctorReport::new("worker");
            check(&mut report, config);
            (report.findings[0].result, report.findings[0].detail.clone())
        };
        assert_eq!(found(&config), (CheckOutcome::Ok, "0 of 2,000 queries used".into()));
        std::fs::create_dir(folder.path().join("queries")).unwrap();
        let file = folder.path().join("queries/ward.json");
        std::fs::write(&file, "{\"queries\":2000}").unwrap();
        assert_eq!(found(&config), (CheckOutcome::Warn, "2,000 of 2,000 queries used".into()));
        std::fs::write(&file, "").unwrap();
        assert_eq!(found(&config).0, CheckOutcome::Fail);
        config.providers.get_mut("ward").unwrap().key_env = Some("STARLING_TEST_NO_SUCH_KEY".into());
        assert!(found(&config).1.contains("STARLING_TEST_NO_SUCH_KEY"));
    }
}
