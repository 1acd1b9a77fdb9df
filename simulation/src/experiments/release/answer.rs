//! Derives the final answer from the noisy values. This is post-processing, so it has no privacy cost.

use super::{
    noise::NoisyRelease,
    query::{ReleaseQuery, SCALE},
};
use page::table;
use privacy::Probability;
use serde_json::{Value, json};

/// Returns the answer as JSON.
pub fn json(drawn: &NoisyRelease) -> Value {
    match &drawn.question {
        ReleaseQuery::Records | ReleaseQuery::Classes => json!(drawn.values),
        ReleaseQuery::Quantiles { quantiles, up_to, .. } => {
            let found = estimate_quantiles(&drawn.values, quantiles, up_to.get());
            let rows = quantiles.iter().zip(found);
            json!(rows.map(|(p, value)| json!({ "quantile": p, "value": value })).collect::<Vec<_>>())
        }
        ReleaseQuery::Metrics { up_to, .. } => {
            let (examples, accuracy, loss) = metrics(&drawn.values, up_to.get());
            json!({ "examples": examples, "accuracy": accuracy, "loss": loss })
        }
    }
}

/// Formats the answer as a table.
pub fn text(drawn: &NoisyRelease) -> String {
    match &drawn.question {
        ReleaseQuery::Records => table::table(&["records", "count"], &counts(drawn, |_| "all".to_owned())),
        ReleaseQuery::Classes => table::table(&["class", "count"], &counts(drawn, |at| at.to_string())),
        ReleaseQuery::Quantiles { quantiles, up_to, .. } => {
            let found = estimate_quantiles(&drawn.values, quantiles, up_to.get());
            let row = |(p, value): (&Probability, Option<f64>)| {
                vec![p.get().to_string(), table::or_dash(value, |value| format!("{value:.4}"))]
            };
            let rows: Vec<Vec<String>> = quantiles.iter().zip(found).map(row).collect();
            table::table(&["quantile", "value"], &rows)
        }
        ReleaseQuery::Metrics { up_to, .. } => {
            let (examples, accuracy, loss) = metrics(&drawn.values, up_to.get());
            table::pairs(&[
                ("examples", examples.to_string()),
                ("accuracy", table::or_dash(accuracy, table::percent)),
                ("loss", table::or_dash(loss, |loss| format!("{loss:.4}"))),
            ])
        }
    }
}

fn counts(drawn: &NoisyRelease, name: impl Fn(usize) -> String) -> Vec<Vec<String>> {
    drawn.values.iter().enumerate().map(|(at, value)| vec![name(at), value.to_string()]).collect()
}

/// Estimates quantiles from a noisy histogram by interpolating within bins.
///
/// Noise can make counts negative, so the cumulative counts are first made monotonic. A quantile is `None` if
/// no cumulative count is positive.
fn estimate_quantiles(counts: &[i64], quantiles: &[Probability], up_to: f64) -> Vec<Option<f64>> {
    let mut sum = 0;
    let running = counts.iter().scan(0_i64, |most, count| {
        sum += count;
        *most = (*most).max(sum);
        Some(*most)
    });
    let below: Vec<i64> = running.collect();
    let all = below.last().copied().unwrap_or(0);
    let width = up_to / counts.len().max(1) as f64;
    let at = |p: &Probability| {
        let wanted = p.get() * all as f64;
        let bin = below.iter().position(|below| *below as f64 >= wanted)?;
        let before = if bin == 0 { 0 } else { below[bin - 1] };
        let inside = (wanted - before as f64) / (below[bin] - before).max(1) as f64;
        Some((bin as f64 + inside.clamp(0.0, 1.0)) * width)
    };
    quantiles.iter().map(|p| at(p).filter(|_| all > 0)).collect()
}

/// Returns the number of records, the accuracy and the mean loss.
fn metrics(sums: &[i64], up_to: f64) -> (i64, Option<f64>, Option<f64>) {
    let at = |index: usize| sums.get(index).copied().unwrap_or(0) as f64 / SCALE as f64;
    let records = at(0);
    let mean = |sum: f64, most: f64| (records >= 1.0).then(|| (sum / records).clamp(0.0, 1.0) * most);
    (records.round().max(0.0) as i64, mean(at(1), 1.0), mean(at(2), up_to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_follow_the_counts_and_stay_ordered_under_noise() {
        let p = |p: f64| Probability::new(p).unwrap();
        let at = |counts: &[i64], of: f64| estimate_quantiles(counts, &[p(of)], 4.0)[0];
        assert_eq!(at(&[10, 10, 10, 10], 0.5), Some(2.0));
        assert_eq!(at(&[0, 0, 40, 0], 0.25), Some(2.25));
        assert_eq!(at(&[0, 20, -30, 20], 1.0), Some(2.0));
        assert_eq!(at(&[-3, -5, 1, 0], 0.5), None);
        let many = estimate_quantiles(&[5, -9, 8, 3, -1, 7], &[p(0.1), p(0.5), p(0.9)], 1.0);
        assert!(many.windows(2).all(|two| two[0] <= two[1]), "{many:?}");
    }

    #[test]
    fn metrics_are_means_and_stay_in_their_bounds() {
        let (examples, accuracy, loss) = metrics(&[100 * SCALE, 75 * SCALE, 20 * SCALE], 5.0);
        assert_eq!((examples, accuracy, loss), (100, Some(0.75), Some(1.0)));
        assert_eq!(metrics(&[SCALE / 3, 9 * SCALE, 0], 5.0), (0, None, None));
        assert_eq!(metrics(&[2 * SCALE, -SCALE, 9 * SCALE], 5.0), (2, Some(0.0), Some(5.0)));
    }
}
