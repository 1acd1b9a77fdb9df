//! Why a table or text is not read, in two texts: one for its owner, and one without any cell, for everybody else.

/// Why a table or text is not read, and the key of its configuration that would decide it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The key, or what the file is: `damaged`.
    pub key: &'static str,
    /// Text for the owner of the file: may quote cells.
    pub text: String,
    /// Place of the fault, without a cell.
    place: Option<String>,
}

impl Refusal {
    pub(super) fn new(key: &'static str, text: impl Into<String>) -> Self {
        Self { key, text: text.into(), place: None }
    }

    /// Adds what may be told outside of the site: a line, the name of a column, what was expected.
    pub(super) fn at(self, place: impl Into<String>) -> Self {
        Self { place: Some(place.into()), ..self }
    }

    /// Text that other machines may see.
    pub fn without_cells(&self) -> String {
        self.place.clone().unwrap_or_else(|| {
            format!("the file is not read as it is (`{}`); the log of its owner says why", self.key)
        })
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.text)
    }
}
