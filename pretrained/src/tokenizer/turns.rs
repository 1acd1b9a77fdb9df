//! Finds the trained turns in a rendered conversation, and the parts that the template leaves out.
//!
//! If a template has `{% generation %}` marks, they decide. Otherwise an assistant's turn reaches from the end of its
//! generation prompt to where the conversation would end without the later messages. Reasoning templates rewrite a turn
//! once another follows, so those shorter texts are not always prefixes of the whole. They are then aligned at a probe,
//! which is a unique string that is temporarily appended to a message.

use super::{
    chat::{ChatTemplate, RenderedChat},
    conversation::{ASSISTANT, CallStyle, Conversation, Message, REASONING_FIELDS},
};
use crate::records::{Problem, RecordResult};
use std::{collections::BTreeSet, ops::Range};

/// A Unicode noncharacter that encloses the number of a probe.
const PROBE: char = '\u{fdd2}';

/// Inserts a probe before any trailing whitespace, which the template may trim.
fn add_probe(text: &mut String, number: usize) {
    text.insert_str(text.trim_end().len(), &format!("{PROBE}{number}{PROBE}"));
}

/// Adds a probe to a message's reasoning, and returns whether it has any.
fn probe_reasoning(message: &mut Message, number: usize) -> bool {
    let has_inline = !message.reasoning_and_answer().0.is_empty();
    if let Some(end) = message.content.rfind("</think>").filter(|_| has_inline) {
        let answer = message.content.split_off(end);
        add_probe(&mut message.content, number);
        message.content.push_str(&answer);
    }
    let mut has_field = false;
    for (_, value) in message.others.iter_mut().filter(|(key, _)| REASONING_FIELDS.contains(&key.as_str())) {
        if let Some(mut text) = value.as_str().filter(|text| !text.trim().is_empty()).map(str::to_owned) {
            add_probe(&mut text, number);
            (*value, has_field) = (text.into(), true);
        }
    }
    has_inline || has_field
}

/// Returns the length of the common start of two texts, without the start of a marker such as `<|end|>` in which they
/// differ.
fn shared_length(part: &str, whole: &str) -> usize {
    let equal =
        whole.floor_char_boundary(part.bytes().zip(whole.bytes()).take_while(|(a, b)| a == b).count());
    let is_open =
        |start: &usize| !whole[*start..equal].contains(|c: char| c.is_whitespace() || ">]".contains(c));
    whole[..equal].rfind(['<', '[']).filter(|start| equal < part.len() && is_open(start)).unwrap_or(equal)
}

/// A conversation and its text.
pub(super) struct Transcript<'a> {
    template: &'a ChatTemplate,
    chat: &'a Conversation,
    style: CallStyle,
    has_prompt: bool,
    pub(super) whole: RenderedChat,
    /// Indices of the messages whose content the template leaves out.
    omitted: Vec<usize>,
    /// Indices of the messages whose reasoning it leaves out.
    omitted_reasoning: Vec<usize>,
}

impl<'a> Transcript<'a> {
    /// Renders a conversation with its tool calls in a form that the template understands. `has_prompt` adds the
    /// start of an assistant's turn.
    pub(super) fn new(
        template: &'a ChatTemplate,
        chat: &'a Conversation,
        has_prompt: bool,
    ) -> RecordResult<Self> {
        let attempt = |has_text_arguments: bool| {
            let with = |has_null_content| {
                Self::with_style(
                    template,
                    chat,
                    CallStyle { has_text_arguments, has_null_content },
                    has_prompt,
                )
            };
            with(false).or_else(|first| with(true).map_err(|_| first))
        };
        match chat.calls().next() {
            None => Self::with_style(template, chat, CallStyle::default(), has_prompt),
            Some(call) if call.arguments.as_str().is_some() => attempt(true).or_else(|_| attempt(false)),
            Some(_) => attempt(false).or_else(|first| attempt(true).map_err(|_| first)),
        }
    }

