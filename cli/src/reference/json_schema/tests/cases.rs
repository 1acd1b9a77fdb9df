//! Builds files with one mistake each, for every key of a JSON Schema.

use serde_json::Value as Schema;
use std::{collections::BTreeSet, fmt::Write as _};
use toml::{Table, Value};

/// A file with one mistake.
#[derive(Debug)]
pub(super) struct Case {
    pub(super) text: String,
    /// The dotted path of the key with the mistake.
    pub(super) key: String,
    pub(super) line: usize,
    /// The right name, if the key is misspelt.
    pub(super) meant: Option<String>,
}

/// The name of each entry in a table whose names the user chooses.
const NAME: &str = "entry";

/// Completes a file so that it is valid apart from the given key.
pub(super) type Completion = fn(&mut Table, &[String]);

/// Returns a misspelling, a wrong type, `nan` and `inf` for each key, in each kind of table that has it.
pub(super) fn for_every_key(root: &Schema, complete: Completion) -> Vec<Case> {
    let mut walk = Walk { root, complete, open: Vec::new(), seen: BTreeSet::new(), cases: Vec::new() };
    walk.visit(root, &[], &|file| file);
    walk.cases
}

/// Puts a value in its place in an otherwise minimal file.
type Surround<'a> = &'a dyn Fn(Value) -> Value;

struct Walk<'a> {
    root: &'a Schema,
    complete: Completion,
    /// The definitions that enclose the current key, because one can contain itself.
    open: Vec<&'a Schema>,
    seen: BTreeSet<(Vec<String>, *const Schema)>,
    cases: Vec<Case>,
}

