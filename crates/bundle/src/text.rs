//! Ensures that the text which an owner reviews is the text which Python runs.

use crate::path::extension;

/// Replaces control, bidirectional and invisible characters with escapes such as `\u{202e}`. Tabs are kept.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character != '\t' && is_invisible(character) {
            escaped.extend(character.escape_unicode());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Covers control characters, unusual spaces and Unicode's default ignorable code points.
pub(crate) fn is_invisible(character: char) -> bool {
    character.is_control()
        || (character.is_whitespace() && character != ' ')
        || matches!(
            character,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{17b4}' | '\u{17b5}'
            | '\u{180b}'..='\u{180f}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{2800}' | '\u{3164}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}'
            | '\u{ffa0}' | '\u{fff0}'..='\u{fffb}' | '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}'
            | '\u{e0000}'..='\u{e0fff}'
        )
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, which `>` writes in Windows PowerShell.
pub(crate) fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let wide = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes[2..].as_chunks();
        let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        let text = String::from_utf16(&units).ok().filter(|_| rest.is_empty());
        text.ok_or_else(|| "is not text".to_owned())
    };
    match bytes[..] {
        [0xff, 0xfe, ..] => wide(u16::from_le_bytes),
        [0xfe, 0xff, ..] => wide(u16::from_be_bytes),
        _ if bytes.contains(&0) => Err("is not text".to_owned()),
        _ => String::from_utf8(bytes).map_err(|error| {
            let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            format!("is not UTF-8 text in line {}", valid.split(|byte| *byte == b'\n').count())
        }),
    }
}

pub(crate) fn without_byte_order_mark(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}

/// Returns the problem as a predicate of the file.
pub(crate) fn validate(path: &str, text: &str) -> Result<(), String> {
    for (line, number) in text.lines().zip(1..) {
        // Python ends a comment at a lone carriage return, which `lines` leaves in the line.
        let is_refused = |character: &char| {
            (character.is_control() && !matches!(character, '\t' | '\u{c}'))
                || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
        };
        match line.chars().find(is_refused) {
            Some('\r') => {
                return Err(format!(
                    "has a lone carriage return in line {number}; use LF or CRLF line endings"
                ));
            }
            Some(character) => {
                let code = character.escape_unicode();
                return Err(format!(
                    "has the control character {code} in line {number}; remove or escape it"
                ));
            }
            None => {}
        }
    }
    let declarations = without_byte_order_mark(text).lines().take(2).flat_map(declared_encodings);
    match declarations.into_iter().find(|name| !matches!(name.as_str(), "utf-8" | "utf8" | "ascii")) {
        Some(name) if extension(path) == "py" => {
            Err(format!("declares the encoding `{name}`; save it as UTF-8 and remove the declaration"))
        }
        _ => Ok(()),
    }
}

/// Finds PEP 263 declarations. An encoding such as UTF-7 would turn a comment into code.
fn declared_encodings(line: &str) -> impl Iterator<Item = String> {
    let comment = line.trim_start().strip_prefix('#').unwrap_or_default();
    comment.split("coding").skip(1).filter_map(|rest| {
        let name = rest.strip_prefix([':', '='])?.trim_start();
        let end = name.find(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c)).unwrap_or(name.len());
        (end > 0).then(|| name[..end].to_ascii_lowercase().replace('_', "-"))
    })
}