    fn with_style(
        template: &'a ChatTemplate,
        chat: &'a Conversation,
        style: CallStyle,
        has_prompt: bool,
    ) -> RecordResult<Self> {
        let count = chat.messages.len();
        let whole = template.render(chat, style, count, has_prompt)?;
        for call in chat.calls().filter(|_| style.has_text_arguments) {
            let text = call.arguments_text()?;
            if !whole.text.contains(&text) || whole.text.contains(&serde_json::Value::from(text).to_string())
            {
                return Err(Problem::ToolCalls.into());
            }
        }
        let mut omitted: Vec<usize> =
            (0..count).filter(|at| !chat.messages[*at].content.trim().is_empty()).collect();
        let mut probed = chat.clone();
        for index in &omitted {
            add_probe(&mut probed.messages[*index].content, *index);
        }
        for (call, number) in probed.messages.iter_mut().flat_map(|message| &mut message.calls).zip(count..) {
            add_probe(&mut call.name, number);
        }
        let after_calls = count + chat.calls().count();
        let mut omitted_reasoning: Vec<usize> =
            (0..count).filter(|at| probe_reasoning(&mut probed.messages[*at], after_calls + at)).collect();
        // A template that validates names or contents may reject the probes. It then reads them.
        let found: Option<BTreeSet<usize>> =
            template.render(&probed, style, count, has_prompt).ok().map(|rendered| {
                rendered
                    .text
                    .split(PROBE)
                    .skip(1)
                    .step_by(2)
                    .filter_map(|number| number.parse().ok())
                    .collect()
            });
        let is_missing = |number: &usize| found.as_ref().is_some_and(|found| !found.contains(number));
        if (count..after_calls).any(|number| is_missing(&number)) {
            return Err(Problem::ToolCalls.into());
        }
        omitted.retain(is_missing);
        omitted_reasoning.retain(|at| is_missing(&(after_calls + at)));
        Ok(Self { template, chat, style, has_prompt, whole, omitted, omitted_reasoning })
    }

    /// Describes each part of the record that has no effect on the text.
    pub(super) fn unused(&self) -> Vec<String> {
        let messages = &self.chat.messages;
        let mut omitted: BTreeSet<String> =
            self.omitted.iter().map(|at| format!("the text of a `{}` message", messages[*at].role)).collect();
        let is_same_without = |remove: &dyn Fn(&mut Conversation)| {
            let mut chat = self.chat.clone();
            remove(&mut chat);
            let rendered = self.template.render(&chat, self.style, messages.len(), self.has_prompt);
            rendered.is_ok_and(|rendered| rendered.text == self.whole.text)
        };
        for index in &self.omitted_reasoning {
            let turn = if index + 1 == messages.len() { "the last" } else { "an earlier" };
            omitted.insert(format!("the reasoning of {turn} turn"));
        }
        let fields = messages.iter().flat_map(|message| &message.others).filter(|(key, value)| {
            value.len() != Some(0) && !(value.as_str().is_some() && REASONING_FIELDS.contains(&key.as_str()))
        });
        let keys: BTreeSet<&String> = fields.map(|(key, _)| key).collect();
        for key in keys {
            let remove = |message: &mut Message| message.others.retain(|(other, _)| other != key);
            if is_same_without(&|chat| chat.messages.iter_mut().for_each(remove)) {
                omitted.insert(format!("`{key}` of a message"));
            }
        }
        for (name, _) in &self.chat.variables {
            if is_same_without(&|chat| chat.variables.retain(|(other, _)| other != name)) {
                omitted.insert(format!("`{name}`"));
            }
        }
        let explain = |part: String| {
            format!("{part}, which the chat template ignores (`model.chat_template` sets another)")
        };
        omitted.into_iter().map(explain).chain(self.chat.unused.iter().cloned()).collect()
    }

    /// Returns the byte ranges of the trained turns. Turns after the offset `limit` may be left out.
    pub(super) fn trained_turns(&self, limit: usize) -> RecordResult<Vec<Range<usize>>> {
        let answers =
            || self.chat.messages.iter().enumerate().filter(|(_, message)| message.role == ASSISTANT);
        if answers()
            .any(|(at, message)| message.is_trained && message.calls.is_empty() && self.omitted.contains(&at))
        {
            return Err(Problem::Template.with_detail("it leaves out an answer; set `model.chat_template`"));
        }
        if self.template.has_marks {
            let mut marked = self.whole.marked.clone();
            for (index, _) in answers().filter(|(_, message)| !message.is_trained) {
                let turn = self.locate(index)?;
                marked.retain(|mark| mark.end <= turn.start || mark.start >= turn.end);
            }
            return Ok(marked);
        }
        let mut turns: Vec<Range<usize>> = Vec::new();
        for (index, _) in answers().filter(|(_, message)| message.is_trained) {
            if turns.last().is_some_and(|turn| turn.end >= limit) {
                break;
            }
            turns.push(self.locate(index)?);
        }
        Ok(turns)
    }

