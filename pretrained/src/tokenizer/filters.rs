//! The filters and functions that transformers adds to Jinja.

use minijinja::{
    Error, ErrorKind, Value,
    value::{Kwargs, ValueKind},
};
use std::fmt::Write as _;

const DEPTH_MAX: usize = 128;

fn invalid(text: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::InvalidOperation, text.to_string())
}

/// Formats midnight on 1 January 2025. With the real date, sites and repeated runs would train on different texts.
pub(super) fn strftime_now(format: &str) -> Result<String, Error> {
    let (mut text, mut characters) = (String::new(), format.chars());
    while let Some(character) = characters.next() {
        if character != '%' {
            text.push(character);
            continue;
        }
        text.push_str(match characters.next() {
            Some('Y') => "2025",
            Some('y') => "25",
            Some('m' | 'd') => "01",
            Some('B') => "January",
            Some('b') => "Jan",
            Some('A') => "Wednesday",
            Some('a') => "Wed",
            Some('H' | 'M' | 'S') => "00",
            Some('%') => "%",
            _ => return Err(invalid(format!("strftime_now does not support {format:?}"))),
        });
    }
    Ok(text)
}

/// The options of Python's `json.dumps`.
#[derive(Default)]
struct JsonStyle {
    indent: Option<u8>,
    /// The separators after an item and after a key.
    separators: Option<[String; 2]>,
    sorts_keys: bool,
}

/// Formats a value as `tojson` does without options.
pub(crate) fn json_text(value: &Value) -> Result<String, Error> {
    let mut text = String::new();
    JsonStyle::default().write(&mut text, value, 0).map(|()| text)
}

/// The `tojson` filter of transformers, which is Python's `json.dumps` without ASCII or HTML escapes.
#[allow(clippy::needless_pass_by_value, reason = "minijinja passes keyword arguments by value")]
pub(super) fn to_json(value: &Value, options: Kwargs) -> Result<String, Error> {
    let separators: Option<Value> = options.get("separators")?;
    let style = JsonStyle {
        indent: options.get("indent")?,
        separators: separators
            .map(|pair| [0, 1].map(|at| pair.get_item_by_index(at).unwrap_or_default().to_string())),
        sorts_keys: options.get::<Option<bool>>("sort_keys")? == Some(true),
    };
    if options.get::<Option<bool>>("ensure_ascii")? == Some(true) {
        return Err(invalid("tojson(ensure_ascii=true) is not supported"));
    }
    options.assert_all_used()?;
    let mut text = String::new();
    style.write(&mut text, value, 0).map(|()| text)
}

impl JsonStyle {
    fn write(&self, out: &mut String, value: &Value, depth: usize) -> Result<(), Error> {
        let (open, close) = match value.kind() {
            _ if depth > DEPTH_MAX => return Err(invalid("tojson: the value is nested too deeply")),
            ValueKind::Map => ('{', '}'),
            ValueKind::Seq | ValueKind::Iterable => ('[', ']'),
            _ => {
                out.push_str(&serde_json::to_string(value).map_err(invalid)?);
                return Ok(());
            }
        };
        let [comma, colon] = match &self.separators {
            Some(given) => given.each_ref().map(String::as_str),
            None => [if self.indent.is_some() { "," } else { ", " }, ": "],
        };
        let line_break =
            |depth: usize| self.indent.map(|indent| format!("\n{}", " ".repeat(usize::from(indent) * depth)));
        let mut items: Vec<Value> = value.try_iter()?.collect();
        if self.sorts_keys && open == '{' {
            items.sort();
        }
        out.push(open);
        for (index, item) in items.iter().enumerate() {
            out.push_str(if index == 0 { "" } else { comma });
            out.extend(line_break(depth + 1));
            if open == '{' {
                let _ = write!(out, "{}{colon}", serde_json::Value::from(item.to_string()));
                self.write(out, &value.get_item(item)?, depth + 1)?;
            } else {
                self.write(out, item, depth + 1)?;
            }
        }
        out.extend(line_break(depth).filter(|_| !items.is_empty()));
        out.push(close);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tojson_keeps_the_key_order_and_spacing_of_python() {
        let mut environment = minijinja::Environment::new();
        environment.add_filter("tojson", to_json);
        let value: Value =
            serde_json::from_str(r#"{"v":{"z":[1,2.5,null],"a":{"é":"<\n>"},"b":[]}}"#).unwrap();
        let render = |source: &str| environment.render_str(source, value.clone()).unwrap();
        assert_eq!(render("{{ v | tojson }}"), r#"{"z": [1, 2.5, null], "a": {"é": "<\n>"}, "b": []}"#);
        assert_eq!(render("{{ v.z | tojson(indent=1) }}"), "[\n 1,\n 2.5,\n null\n]");
        let compact = render("{{ v | tojson(sort_keys=true, separators=(',', ':')) }}");
        assert_eq!(compact, r#"{"a":{"é":"<\n>"},"b":[],"z":[1,2.5,null]}"#);
    }
}
