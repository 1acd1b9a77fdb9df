//! Converts OpenAI's messages, ShareGPT, Alpaca and prompts with completions to one form of conversation.
//!
//! Values are parsed into those of the template engine, which keep the order of keys as Python does.

use super::{Problem, RecordResult, Unusable, fields::Fields, layout::Role};
use crate::tokenizer::{ASSISTANT, Conversation, Message, ToolCall};
use minijinja::{Value, value::ValueKind};

/// Variables that `chat_template_kwargs` must not replace.
const RESERVED: [&str; 4] = ["messages", "tools", "documents", "add_generation_prompt"];

/// Reads a record's conversation. For a prediction, a final answer is left out.
pub(super) fn read(fields: &Fields<'_>, is_prediction: bool) -> RecordResult<Conversation> {
    let mut chat = Conversation::default();
    if fields.layout.has(Role::Messages) {
        let messages = structured(fields, Role::Messages)?.ok_or(Problem::NoContent)?;
        add_messages(&mut chat, &messages, fields, Role::Messages)?;
        if fields.layout.has(Role::Completion) && !is_prediction {
            add_completion(&mut chat, fields, true)?;
        }
    } else {
        add_instruction(&mut chat, fields, is_prediction)?;
    }
    let is_answer = |message: &Message| message.role == ASSISTANT;
    if fields.layout.has_preferences && !chat.messages.last().is_some_and(is_answer) {
        return Err(Problem::Preferences.into());
    }
    chat.messages.pop_if(|last| is_prediction && is_answer(last));
    let is_blank = |message: &Message| message.content.trim().is_empty() && message.calls.is_empty();
    if !is_prediction && chat.messages.iter().any(|message| message.is_trained && is_blank(message)) {
        return Err(Problem::EmptyAnswer.into());
    }
    let first = chat.messages.first().ok_or(Problem::NoContent)?;
    match fields.text(Role::System)? {
        Some(system) if first.role != "system" => chat.messages.insert(0, Message::new("system", system)),
        Some(system) if first.content != system => {
            chat.unused.push("`system` next to a system message".to_owned());
        }
        _ => {}
    }
    for (role, name) in [(Role::Tools, "tools"), (Role::Documents, "documents")] {
        if let Some(value) = structured(fields, role)? {
            let objects =
                objects(&value).ok_or_else(|| invalid(&format!("`{name}` is not a list of objects")))?;
            chat.variables.push((name.to_owned(), objects.into_iter().collect()));
        }
    }
    if let Some(options) = structured(fields, Role::TemplateOptions)? {
        let Members(options) = Members::new(&options, "`chat_template_kwargs`")?;
        if let Some((name, _)) = options.iter().find(|(name, _)| RESERVED.contains(&name.as_str())) {
            return Err(invalid(&format!("`chat_template_kwargs` sets `{name}`")));
        }
        chat.variables.extend(options);
    }
    Ok(chat)
}

fn invalid(detail: &str) -> Unusable {
    Problem::InvalidMessages.with_detail(detail)
}

/// Parses a value that is stored as JSON text, as tables store nested values.
fn unpack(value: &Value) -> Value {
    value.as_str().and_then(|text| serde_json::from_str(text).ok()).unwrap_or_else(|| value.clone())
}

fn is_empty(value: &Value) -> bool {
    value.is_none() || value.len() == Some(0)
}

/// Returns a field that should hold a list or an object, unless it is empty.
fn structured(fields: &Fields<'_>, role: Role) -> RecordResult<Option<Value>> {
    let Some(json) = fields.json(role) else { return Ok(None) };
    let value: Value = serde_json::from_str(json).map_err(|error| Problem::InvalidJson.with_detail(error))?;
    Ok(Some(unpack(&value)).filter(|value| !is_empty(value)))
}

fn elements(value: &Value) -> Option<Vec<Value>> {
    value.try_iter().ok().filter(|_| value.kind() == ValueKind::Seq).map(Iterator::collect)
}

/// Reads one object or a list of them.
fn objects(value: &Value) -> Option<Vec<Value>> {
    let value = unpack(value);
    let list = elements(&value).unwrap_or_else(|| vec![value]);
    list.iter().map(|item| Some(unpack(item)).filter(|item| item.kind() == ValueKind::Map)).collect()
}

/// The members of an object that are not null and have not been read yet.
struct Members(Vec<(String, Value)>);

impl Members {
    fn new(object: &Value, what: &str) -> RecordResult<Self> {
        let keys = object.try_iter().ok().filter(|_| object.kind() == ValueKind::Map);
        let keys = keys.ok_or_else(|| invalid(&format!("{what} is not an object")))?;
        let members = keys.map(|key| (key.to_string(), object.get_item(&key).unwrap_or_default()));
        Ok(Self(members.filter(|(_, value)| !value.is_none()).collect()))
    }

