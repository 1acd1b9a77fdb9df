//! A conversation in the one form that all data layouts are converted to, and its form for a chat template.

use super::filters::json_text;
use minijinja::{Error, ErrorKind, Value};

pub(crate) const ASSISTANT: &str = "assistant";
/// The names of a message's reasoning. As in transformers, templates find it under both of the first two.
pub(super) const REASONING_FIELDS: [&str; 3] = ["reasoning_content", "thinking", "reasoning"];

#[derive(Debug, Clone, Default)]
pub(crate) struct Conversation {
    pub(crate) messages: Vec<Message>,
    /// Further variables of the template, such as `tools`.
    pub(crate) variables: Vec<(String, Value)>,
    /// Descriptions of the record's parts that were not read.
    pub(crate) unused: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Message {
    pub(crate) role: String,
    pub(crate) content: String,
    pub(crate) calls: Vec<ToolCall>,
    /// Further fields, such as `reasoning_content`, which the template receives unchanged.
    pub(crate) others: Vec<(String, Value)>,
    /// Whether the loss covers this message.
    pub(crate) is_trained: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct ToolCall {
    pub(crate) id: Option<Value>,
    pub(crate) name: String,
    /// An object, or its JSON text.
    pub(crate) arguments: Value,
}

/// How a template expects a message with tool calls.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CallStyle {
    pub(super) has_text_arguments: bool,
    /// Whether an empty content is null.
    pub(super) has_null_content: bool,
}

impl Conversation {
    /// Creates a conversation that ends with the user's message.
    pub(crate) fn from_prompt(system: Option<&str>, user: &str) -> Self {
        let turns = system.map(|system| ("system", system)).into_iter().chain([("user", user)]);
        Self {
            messages: turns.map(|(role, content)| Message::new(role, content)).collect(),
            ..Self::default()
        }
    }

    pub(super) fn calls(&self) -> impl Iterator<Item = &ToolCall> {
        self.messages.iter().flat_map(|message| &message.calls)
    }
}

impl Message {
    pub(crate) fn new(role: &str, content: impl Into<String>) -> Self {
        let is_trained = role == ASSISTANT;
        Self {
            role: role.to_owned(),
            content: content.into(),
            calls: Vec::new(),
            others: Vec::new(),
            is_trained,
        }
    }

    /// Splits the content into the reasoning that `<think>` encloses and the answer, both trimmed.
    pub(super) fn reasoning_and_answer(&self) -> (&str, &str) {
        let (reasoning, answer) = self.content.rsplit_once("</think>").unwrap_or(("", &self.content));
        (reasoning.trim().trim_start_matches("<think>").trim(), answer.trim())
    }

    pub(super) fn to_value(&self, style: CallStyle) -> Result<Value, Error> {
        let is_null = style.has_null_content && self.content.is_empty() && !self.calls.is_empty();
        let content = Value::from((!is_null).then_some(self.content.as_str()));
        let mut members = vec![("role", Value::from(&self.role)), ("content", content)];
        if !self.calls.is_empty() {
            members.push((
                "tool_calls",
                self.calls.iter().map(|call| call.to_value(style)).collect::<Result<_, _>>()?,
            ));
        }
        members.extend(self.others.iter().map(|(key, value)| (key.as_str(), value.clone())));
        let field = |name: &&str| self.others.iter().find(|(key, _)| key == name);
        if let Some((_, reasoning)) = REASONING_FIELDS.iter().find_map(field) {
            let absent = REASONING_FIELDS[..2].iter().filter(|name| field(name).is_none());
            members.extend(absent.map(|name| (*name, reasoning.clone())));
        }
        Ok(Value::from_pairs(members))
    }
}

impl ToolCall {
    pub(super) fn arguments_text(&self) -> Result<String, Error> {
        self.arguments.as_str().map_or_else(|| json_text(&self.arguments), |text| Ok(text.to_owned()))
    }

    fn to_value(&self, style: CallStyle) -> Result<Value, Error> {
        let arguments = match self.arguments.as_str() {
            _ if style.has_text_arguments => Value::from(self.arguments_text()?),
            Some(text) => serde_json::from_str(text).map_err(|error| {
                Error::new(
                    ErrorKind::InvalidOperation,
                    format!("the `arguments` of a tool call are not JSON: {error}"),
                )
            })?,
            None => self.arguments.clone(),
        };
        let function = Value::from_pairs([("name", Value::from(&self.name)), ("arguments", arguments)]);
        let id = self.id.clone().map(|id| ("id", id));
        Ok(Value::from_pairs(
            id.into_iter().chain([("type", Value::from("function")), ("function", function)]),
        ))
    }
}