impl<'a> Walk<'a> {
    /// Lists the alternatives of a schema, each as the schemas that apply together.
    fn forms(&self, schema: &'a Schema) -> Vec<Vec<&'a Schema>> {
        let reference = schema["$ref"].as_str().map(|pointer| self.root.pointer(&pointer[1..]).unwrap());
        let branches = schema["oneOf"].as_array().or(schema["anyOf"].as_array());
        let inner: Vec<_> = branches.map_or_else(|| Vec::from_iter(reference), Vec::from_iter);
        if inner.is_empty() {
            return vec![vec![schema]];
        }
        let forms = inner
            .into_iter()
            .filter(|kind| kind.get("x-alias-of").is_none())
            .flat_map(|kind| self.forms(kind));
        forms.map(|form| [vec![schema], form].concat()).collect()
    }

    fn visit(&mut self, schema: &'a Schema, path: &[String], surround: Surround<'_>) {
        for form in self.forms(schema) {
            if form.iter().skip(1).any(|part| self.open.iter().any(|open| std::ptr::eq(*open, *part))) {
                continue;
            }
            let depth = self.open.len();
            self.open.extend(&form);
            let below = |step: &str| [path, &[step.to_owned()]].concat();
            let last = form[form.len() - 1];
            match self.example_of(&form, path) {
                Value::Table(table) => {
                    let entries = last.get("additionalProperties").filter(|entry| entry.is_object());
                    for (key, property) in
                        properties(&form).into_iter().chain(entries.map(|entry| (NAME, entry)))
                    {
                        let with = |name: &str, value| {
                            let mut table = table.clone();
                            table.retain(|other, _| other != key && property["x-alias"] != other);
                            table.insert(name.to_owned(), value);
                            surround(Value::Table(table))
                        };
                        if self.seen.insert((below(key), property)) {
                            self.add_mistakes(property, &below(key), &with);
                            self.visit(property, &below(key), &|value| with(key, value));
                        }
                    }
                }
                Value::Array(items) if last["items"].is_object() => {
                    let with = |value| surround(Value::Array([vec![value], items[1..].to_vec()].concat()));
                    if self.example(&last["items"], path).is_table() {
                        self.visit(&last["items"], &below("0"), &with);
                    } else {
                        for value in self.wrong_values(&last["items"]) {
                            self.add(with(value), path, None);
                        }
                    }
                }
                _ => {}
            }
            self.open.truncate(depth);
        }
    }

    fn add_mistakes(&mut self, property: &'a Schema, path: &[String], with: &dyn Fn(&str, Value) -> Value) {
        let (key, parent) = path.split_last().unwrap();
        if key != NAME {
            let misspelt = format!("{}{key}", &key[..1]);
            let file = with(&misspelt, self.example(property, path));
            self.add(file, &[parent, &[misspelt]].concat(), Some(key));
        }
        for value in self.wrong_values(property) {
            self.add(with(key, value), path, None);
        }
    }

    fn wrong_values(&self, schema: &'a Schema) -> Vec<Value> {
        let types: Vec<_> = self.forms(schema).iter().map(|form| type_of(form)).collect();
        let other_type = [("boolean", Value::from(true)), ("string", Value::from("x"))]
            .into_iter()
            .find(|(name, _)| !types.contains(&Some(name)) && !types.contains(&None));
        other_type
            .map(|(_, value)| value)
            .into_iter()
            .chain([f64::NAN.into(), f64::INFINITY.into()])
            .collect()
    }

    fn add(&mut self, file: Value, path: &[String], meant: Option<&String>) {
        let Value::Table(mut file) = file else { unreachable!("a file is a table") };
        (self.complete)(&mut file, path);
        let mut lines = Vec::new();
        write_lines(&Value::Table(file), &mut Vec::new(), &mut lines);
        // An array is written on one line, and a table on several.
        let line =
            lines.iter().position(|(key, _)| key.starts_with(path) || path.starts_with(key)).unwrap() + 1;
        let text = lines.iter().fold(String::new(), |mut text, (key, value)| {
            writeln!(text, "{} = {value}", key.join(".")).unwrap();
            text
        });
        self.cases.push(Case { text, key: path.join("."), line, meant: meant.cloned() });
    }

    fn example(&self, schema: &'a Schema, path: &[String]) -> Value {
        self.example_of(&self.forms(schema)[0], path)
    }

    /// Returns a valid value. A table has only its required keys.
    fn example_of(&self, form: &[&'a Schema], path: &[String]) -> Value {
        let last = form[form.len() - 1];
        let key = path.last().map_or("", String::as_str);
        if let Some(text) = last["const"].as_str().or(last["enum"][0].as_str()) {
            return text.into();
        }
        match type_of(form) {
            Some("object") => {
                let lists = form
                    .iter()
                    .flat_map(|part| [&part["required"], &part["x-required"], &part["else"]["required"]]);
                let required: Vec<_> = lists.filter_map(Schema::as_array).flatten().collect();
                let keys =
                    properties(form).into_iter().filter(|(key, _)| required.iter().any(|name| name == key));
                Value::Table(
                    keys.map(|(key, property)| (key.to_owned(), self.example(property, &[key.to_owned()])))
                        .collect(),
                )
            }
            Some("array") => Value::Array(match &last["items"] {
                Schema::Array(tuple) => tuple.iter().map(|item| self.example(item, path)).collect(),
                item => vec![
                    self.example(item, path);
                    last["minItems"].as_u64().map_or(1, |count| count as usize)
                ],
            }),
            Some("integer") => 1.into(),
            Some("number") => 0.5.into(),
            Some("boolean") => true.into(),
            _ if form.iter().any(|part| part["format"] == "socket-address") => "127.0.0.1:1".into(),
            _ => match key {
                "role" => "peer".into(),
                "base" => "fedavg".into(),
                "url" | "issuer" | "coordinator" => "https://localhost".into(),
                "secret" => serde_json::json!(::site::secure::SecureConfig::new(masks::FederationSecret(
                    [7; 32]
                )))["secret"]
                    .as_str()
                    .unwrap()
                    .into(),
                "fingerprint" => "a".repeat(64).into(),
                _ => "x".into(),
            },
        }
    }
}

fn type_of<'a>(form: &[&'a Schema]) -> Option<&'a str> {
    form.iter().rev().find_map(|part| part["type"].as_str().or(part["const"].as_str().map(|_| "string")))
}

/// Returns the keys of a table by their standard names. The most specific schema of a key comes last.
fn properties<'a>(form: &[&'a Schema]) -> Vec<(&'a str, &'a Schema)> {
    let all = form.iter().filter_map(|part| part["properties"].as_object()).flatten();
    let is_alias = |property: &Schema| {
        property["description"].as_str().is_some_and(|text| text.starts_with("Another name"))
    };
    all.filter(|(_, property)| property.is_object() && !is_alias(property))
        .map(|(key, property)| (key.as_str(), property))
        .collect()
}

fn write_lines(value: &Value, path: &mut Vec<String>, lines: &mut Vec<(Vec<String>, String)>) {
    let Some(table) = value.as_table().filter(|table| !table.is_empty()) else {
        return lines.push((path.clone(), value.to_string()));
    };
    for (key, value) in table {
        path.push(key.clone());
        write_lines(value, path, lines);
        path.pop();
    }
}
