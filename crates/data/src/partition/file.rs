//! Reads a published partition from a file, which gives either each example's client or each client's
//! examples.

use super::{ExampleGroup, PartitionRequest};
use crate::{DataError, table::decode};
use spec::PartitionSpec;
use std::collections::BTreeMap;

/// Maximum file size in bytes. It allows a hundred million examples with short client names.
const BYTES_MAX: u64 = 1 << 30;

/// Returns the BLAKE3 hash of the partition file. Returns `None` if the partition uses no file or the file is
/// unreadable.
pub fn partition_file_digest(spec: Option<&PartitionSpec>) -> Option<String> {
    let Some(PartitionSpec::File { path }) = spec else { return None };
    let mut hash = blake3::Hasher::new();
    hash.update_reader(std::fs::File::open(path).ok()?).ok()?;
    Some(hash.finalize().to_hex()[..16].to_owned())
}

/// Reads a partition file.
///
/// JSON files hold zero-based example indices, as `{"name": [0, 5, …], …}` or `[[0, 5, …], …]`. Indices may
/// repeat, as in partitions sampled with replacement. Text files hold one client name per line, in the order
/// of the training examples. An empty line excludes its example.
pub(super) fn read_partition_file(
    job: &PartitionRequest<'_>,
    path: &str,
) -> Result<Vec<ExampleGroup>, DataError> {
    let refuse = |problem: String| job.refuse(format!("{path}: {problem}"));
    let size = std::fs::metadata(path).map_err(|error| refuse(error.to_string()))?.len();
    if size > BYTES_MAX {
        return Err(refuse(format!("{size} bytes, expected at most {BYTES_MAX}")));
    }
    let bytes = std::fs::read(path).map_err(|error| refuse(error.to_string()))?;
    let (text, _) = decode(bytes, None).map_err(|refusal| refuse(refusal.to_string()))?;
    // Old Macs end lines with CR alone.
    let text = if text.contains('\n') { text } else { text.replace('\r', "\n") };
    let text = text.as_str();
    let mut groups = if text.trim_start().starts_with('{') {
        let named: BTreeMap<String, Vec<usize>> =
            serde_json::from_str(text).map_err(|error| refuse(error.to_string()))?;
        let group = |(name, examples)| ExampleGroup { name, examples };
        named.into_iter().map(group).collect::<Vec<_>>()
    } else if text.trim_start().starts_with('[') {
        let listed: Vec<Vec<usize>> =
            serde_json::from_str(text).map_err(|error| refuse(error.to_string()))?;
        listed.into_iter().map(|examples| ExampleGroup { name: String::new(), examples }).collect()
    } else {
        // An empty line excludes an example, but empty lines after the last example are ignored.
        let all = text.lines().count();
        let used = text.trim_end().lines().count();
        let examples = job.dataset.len();
        let lines = if (used..=all).contains(&examples) { examples } else { used };
        if lines != examples {
            return Err(refuse(format!(
                "{lines} lines for {examples} training examples; expected a client's name for each, without a header"
            )));
        }
        if let Some(line) = text.lines().find(|line| line.contains([',', ';', '\t'])) {
            let line: String = line.chars().take(40).collect();
            return Err(refuse(format!("`{line}`; expected a client's name alone in each line")));
        }
        by_line(text, examples)
    };
    let examples = job.dataset.len();
    if let Some(example) = groups.iter().flat_map(|group| &group.examples).find(|at| **at >= examples) {
        let last = examples.saturating_sub(1);
        return Err(refuse(format!("names example {example}, the data end with {last}")));
    }
    groups.retain(|group| !group.examples.is_empty());
    Ok(groups)
}

/// Groups the examples by client name, in order of first appearance.
fn by_line(text: &str, examples: usize) -> Vec<ExampleGroup> {
    let mut places = BTreeMap::new();
    let mut groups = Vec::new();
    let names = text.lines().take(examples).map(str::trim).enumerate();
    for (example, name) in names.filter(|(_, name)| !name.is_empty()) {
        let at = *places.entry(name).or_insert(groups.len());
        if at == groups.len() {
            groups.push(ExampleGroup { name: name.to_owned(), examples: Vec::new() });
        }
        groups[at].examples.push(example);
    }
    groups
}
