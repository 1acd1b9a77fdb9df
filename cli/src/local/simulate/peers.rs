//! Text summary of a decentralised simulation.

use crate::table;
use serde_json::Value;

/// Formats the summary of a decentralised simulation.
pub(super) fn format_summary(summary: &Value, peers: usize, time: &str) -> String {
    let percent = |key: &str| table::or_dash(summary[key].as_f64(), table::percent);
    let number = |key: &str| table::or_dash(summary[key].as_f64(), |v| format!("{v:.4e}"));
    let bytes = |key: &str| table::bytes(summary[key].as_u64().unwrap_or(0));
    let text = |key: &str| summary[key].as_str().unwrap_or("–").to_owned();
    // Byzantine peers are not evaluated.
    let evaluated =
        summary["peers"].as_array().into_iter().flatten().filter(|peer| peer["accuracy"].is_number()).count();
    let peers = if evaluated > 0 { evaluated } else { peers };
    let pairs = [
        (
            "accuracy",
            format!(
                "{} on average over {peers} peers, {} for the worst",
                percent("accuracy"),
                percent("worst_accuracy")
            ),
        ),
        ("consensus model", percent("consensus_accuracy")),
        (
            "consensus distance",
            format!("{} (predicted: {})", number("consensus_distance"), number("consensus_predicted")),
        ),
        ("consensus loss", table::or_dash(summary["consensus_loss"].as_f64(), |loss| format!("{loss:.4}"))),
        ("mass", table::or_dash(summary["mass"].as_f64(), |mass| mass.to_string())),
        ("traffic", format!("{} sent by all (virtual)", bytes("bytes_up"))),
        ("time", format!("{time}, memory at most {}", bytes("peak_bytes"))),
        ("digest", text("model_digest")),
        ("model", text("model_file")),
        ("metrics", text("metrics_file")),
        ("plot", text("plot_file")),
    ];
    // The first two lines are accuracies, which a regression lacks.
    table::pairs(&pairs[if summary["accuracy"].is_number() { 0 } else { 2 }..])
}
