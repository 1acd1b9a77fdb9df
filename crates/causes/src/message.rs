//! Messages with arguments, and their reduction to what may leave a site.

use crate::{Cause, Code};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The argument that holds a whole sentence. It takes precedence over the sentences of the code.
const TEXT: &str = "text";

/// Who may read an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Visibility {
    Public,
    /// The value occurs in the records of at least this many people.
    SharedBy(u64),
    Local,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Argument {
    name: &'static str,
    value: String,
    visibility: Visibility,
}

/// A failure, a decline or a note that has no text yet.
///
/// It can be neither serialised nor formatted with `{}`. [`Self::disclose`] is the only way to get a [`Cause`] from it,
/// and that method never reads a local argument.
///
/// ```compile_fail
/// let text = causes::Message::new(causes::Code::UnknownClass).local("place", "line 7").to_string();
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Message {
    code: Code,
    arguments: Vec<Argument>,
}

impl Message {
    /// Starts a message that is rendered from the sentences of `code`.
    pub fn new(code: Code) -> Self {
        Self { code, arguments: Vec::new() }
    }

    /// Creates a message from a finished sentence, such as that of a released error type. All of it is public.
    pub fn from_text(code: Code, text: impl fmt::Display) -> Self {
        Self::new(code).public(TEXT, text)
    }

    /// Adds an argument that leaves the site unless the site hides the whole message.
    pub fn public(self, name: &'static str, value: impl fmt::Display) -> Self {
        self.with(name, value, Visibility::Public)
    }

    /// Adds a value that the records of at least `people` people share. A site with a higher minimum withholds it.
    pub fn shared_by(self, people: u64, name: &'static str, value: impl fmt::Display) -> Self {
        self.with(name, value, Visibility::SharedBy(people))
    }

    /// Adds an argument that never leaves the site, such as a cell or a path.
    pub fn local(self, name: &'static str, value: impl fmt::Display) -> Self {
        self.with(name, value, Visibility::Local)
    }

    fn with(mut self, name: &'static str, value: impl fmt::Display, visibility: Visibility) -> Self {
        self.arguments.push(Argument { name, value: value.to_string(), visibility });
        self
    }

    /// Returns the kind of failure.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Returns the most detailed sentence, for the log of the site's owner.
    pub fn local_text(&self) -> String {
        render(self.code, &self.arguments.iter().collect::<Vec<_>>()).text
    }

    /// Selects the arguments that may leave a site whose figures must describe `min_people` people, and then renders them.
    pub fn disclose(&self, min_people: u64) -> PublicMessage {
        let is_allowed = |argument: &&Argument| match argument.visibility {
            Visibility::Public => true,
            Visibility::SharedBy(people) => people >= min_people,
            Visibility::Local => false,
        };
        render(self.code, &self.arguments.iter().filter(is_allowed).collect::<Vec<_>>())
    }

    /// Renders the message from its public arguments alone.
    pub fn into_public(self) -> PublicMessage {
        self.disclose(u64::MAX)
    }
}

/// Renders the first sentence of `code` for which all arguments are given, or else the description of the code. The cause
/// gets only the arguments of that sentence, so it never reveals more than the text in a site's disclosure record.
fn render(code: Code, arguments: &[&Argument]) -> PublicMessage {
    let value = |name: &str| Some(arguments.iter().find(|argument| argument.name == name)?.value.as_str());
    if let Some(text) = value(TEXT) {
        return PublicMessage::new(code, text);
    }
    let fill = |sentence: &&str| {
        let mut message = PublicMessage::new(code, "");
        for (literal, name) in parts(sentence) {
            message.text.push_str(literal);
            if let Some(name) = name {
                message.text.push_str(value(name)?);
                message.cause = message.cause.with(name, value(name)?);
            }
        }
        Some(message)
    };
    code.sentences().iter().find_map(fill).unwrap_or_else(|| PublicMessage::new(code, code.description()))
}

/// Splits a sentence into literal texts, each with the name of the argument that follows it.
pub(crate) fn parts(sentence: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    sentence
        .split('}')
        .map(|part| part.split_once('{').map_or((part, None), |(text, name)| (text, Some(name))))
}

/// A sentence that may be sent to other machines, and its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicMessage {
    /// The sentence for people.
    pub text: String,
    /// The code and the arguments that the sentence names.
    pub cause: Cause,
}

impl PublicMessage {
    /// Creates a message from a finished sentence that does not depend on a site's records.
    pub fn new(code: Code, text: impl fmt::Display) -> Self {
        Self { text: text.to_string(), cause: code.into() }
    }
}

impl fmt::Display for PublicMessage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unknown_class() -> Message {
        Message::new(Code::UnknownClass)
            .local("place", "line 7")
            .shared_by(5, "class", "ebola")
            .public("classes", "flu, cold")
    }

    fn names(message: &PublicMessage) -> Vec<&str> {
        message.cause.arguments().keys().map(String::as_str).collect()
    }

    #[test]
    fn only_the_local_text_has_local_arguments() {
        assert!(unknown_class().local_text().starts_with("line 7: class `ebola` is not one of flu, cold"));
        for minimum in [0, 5, 6, u64::MAX] {
            assert!(!format!("{:?}", unknown_class().disclose(minimum)).contains("line 7"));
        }
    }

    #[test]
    fn a_site_with_a_higher_minimum_withholds_a_shared_value() {
        let allowed = unknown_class().disclose(5);
        assert_eq!(allowed.text, "class `ebola` is not one of flu, cold: correct it or set `classes`");
        assert_eq!(names(&allowed), ["class", "classes"]);
        for withheld in [unknown_class().disclose(6), unknown_class().into_public()] {
            assert!(!withheld.text.contains("ebola"), "{withheld}");
            assert_eq!(names(&withheld), ["classes"]);
        }
    }

    #[test]
    fn a_cause_has_no_argument_that_its_sentence_lacks() {
        assert_eq!(names(&unknown_class().public("rows", 12).disclose(5)), ["class", "classes"]);
        assert!(names(&Message::from_text(Code::DataUnusable, "no file").into_public()).is_empty());
    }

    #[test]
    fn a_message_without_enough_public_arguments_is_the_description_of_its_code() {
        let message = Message::new(Code::UnknownClass).local("classes", "flu").into_public();
        assert_eq!(message, PublicMessage::new(Code::UnknownClass, Code::UnknownClass.description()));
    }

    #[test]
    fn a_value_that_looks_like_a_placeholder_is_not_replaced() {
        let message = Message::new(Code::UnknownClass).local("class", "ebola").public("classes", "{class}");
        assert!(message.into_public().text.contains("not one of {class}:"));
    }
}
