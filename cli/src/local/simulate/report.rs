//! Formats the summary of a finished trial, omitting metrics that were not measured.

use super::peers;
use crate::{
    table,
    terminal::{output, summary as result},
};
use algorithms::evaluation::{ACCURACY, EvaluationSummary, LOSS};
use causes::CommandError;
use serde_json::{Value, json};
use simulation::experiments::{
    by_class::{ClassReport, macro_average},
    sweep::clients,
};

/// Maximum number of classes that get a line each.
const SHOWN: usize = 3;

/// Prints a trial's summary, or a single line if the trial is one of `many`.
pub(super) fn report(summary: &Value, json: bool, many: bool) -> Result<(), CommandError> {
    if !json && !many && summary["resumed"] == json!("finished") {
        output::note("already finished: these are the stored results; choose another --out to run it again");
    }
    output::line(match (json, many) {
        (true, _) => summary.to_string(),
        (false, true) => line(summary),
        (false, false) => text(summary),
    })?;
    if json {
        return Ok(());
    }
    if let Ok(sites) = serde_json::from_value::<Vec<_>>(summary["comparison"].clone()) {
        output::line(format!("\n{}", owner_console::comparison_view::comparison_text(&sites)))?;
    }
    if let Ok(other) =
        serde_json::from_value::<super::other_model::OtherModel>(summary["other_model"].clone())
    {
        output::line(format!("\n{}", other.text()))?;
    }
    match result::from_object(summary) {
        // The line of a sweep's trial names its warnings.
        Some(summary) if !many => output::line("").and_then(|()| result::print(Some(&summary), &[])),
        _ => Ok(()),
    }
}

/// Formats the run time of the process that finished the trial, noting any resumed rounds that it excludes.
fn time(summary: &Value) -> String {
    let seconds = summary["seconds"].as_f64().unwrap_or(0.0);
    match summary["resumed"].as_u64().or_else(|| summary["resumed_rounds"].as_u64()) {
        None | Some(0) => format!("{seconds:.1} s"),
        Some(1) => format!("{seconds:.1} s without the first round"),
        Some(rounds) => format!("{seconds:.1} s without the first {rounds} rounds"),
    }
}

/// Formats one line for a trial of a sweep.
fn line(summary: &Value) -> String {
    let known = [
        ("accuracy", summary["accuracy"].as_f64().map(table::percent)),
        ("mae", summary["eval_metrics"]["mae"].as_f64().map(|error| format!("{error:.4}"))),
        ("loss", summary["loss"].as_f64().map(|loss| format!("{loss:.4}"))),
    ];
    let found = known.into_iter().find_map(|(name, value)| Some(format!("{name} {}", value?)));
    let note = if summary["resumed"] == json!("finished") { "finished before" } else { "" };
    let warning = result::from_object(summary).map_or_default(|summary| summary.brief());
    let note =
        if warning.is_empty() || note.is_empty() { warning + note } else { format!("{warning}  {note}") };
    format!(
        "{}  {}  {}  {note}",
        summary["point"].as_str().unwrap_or_default(),
        found.unwrap_or_else(|| "not evaluated".to_owned()),
        time(summary)
    )
}

fn text(summary: &Value) -> String {
    if let Some(peers) = summary["peers"].as_array() {
        return peers::format_summary(summary, peers.len(), &time(summary));
    }
    let percent = |value: &Value| value.as_f64().map(table::percent);
    let number = |value: &Value| value.as_f64().map(|value| format!("{value:.4}"));
    let bytes = |key: &str| table::bytes(summary[key].as_u64().unwrap_or(0));
    let word = |key: &str| summary[key].as_str().map(str::to_owned);
    let calibration = || {
        let [ece, low, high] = ["ece", "ece_low", "ece_high"].map(|key| number(&summary[key]));
        Some(format!("{} (95 %: {} to {}), debiased ℓ2 estimate", ece?, low?, high?))
    };
    let clients = || {
        let accuracy = &summary["client_scores"]["accuracy"];
        let measured = percent(&accuracy["mean"]).zip(percent(&accuracy["worst_decile"]));
        let method = if measured.is_some() { "" } else { " (estimated from class shares)" };
        let estimate =
            || percent(&summary["client_accuracy"]).zip(percent(&summary["client_accuracy_worst_decile"]));
        let (mean, worst) = measured.or_else(estimate)?;
        Some(format!("{mean} on average, {worst} for the worst 10 %{method}"))
    };
    let best = || {
        let best = &summary["best"];
        let noised = if summary["federated"]["noised"] == true { ", noised" } else { "" };
        Some(table::best(best["round"].as_u64()?, best["metric"].as_str()?, best["value"].as_f64()?) + noised)
    };
    let is_best = summary["best"]["model_file"] == summary["model_file"];
    let digest = if is_best { &summary["best"]["model_digest"] } else { &summary["model_digest"] };
    let named = named_figures(summary);
    let before = [
        ("accuracy", percent(&summary["accuracy"])),
        ("best accuracy", percent(&summary["best_accuracy"])),
        ("loss", number(&summary["loss"])),
    ];
    let after = [
        ("calibration error", calibration()),
        ("clients", clients()),
        ("best", best()),
        ("stopped", word("stopped")),
        ("epsilon", number(&summary["epsilon"])),
        ("traffic", Some(format!("{} down, {} up (virtual)", bytes("bytes_down"), bytes("bytes_up")))),
        ("time", Some(format!("{}, memory at most {}", time(summary), bytes("peak_bytes")))),
        ("digest", digest.as_str().map(str::to_owned)),
        ("model", word("model_file")),
        ("metrics", word("metrics_file")),
        ("plot", word("plot_file")),
    ];
    let classes: Vec<ClassReport> = serde_json::from_value(summary["by_class"].clone()).unwrap_or_default();
    let classes = class_lines(&classes);
    let of_clients = clients::summary_lines(summary);
    let all = before.into_iter().chain(named.iter().map(|(name, text)| (name.as_str(), Some(text.clone()))));
    let all = all.chain(classes.iter().map(|(name, text)| (name.as_str(), Some(text.clone()))));
    let all =
        all.chain(of_clients.iter().map(|(name, text)| (name.as_str(), Some(text.clone())))).chain(after);
    table::pairs(&all.filter_map(|(name, value)| Some((name, value?))).collect::<Vec<_>>())
}

