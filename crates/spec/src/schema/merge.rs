//! Merges the data descriptions that workers or peers have sent, by the name of the sender.

use super::{NegotiatedSchema, SiteDescription, negotiate_schema};
use std::collections::BTreeMap;

/// Parses and merges the descriptions that sites have sent as JSON.
///
/// # Errors
/// Returns every conflict that prevents a common schema.
pub fn merge_sent_descriptions(descriptions: BTreeMap<String, String>) -> Result<NegotiatedSchema, String> {
    let parse = |text: String| serde_json::from_str(&text).map_err(|error| error.to_string());
    merge_valid_descriptions(descriptions.into_iter().map(|(worker, text)| (worker, parse(text))))
}

/// Merges the descriptions into one schema. An invalid description is skipped without affecting the others.
///
/// # Errors
/// Returns every conflict that prevents a common schema.
pub fn merge_valid_descriptions(
    descriptions: impl Iterator<Item = (String, Result<Vec<SiteDescription>, String>)>,
) -> Result<NegotiatedSchema, String> {
    let mut sites = Vec::new();
    let mut unusable = Vec::new();
    for (worker, read) in descriptions {
        let checked = read.and_then(|descriptions| {
            descriptions.iter().try_for_each(SiteDescription::check).map_err(|error| error.to_string())?;
            Ok(descriptions)
        });
        match checked {
            Ok(descriptions) => sites.extend(descriptions),
            Err(why) => unusable.push(format!("the data description from {worker} is invalid: {why}")),
        }
    }
    if sites.is_empty() {
        return Err(unusable.join("; "));
    }
    let agreed = negotiate_schema(sites).map_err(|faults| faults.to_string())?;
    Ok(NegotiatedSchema { notes: [unusable, agreed.notes].concat(), ..agreed })
}
