//! Reports a black-box run's query cost and what its provider sees, before the run starts.

use crate::terminal::output;
use page::table::count;
use spec::{QueryCounts, RunSpec};

/// Prints the cost and privacy note if the run uses a provider.
pub(crate) fn print_provider_cost(spec: &RunSpec) {
    if let Some(text) = text(spec) {
        output::note(text);
    }
}

fn text(spec: &RunSpec) -> Option<String> {
    let name = spec.provider()?;
    let QueryCounts { update, run, always } = spec.queries()?;
    let whole = run.map_or_else(String::new, |run| format!(", {} in all", count(run)));
    let all = if spec.queries_all_examples() {
        "; each update also queries all examples of its worker"
    } else {
        ""
    };
    let repeated = spec.batch(0);
    let evaluation_note = if spec.evaluation.federated {
        "; each federated evaluation also queries the workers' held-out examples"
    } else {
        ""
    };
    Some(format!(
        "price: up to {} examples per update, {} for a worker that takes part in every \
         round{whole}{all}{evaluation_note}; each worker queries the first {repeated} twice, to check that the \
         responses are repeatable\n\
         privacy: the provider `{name}` sees the inputs of all examples that are trained on, each several \
         times with small changes; labels stay with the workers",
        count(update),
        count(always)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_black_box_run_reports_its_query_cost_and_who_sees_the_data() {
        let spec = |model: &str| {
            let text = format!(
                "name='p'\nrounds=33\n[data]\nname='d'\n[cohort]\nsize=3\n[local]\nsteps=10\nbatch=20\n\
                 [local.estimate]\n[model]\n{model}"
            );
            RunSpec::from_toml(&text).unwrap()
        };
        assert_eq!(text(&spec("kind='linear'")), None);
        let asked = "kind='black-box'\nprovider='ward'\nclasses=10\nprompt={kind='frame'}\n";
        let message = text(&spec(asked)).unwrap();
        assert!(
            message.contains("400 examples per update, 13,200 for")
                && message.contains("39,600 in all; each worker queries the first 20 twice"),
            "{message}"
        );
        assert!(
            message.contains("`ward` sees the inputs") && !message.contains("all examples of"),
            "{message}"
        );
        let message = text(&spec(&format!("{asked}[algorithm]\nkind='qfedavg'\n"))).unwrap();
        assert!(message.contains("also queries all examples of its worker"), "{message}");
    }
}
