//! Partitions the held-out examples among simulated clients, or among workers that share a data set.

use super::partition;
use crate::{ClientKeys, DataError, Dataset};
use spec::PartitionSpec;
use std::collections::BTreeMap;

/// Partitions `held_out` among the clients that `division` creates from `train`. Returns each client's
/// example indices in ascending order.
///
/// Natural clients are evaluated on their own held-out examples, because they may differ in more than their
/// labels. Such a client may get none. Every other partition gives equal, random shards, so only the training
/// data is skewed.
///
/// # Errors
/// If the examples cannot be partitioned in this way.
pub fn partition_held_out(
    train: &Dataset,
    held_out: &Dataset,
    division: &PartitionSpec,
    clients: usize,
    seed: u64,
) -> Result<Vec<Vec<usize>>, DataError> {
    let (PartitionSpec::Natural {}, Some(known), Some(ClientKeys { names, of })) =
        (division, train.keys(), held_out.keys())
    else {
        return partition(held_out, &PartitionSpec::Iid {}, clients, seed);
    };
    let mut owners: BTreeMap<&str, usize> = BTreeMap::new();
    for (client, part) in partition(train, division, clients, seed)?.iter().enumerate() {
        owners.extend(part.iter().map(|example| (known.names[known.of[*example] as usize].as_str(), client)));
    }
    let mut parts = vec![Vec::new(); clients];
    for (example, key) in of.iter().enumerate() {
        if let Some(client) = owners.get(names[*key as usize].as_str()) {
            parts[*client].push(example);
        }
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(owners: Vec<u32>) -> Dataset {
        Dataset::from_features(1, 1, vec![0.0; owners.len()], vec![0; owners.len()], owners)
    }

    #[test]
    fn natural_clients_are_evaluated_on_their_own_examples() {
        let train = set(vec![0, 0, 0, 2, 2, 1]);
        let parts = |held_out: Dataset, division| {
            partition_held_out(&train, &held_out, &division, 3, 7)
                .unwrap()
                .iter()
                .map(Vec::len)
                .sum::<usize>()
        };
        let own =
            partition_held_out(&train, &set(vec![2, 0, 3, 2]), &PartitionSpec::Natural {}, 3, 7).unwrap();
        assert_eq!(
            own,
            [vec![1], vec![0, 3], vec![]],
            "client 1 has none, and nobody has trained on client 3's"
        );
        assert_eq!(parts(set(vec![9; 6]), PartitionSpec::Natural {}), 0);
        assert_eq!(parts(set(vec![9; 6]), PartitionSpec::Size { exponent: 1.0 }), 6);
    }
}
