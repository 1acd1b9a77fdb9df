//! The limits of a catalogue entry, which a site checks before it publishes and the coordinator before it stores.

use crate::v1::CatalogueEntry;

/// The most entries of one site.
pub const ENTRIES_MAX: usize = 64;
/// The largest size of one site's entries together, in bytes. They are sent as one message.
pub const SITE_BYTES: usize = 512 << 10;
const DESCRIPTION_CHARS: usize = 2_000;
const COLUMNS_MAX: usize = 5_000;
const NAME_CHARS: usize = 256;

/// A limit of the catalogue that entries exceed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{count} {what}, but the catalogue takes at most {limit}")]
pub struct CatalogueLimit {
    count: usize,
    limit: usize,
    what: &'static str,
}

/// Checks all entries of one site.
///
/// # Errors
/// Names the first limit that is exceeded.
pub fn check(entries: &[CatalogueEntry]) -> Result<(), CatalogueLimit> {
    let at_most = |count: usize, limit: usize, what: &'static str| {
        if count <= limit { Ok(()) } else { Err(CatalogueLimit { count, limit, what }) }
    };
    at_most(entries.len(), ENTRIES_MAX, "entries of one site")?;
    for entry in entries {
        at_most(entry.description.chars().count(), DESCRIPTION_CHARS, "characters in a description")?;
        at_most(entry.columns.len(), COLUMNS_MAX, "columns")?;
        let columns = entry.columns.iter().flat_map(|column| [&column.name, &column.kind]);
        for name in columns.chain([&entry.dataset]).chain(&entry.analyses).chain(&entry.projects) {
            at_most(name.chars().count(), NAME_CHARS, "characters in a name")?;
        }
    }
    at_most(entries.iter().map(prost::Message::encoded_len).sum(), SITE_BYTES, "bytes from one site")
}