    fn take(&mut self, names: &[&str]) -> Option<Value> {
        let index = names
            .iter()
            .find_map(|name| self.0.iter().position(|(key, _)| key.eq_ignore_ascii_case(name)))?;
        Some(self.0.remove(index).1)
    }
}

/// Returns a prompt or completion that consists of messages and not of text.
fn as_messages(fields: &Fields<'_>, role: Role) -> RecordResult<Option<Value>> {
    let is_nested = fields.json(role).is_some_and(|json| json.starts_with(['[', '{']));
    let is_message = |object: &Value| {
        ["role", "content"].iter().all(|key| object.get_attr(key).is_ok_and(|value| !value.is_undefined()))
    };
    Ok(structured(fields, role)?
        .filter(|value| is_nested || elements(value).is_some_and(|list| list.iter().all(is_message))))
}

fn add_instruction(chat: &mut Conversation, fields: &Fields<'_>, is_prediction: bool) -> RecordResult<()> {
    if let Some(history) = structured(fields, Role::History)? {
        add_history(chat, &history)?;
    }
    let input = fields.text(Role::Input)?;
    let prompt = as_messages(fields, Role::Prompt)?;
    if let Some(messages) = &prompt {
        add_messages(chat, messages, fields, Role::Prompt)?;
        chat.messages.iter_mut().for_each(|message| message.is_trained = false);
        chat.unused.extend(input.map(|_| "the input next to a list of messages".to_owned()));
    } else {
        let parts: Vec<String> =
            [fields.text(Role::Prompt)?, fields.text(Role::Text)?, input].into_iter().flatten().collect();
        if parts.is_empty() {
            return Err(Problem::NoContent.into());
        }
        chat.messages.push(Message::new("user", parts.join("\n\n")));
    }
    if is_prediction { Ok(()) } else { add_completion(chat, fields, prompt.is_some()) }
}

fn add_completion(chat: &mut Conversation, fields: &Fields<'_>, follows_messages: bool) -> RecordResult<()> {
    let text = fields.text(Role::Completion);
    // The answer to a plain prompt may be a text about messages.
    if let Some(messages) =
        as_messages(fields, Role::Completion)?.filter(|_| follows_messages || text.is_err())
    {
        return add_messages(chat, &messages, fields, Role::Completion);
    }
    chat.messages.push(Message::new(ASSISTANT, text?.ok_or(Problem::NoCompletion)?));
    Ok(())
}

/// Adds Alpaca's `history`, which holds pairs of a prompt and its answer.
fn add_history(chat: &mut Conversation, history: &Value) -> RecordResult<()> {
    let malformed = || invalid("`history` is not a list of [prompt, answer] pairs");
    for exchange in elements(history).ok_or_else(malformed)? {
        let pair = elements(&exchange).filter(|pair| pair.len() == 2).ok_or_else(malformed)?;
        for (role, text) in ["user", ASSISTANT].into_iter().zip(pair) {
            chat.messages.push(Message::new(role, text.as_str().ok_or_else(malformed)?));
        }
    }
    Ok(())
}

fn add_messages(
    chat: &mut Conversation,
    messages: &Value,
    fields: &Fields<'_>,
    role: Role,
) -> RecordResult<()> {
    let name = super::columns::list(fields.layout.index(role).map(|at| &fields.layout.names[at]));
    let malformed = || {
        let negation = if role == Role::Messages { "not" } else { "neither a text nor" };
        invalid(&format!("{name} is {negation} a JSON list of objects"))
    };
    let list = transposed(messages).or_else(|| objects(messages));
    for object in list.ok_or_else(malformed)? {
        let message = message(Members::new(&object, "a message")?, &name, &mut chat.unused)?;
        chat.messages.push(message);
    }
    Ok(())
}

/// Reads an object of equally long lists, which is how `datasets` stores a `Sequence` of objects.
fn transposed(value: &Value) -> Option<Vec<Value>> {
    let Members(members) = Members::new(value, "").ok()?;
    let lists: Vec<(String, Vec<Value>)> =
        members.into_iter().map(|(key, list)| Some((key, elements(&list)?))).collect::<Option<_>>()?;
    let length = lists.first()?.1.len();
    let object =
        |at: usize| Value::from_pairs(lists.iter().map(|(key, list)| (key.as_str(), list[at].clone())));
    lists.iter().all(|(_, list)| list.len() == length).then(|| (0..length).map(object).collect())
}

