//! The error for a rejected table or text. It has a detailed message for the data owner and one without cell
//! values for other machines.

use causes::Message;
use spec::escape_control_characters;

/// The reason that a table or text was rejected, and the configuration key that could resolve it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableReadError {
    /// The relevant configuration key, or an error category such as `damaged`.
    pub key: &'static str,
    /// The message for the data owner. It may quote cells.
    pub text: String,
    /// A message that is safe to send to other machines, if there is a specific one.
    place: Option<String>,
    /// The message from which both texts were rendered, if there is one.
    pub(crate) message: Option<Box<Message>>,
}

/// Returns the name that messages use for a configuration key.
pub(super) fn key_name(key: &str) -> &str {
    spec::aliases::CONFIGURATION.standard_name(key)
}

impl TableReadError {
    pub(super) fn new(key: &'static str, text: impl Into<String>) -> Self {
        Self { key, text: escape_control_characters(&text.into()), place: None, message: None }
    }

    /// Creates an error from a typed message, so that a site can filter its arguments by its own minimum. The public text
    /// cannot be filtered later, so it has only the arguments that every site allows.
    pub(super) fn from_message(key: &'static str, message: Message) -> Self {
        let public = message.clone().into_public().text;
        let error = Self::new(key, message.local_text()).with_public_message(public);
        Self { message: Some(Box::new(message)), ..error }
    }

    pub(crate) fn unsupported_format(text: String) -> Self {
        Self::new("format", text)
    }

    pub(crate) fn failed_query(text: String) -> Self {
        Self::new("query", text).with_public_message(crate::QueryError::PUBLIC_MESSAGE)
    }

    /// Sets the message that may leave the site. It may give a line, a column name and what was expected.
    pub(super) fn with_public_message(self, place: impl Into<String>) -> Self {
        Self { place: Some(escape_control_characters(&place.into())), message: None, ..self }
    }

    /// Appends a sentence to the message for the data owner.
    pub(super) fn with_advice(self, advice: &str) -> Self {
        Self { text: format!("{}; {}", self.text, escape_control_characters(advice)), ..self }
    }

    /// Returns a message that is safe to send to other machines.
    pub fn without_cells(&self) -> String {
        self.place.clone().unwrap_or_else(|| {
            format!(
                "the file was rejected (`{}`); see the data owner's log for the reason",
                key_name(self.key)
            )
        })
    }
}

impl std::fmt::Display for TableReadError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.text)
    }
}