/// Formats the model's own metrics, or the figures of the last federated evaluation with their coverage.
fn named_figures(summary: &Value) -> Vec<(String, String)> {
    let Ok(federated) = serde_json::from_value::<EvaluationSummary>(summary["federated"].clone()) else {
        let named = summary["eval_metrics"].as_object().into_iter().flatten();
        return named
            .filter_map(|(name, value)| Some((page::display_name(name), format!("{:.4}", value.as_f64()?))))
            .collect();
    };
    let figures = federated.figures.iter().map(|(name, figure)| {
        let name = if [LOSS, ACCURACY].contains(&name.as_str()) {
            format!("workers' {name}")
        } else {
            page::display_name(name)
        };
        let noise = figure.noise_std.map_or_else(String::new, |noise| format!(" ± {noise:.4}"));
        (name, format!("{:.4}{noise} ({})", figure.value, federated.label(figure)))
    });
    figures.collect()
}

/// Returns one line per class if there are few classes, and otherwise one line of means.
fn class_lines(classes: &[ClassReport]) -> Vec<(String, String)> {
    let percent = |share: Option<f64>| table::or_dash(share, table::percent);
    let area = |area: Option<f64>| table::or_dash(area, |area| format!("{area:.4}"));
    let each = |class: &ClassReport| {
        let [sensitivity, specificity, f1] =
            [class.rates.sensitivity, class.rates.specificity, class.rates.f1].map(percent);
        let text =
            format!("sensitivity {sensitivity}, specificity {specificity}, F1 {f1}, AUC {}", area(class.auc));
        (format!("class {}", class.name), text)
    };
    match classes.len() {
        0 => Vec::new(),
        1..=SHOWN => classes.iter().map(each).collect(),
        many => {
            let f1 = macro_average(classes, |class| class.rates.f1);
            let auc = macro_average(classes, |class| class.auc);
            let text = format!("F1 {}, AUC {} on average over {many}", percent(f1), area(auc));
            vec![("classes".to_owned(), text)]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmeasured_values_are_omitted() {
        let summary = json!({
            "point": "lr=0.1", "accuracy": null, "loss": 0.5, "ece": null, "client_accuracy": null, "epsilon": null,
            "eval_metrics": {"mae": 2.25, "r2": 0.5}, "seconds": 1.5, "bytes_up": 7, "by_class": [],
            "model_digest": "d1", "model_file": "m", "metrics_file": "l", "plot_file": null,
        });
        let text = text(&summary);
        let names: Vec<&str> = text.lines().map(|line| line.split("  ").next().unwrap()).collect();
        assert_eq!(names, ["loss", "mae", "r2", "traffic", "time", "digest", "model", "metrics"]);
        assert!(!text.contains('–'), "{text}");
        assert_eq!(line(&summary), "lr=0.1  mae 2.2500  1.5 s  ");
    }

    #[test]
    fn the_time_of_a_resumed_simulation_notes_the_excluded_rounds() {
        for (mut summary, want) in [
            (json!({"resumed": 0}), "1.5 s"),
            (json!({"resumed": 1}), "1.5 s without the first round"),
            (json!({"resumed": 40}), "1.5 s without the first 40 rounds"),
            (json!({"resumed": "finished", "resumed_rounds": 40}), "1.5 s without the first 40 rounds"),
        ] {
            summary["seconds"] = json!(1.5);
            assert_eq!(time(&summary), want);
        }
    }

    #[test]
    fn per_class_metrics_are_listed_by_name_for_few_classes() {
        let class = |name: &str| {
            json!({"name": name, "examples": 8, "sensitivity": 0.75, "specificity": 0.9, "precision": 0.6, "f1": 0.5,
                "auc": 0.875})
        };
        let text = text(&json!({"accuracy": 0.5, "by_class": [class("healthy"), class("sick")]}));
        assert!(
            text.contains("class sick     sensitivity 75.00 %, specificity 90.00 %, F1 50.00 %, AUC 0.8750"),
            "{text}"
        );
    }
}
