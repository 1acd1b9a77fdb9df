//! Clients that are excluded from training, either for an unlearning experiment or to evaluate on unseen
//! clients.

use algorithms::seed;
use spec::RunSpec;
use std::collections::BTreeSet;

/// Zero-based indices of the excluded clients.
pub(super) type ExcludedClients = BTreeSet<usize>;

/// Samples the held-out clients with the partition seed. If any are requested, selects at least one but never
/// all.
pub(super) fn held_out(spec: &RunSpec, clients: usize) -> ExcludedClients {
    let share = spec.evaluation.held_out_clients;
    if share == 0.0 {
        return ExcludedClients::new();
    }
    let count = ((share * clients as f64).round() as usize).max(1).min(clients.saturating_sub(1));
    let mut order: Vec<usize> = (0..clients).collect();
    order.sort_by_key(|client| seed::derive(spec.partition_seed(), "held-out client", &[*client as u64]));
    order.into_iter().take(count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_clients_are_held_out_as_the_run_says() {
        let of = |keys: &str, clients| {
            let text = format!(
                "name='a'\nrounds=1\nmodel={{kind='linear'}}\ndata={{name='d'}}\nevaluation={{held_out_clients=0.2}}\n{keys}"
            );
            held_out(&RunSpec::from_toml(&text).unwrap(), clients)
        };
        assert_eq!([1, 2, 10, 100].map(|clients| of("", clients).len()), [0, 1, 2, 20]);
        assert_eq!(of("", 100), of("", 100));
        assert_ne!(of("", 100), of("seed=1", 100));
    }
}