fn message(mut members: Members, field: &str, unused: &mut Vec<String>) -> RecordResult<Message> {
    let declared = members.take(&["role"]);
    let is_declared = declared.is_some();
    let speaker = declared
        .or_else(|| members.take(&["from"]))
        .ok_or_else(|| invalid(&format!("a message has no `role` in {field}")))?;
    let speaker = speaker.to_string().trim().to_lowercase();
    let role = match speaker.as_str() {
        "user" | "human" => "user",
        "assistant" | "gpt" | "chatgpt" | "model" | "bot" | "ai" | "function_call" => ASSISTANT,
        "tool" | "observation" | "function" | "function_response" => "tool",
        "system" => "system",
        other
            if is_declared
                && !other.is_empty()
                && other.chars().all(|c| c.is_ascii_lowercase() || c == '_') =>
        {
            if !["developer", "ipython"].contains(&other) {
                unused.push(format!("the unknown role `{other}` as a training target"));
            }
            other
        }
        other => return Err(invalid(&format!("the role {other:?} is unknown"))),
    };
    let mut content = members.take(&["content", "value"]);
    let calls = if speaker == "function_call" {
        content.take()
    } else {
        members.take(&["tool_calls", "function_call"])
    };
    let calls = match calls.filter(|calls| !is_empty(&unpack(calls))) {
        Some(calls) => objects(&calls).ok_or_else(|| invalid("the tool calls are not a list of objects"))?,
        None if content.is_none() => return Err(Problem::NoContent.into()),
        None => Vec::new(),
    };
    let weight = members.take(&["weight", "train", "loss"]).map(|weight| weight.to_string().to_lowercase());
    let is_trained = match weight.as_deref() {
        None => role == ASSISTANT,
        Some("1" | "1.0" | "true") => {
            unused.extend((role != ASSISTANT).then(|| format!("the weight of a `{role}` message")));
            role == ASSISTANT
        }
        Some("0" | "0.0" | "false") => false,
        Some(other) => return Err(Problem::TurnWeight.with_value(other)),
    };
    Ok(Message {
        role: role.to_owned(),
        content: content.map(|content| text(&content, role, unused)).transpose()?.unwrap_or_default(),
        calls: calls.iter().map(|call| tool_call(call, unused)).collect::<RecordResult<_>>()?,
        others: members.0,
        is_trained,
    })
}

/// Returns the text of a message, joining its parts.
fn text(content: &Value, role: &str, unused: &mut Vec<String>) -> RecordResult<String> {
    let is_part = |part: &Value| part.get_attr("type").is_ok_and(|kind| kind.as_str().is_some());
    let parts = match elements(content) {
        Some(parts) if role != "tool" || !parts.is_empty() && parts.iter().all(is_part) => parts,
        None if content.as_str().is_some() || content.is_number() => return Ok(content.to_string()),
        _ if role == "tool" => {
            return crate::tokenizer::json_text(content).map_err(|error| invalid(&error.to_string()));
        }
        _ => vec![content.clone()],
    };
    let part_text = |part: &Value| {
        if let Some(text) = part.as_str() {
            return Ok(text.to_owned());
        }
        let mut members = Members::new(part, "a content part")?;
        let kind = members
            .take(&["type"])
            .map_or_else(|| "text".to_owned(), |kind| kind.to_string().trim().to_lowercase());
        let is_text = ["text", "input_text", "output_text"].contains(&kind.as_str());
        let text = members.take(&["text"]).filter(|text| is_text && text.as_str().is_some());
        unused.extend(members.0.iter().map(|(key, _)| format!("`{key}` of a content part")));
        text.map(|text| text.to_string()).ok_or_else(|| {
            if is_text { Problem::NoContent.into() } else { Problem::ContentPart.with_value(&kind) }
        })
    };
    parts.iter().map(part_text).collect()
}

fn tool_call(call: &Value, unused: &mut Vec<String>) -> RecordResult<ToolCall> {
    let mut outer = Members::new(call, "a tool call")?;
    let id = outer.take(&["id"]);
    outer.take(&["type"]);
    if let Some(function) = outer.take(&["function"]) {
        outer.0.splice(..0, Members::new(&unpack(&function), "`function`")?.0);
    }
    let name = outer.take(&["name"]).ok_or_else(|| invalid("a tool call has no `name`"))?.to_string();
    let arguments = outer.take(&["arguments", "parameters", "args"]).filter(|arguments| !is_empty(arguments));
    unused.extend(outer.0.iter().map(|(key, _)| format!("`{key}` of a tool call")));
    Ok(ToolCall {
        id,
        name,
        arguments: arguments.unwrap_or_else(|| Value::from_pairs(Vec::<(&str, Value)>::new())),
    })
}