    fn locate(&self, index: usize) -> RecordResult<Range<usize>> {
        let (text, message) = (&self.whole.text, &self.chat.messages[index]);
        let (_, answer) = message.reasoning_and_answer();
        let end = self.boundary(index + 1, false)?;
        let start = match self.boundary(index, true) {
            // Many templates fail without messages.
            Err(_) if index == 0 => text[..end].rfind(answer).unwrap_or(end),
            start => start?,
        };
        let has_only_calls = !message.calls.is_empty() && self.omitted.contains(&index);
        let is_complete = |turn: &str| {
            (has_only_calls || turn.contains(answer))
                && message.calls.iter().all(|call| turn.contains(&call.name))
        };
        if text.get(start..end).is_some_and(is_complete) {
            Ok(start..end)
        } else {
            Err(Problem::LossMask.into())
        }
    }

    /// Returns the offset in the whole text at which its first `count` messages end, or the prompt after them.
    fn boundary(&self, count: usize, prompt: bool) -> RecordResult<usize> {
        let (whole, all) = (&self.whole.text, self.chat.messages.len());
        if count == all {
            return Ok(whole.len());
        }
        let part = self.template.render(self.chat, self.style, count, prompt)?.text;
        if whole.starts_with(&part) {
            return Ok(part.len());
        }
        let probe = format!("{PROBE}0{PROBE}");
        for index in (0..count).rev() {
            let mut probed = self.chat.clone();
            let Message { calls, content, .. } = &mut probed.messages[index];
            add_probe(calls.last_mut().map_or(content, |call| &mut call.name), 0);
            let split = |count: usize, prompt: bool| {
                let text = self.template.render(&probed, self.style, count, prompt).ok()?.text;
                text.split_once(&probe).map(|(before, after)| (before.to_owned(), after.replace(&probe, "")))
            };
            let (Some((_, ending)), Some((before, _))) = (split(count, prompt), split(all, false)) else {
                continue;
            };
            let Some(rest) = whole.strip_prefix(&before) else { continue };
            let shared = match shared_length(&ending, rest) {
                // Some templates end the last turn with another marker than the earlier ones.
                0 if !prompt && ending.starts_with('<') && rest.starts_with('<') => {
                    rest.find('>').map_or(0, |at| at + 1)
                }
                shared => shared,
            };
            return Ok(before.len() + shared);
        }
        if count == 0 { Ok(shared_length(&part, whole)) } else { Err(Problem::LossMask.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn turns(source: &str) -> RecordResult<Vec<String>> {
        let template = ChatTemplate::new(source, &BTreeMap::from([("eos_token", "</s>".to_owned())]))?;
        let messages =
            [(ASSISTANT, "a"), ("user", "a"), (ASSISTANT, "é")].map(|(role, text)| Message::new(role, text));
        let chat = Conversation { messages: messages.into(), ..Conversation::default() };
        let transcript = Transcript::new(&template, &chat, false)?;
        let turns = transcript.trained_turns(usize::MAX)?;
        Ok(turns.into_iter().map(|turn| transcript.whole.text[turn].to_owned()).collect())
    }

    #[test]
    fn turns_are_found_when_the_template_reads_the_first_message_and_appends_a_final_token() {
        let source = "{{ messages[0].role.upper() }}{% for m in messages %}<{{ m.role }}>{{ m.content }}.{% endfor %}\
                      {{ '<assistant>' if add_generation_prompt else eos_token }}";
        assert_eq!(turns(source).unwrap(), ["a.", "é.</s>"]);
    }

    #[test]
    fn generation_marks_keep_their_whitespace_control() {
        let source =
            "{% for m in messages %}<{%- generation -%}  {{ m.content }}  {%- endgeneration %}>{% endfor %}";
        assert_eq!(turns(source).unwrap(), ["a", "a", "é"]);
    }

    #[test]
    fn a_template_that_changes_the_answer_is_refused() {
        let source = "{% for m in messages %}{{ m.content | upper }}{% endfor %}";
        assert_eq!(turns(source).unwrap_err().problem, Problem::LossMask);
        assert_eq!(turns("{% generation %}.{% endgeneration %}").unwrap_err().problem, Problem::Template);
    }

    #[test]
    fn absent_tools_are_not_iterable() {
        let source = "{% for m in messages if tools is not iterable %}{{ m.content }}{% endfor %}";
        assert_eq!(turns(source).unwrap(), ["a", "é"]);
    }
}
