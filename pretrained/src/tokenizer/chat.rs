//! Renders chat templates as transformers does.

use super::{
    conversation::{CallStyle, Conversation},
    filters::{strftime_now, to_json},
};
use minijinja::{Environment, Error, ErrorKind, Value, syntax::SyntaxConfig};
use std::{collections::BTreeMap, ops::Range};

const TEMPLATE: &str = "chat template";
/// Unicode noncharacters that enclose the output of a `generation` block.
const TURN_START: char = '\u{fdd0}';
const TURN_END: char = '\u{fdd1}';
/// Maximum number of instructions for one conversation, so that a faulty template cannot run for ever.
const INSTRUCTIONS_MAX: u64 = 20_000_000;
/// Maximum size of a rendered conversation, in bytes. The tokenizer needs about a hundred times as much.
const TEXT_MAX: usize = 8 << 20;

/// The text of a conversation.
#[derive(Debug)]
pub(super) struct RenderedChat {
    pub(super) text: String,
    /// Byte ranges that the template marks as the assistant's.
    pub(super) marked: Vec<Range<usize>>,
}

#[derive(Debug)]
pub(super) struct ChatTemplate {
    environment: Environment<'static>,
    /// Whether the template has `{% generation %}` blocks.
    pub(super) has_marks: bool,
}

impl ChatTemplate {
    /// Compiles a template. `named_tokens` become variables such as `eos_token`.
    pub(super) fn new(source: &str, named_tokens: &BTreeMap<&'static str, String>) -> Result<Self, Error> {
        let mut environment = Environment::new();
        environment.set_syntax(SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()?);
        environment.set_fuel(Some(INSTRUCTIONS_MAX));
        environment.set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
        environment.add_function("raise_exception", |message: String| -> Result<Value, Error> {
            Err(Error::new(ErrorKind::InvalidOperation, message))
        });
        // A template that tests for the function has a fixed date of its own.
        if !["strftime_now is ", "if strftime_now %", "if strftime_now else"]
            .iter()
            .any(|test| source.contains(test))
        {
            environment.add_function("strftime_now", strftime_now);
        }
        // minijinja can iterate over none, but Python cannot.
        environment.add_test("iterable", |value: &Value| !value.is_none() && value.try_iter().is_ok());
        environment.add_filter("tojson", to_json);
        environment.add_filter("mark_turn", |text: String| format!("{TURN_START}{text}{TURN_END}"));
        for (role, token) in named_tokens {
            environment.add_global(*role, token.as_str());
        }
        let rewritten = replace_generation_tags(source);
        let has_marks = rewritten != source;
        environment.add_template_owned(TEMPLATE, rewritten)?;
        Ok(Self { environment, has_marks })
    }

    /// Renders the first `count` messages, followed by the start of an assistant's turn if `prompt` is set.
    pub(super) fn render(
        &self,
        chat: &Conversation,
        style: CallStyle,
        count: usize,
        prompt: bool,
    ) -> Result<RenderedChat, Error> {
        let messages = chat.messages[..count].iter().map(|message| message.to_value(style));
        let mut context = BTreeMap::from([
            ("messages", messages.collect::<Result<Value, _>>()?),
            ("tools", Value::from(())),
            ("documents", Value::from(())),
            ("add_generation_prompt", Value::from(prompt)),
        ]);
        context.extend(chat.variables.iter().map(|(name, value)| (name.as_str(), value.clone())));
        let text = self.environment.get_template(TEMPLATE)?.render(Value::from_pairs(context))?;
        if text.len() > TEXT_MAX {
            return Err(Error::new(
                ErrorKind::InvalidOperation,
                format!("the text is larger than {} MiB", TEXT_MAX >> 20),
            ));
        }
        if !self.has_marks {
            return Ok(RenderedChat { text, marked: Vec::new() });
        }
        let mut rendered = RenderedChat { text: String::with_capacity(text.len()), marked: Vec::new() };
        let mut start = 0;
        for character in text.chars() {
            match character {
                TURN_START => start = rendered.text.len(),
                TURN_END => rendered.marked.push(start..rendered.text.len()),
                other => rendered.text.push(other),
            }
        }
        Ok(rendered)
    }
}

/// Replaces the `generation` blocks of transformers with filter blocks, keeping their whitespace control.
fn replace_generation_tags(source: &str) -> String {
    let replace = |part: &str| {
        let tag = part.split_once("%}").map_or("", |(tag, _)| tag);
        match tag.trim_matches(|c: char| c.is_whitespace() || c == '-' || c == '+') {
            "generation" => part.replacen("generation", "filter mark_turn", 1),
            "endgeneration" => part.replacen("endgeneration", "endfilter", 1),
            _ => part.to_owned(),
        }
    };
    source.split("{%").map(replace).collect::<Vec<_>>().join("{%")
}
