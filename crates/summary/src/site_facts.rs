//! What a site reports about its data and its code. Workers and peers send the same JSON.

use crate::Fact;
use causes::{Cause, Code, Note, RowTally};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most causes, notes, columns of a note and versions of the code that are kept from one site.
const ITEMS_MAX: usize = 16;
/// The most characters in a name or a digest.
const TEXT_CHARS: usize = 100;

/// The facts of one site. `Known(None)` means that a fact does not apply, as rows do not to a custom model.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteFacts {
    /// The rows of its table. Unless it leaves rows out, it reports only those that it trains on.
    pub rows: Fact<Option<RowTally>>,
    /// The records that a pretrained model cannot use in full.
    pub records: Option<RecordLosses>,
    /// The warnings about its data.
    pub notes: Fact<Vec<SiteNote>>,
    /// The keys of the run that its model's own training code does not receive.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreceived_keys: Vec<String>,
    /// It is known if the site's policy allows the full profile for the comparison of sites.
    pub profile: Fact<()>,
    /// Whether its owner has named a person column. It does not depend on the records.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_people: bool,
    /// Whether its initial weights may have been trained on the run's held-out rows. It follows from their file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_other_split: bool,
    /// The kind of device that its model computes on, if its policy allows `notes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    /// The digests of a custom model's code: one for each version that the site has used in the run.
    pub code: Fact<Vec<String>>,
    /// The hash of its class numbers.
    pub classes: Fact<Option<String>>,
    /// The digest of the frozen parameters.
    pub frozen: Fact<Option<String>>,
    /// The digest of the buffers that are not sent. They may have been computed from the data.
    pub buffers: Fact<Option<String>>,
}

/// The numbers of records that are used, left out and truncated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordLosses {
    /// The records that are trained on.
    pub used: u64,
    /// The records that are left out.
    pub dropped: u64,
    /// The records among `used` that exceed the token limit.
    pub truncated: u64,
}

impl RecordLosses {
    /// Returns the sentence about a site with these losses, if there are any.
    pub fn describe(self, site: &str) -> Option<String> {
        let losses = [("leaves out", self.dropped), ("truncates", self.truncated)];
        let losses: Vec<String> = losses
            .iter()
            .filter(|(_, count)| *count > 0)
            .map(|(verb, count)| format!("{verb} {count}"))
            .collect();
        let all = self.used.saturating_add(self.dropped);
        (!losses.is_empty()).then(|| format!("{site} {} of {all} training records", losses.join(" and ")))
    }
}

/// A warning without its sentence, which may quote cells.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SiteNote {
    /// The name of the code.
    pub code: String,
    /// The columns of the run that it concerns.
    #[serde(default)]
    pub columns: Vec<String>,
}

impl SiteNote {
    /// Returns the warning, with the description of its code as the sentence.
    pub fn to_note(&self) -> Note {
        let code = Code::from_name(&self.code).unwrap_or(Code::DataSuspect);
        Note::warning(code, "").in_columns(&self.columns).generalised()
    }
}

impl SiteFacts {
    /// Serialises the facts.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Takes in a later report of the same site, and bounds its size. A fact that the report lacks stays as it was.
    pub fn update(&mut self, later: Self) {
        fn replace<T>(fact: &mut Fact<T>, later: Fact<T>) {
            if later.reason() != Some(crate::Reason::NotReported) {
                *fact = later;
            }
        }
        let Self {
            rows,
            records,
            notes,
            unreceived_keys,
            profile,
            has_people,
            has_other_split,
            device,
            mut code,
            classes,
            frozen,
            buffers,
        } = later;
        if let (Fact::Known(earlier), Fact::Known(digests)) = (&self.code, &mut code) {
            digests.retain(|digest| !earlier.contains(digest));
            digests.splice(0..0, earlier.iter().cloned());
        }
        self.has_people |= has_people;
        self.has_other_split |= has_other_split;
        if !unreceived_keys.is_empty() {
            self.unreceived_keys = unreceived_keys;
        }
        self.records = records.or(self.records);
        self.device = device.or(self.device.take());
        replace(&mut self.rows, rows);
        replace(&mut self.notes, notes);
        replace(&mut self.profile, profile);
        replace(&mut self.code, code);
        replace(&mut self.classes, classes);
        replace(&mut self.frozen, frozen);
        replace(&mut self.buffers, buffers);
        self.shorten();
    }

    fn shorten(&mut self) {
        self.unreceived_keys.truncate(ITEMS_MAX);
        let mut texts: Vec<&mut String> = self.unreceived_keys.iter_mut().chain(&mut self.device).collect();
        if let Fact::Known(Some(rows)) = &mut self.rows {
            rows.left_out.truncate(ITEMS_MAX);
            texts.extend(rows.left_out.iter_mut().flat_map(|part| [&mut part.code, &mut part.column]));
        }
        if let Fact::Known(notes) = &mut self.notes {
            notes.retain(|note| Cause::parse(&note.code, &BTreeMap::new()).is_some());
            notes.truncate(ITEMS_MAX);
            for note in notes {
                note.columns.truncate(ITEMS_MAX);
                texts.extend(&mut note.columns);
            }
        }
        if let Fact::Known(digests) = &mut self.code {
            digests.truncate(ITEMS_MAX);
            texts.extend(digests);
        }
        for fact in [&mut self.classes, &mut self.frozen, &mut self.buffers] {
            if let Fact::Known(Some(digest)) = fact {
                texts.push(digest);
            }
        }
        for text in texts {
            *text = text.chars().take(TEXT_CHARS).collect();
        }
    }
}
