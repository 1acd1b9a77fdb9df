//! Lists the unknown keys and the values of the wrong type in a file, according to one of Starling's JSON Schemas.

use super::{KeyFault, UnknownKey, children, without_indices};
use crate::{json_schema::ALIAS_DESCRIPTION, nearest::nearest};
use serde_json::Value as Schema;
use std::collections::{BTreeMap, BTreeSet};
use toml::{Table, Value};

const ANY: &Schema = &Schema::Bool(true);

/// A difference between a file and its schema.
pub(super) struct Mismatch {
    pub(super) fault: KeyFault,
    /// The released name of the absent key of which this one is a misspelling.
    pub(super) correction: Option<String>,
}

pub(super) fn mismatches(schema: &Schema, file: &Value) -> Vec<Mismatch> {
    let mut check = Check { root: schema, file, path: Vec::new(), found: Vec::new() };
    check.visit(&Forms::new(schema, [schema]), file);
    check.found
}

/// Describes the values that are valid at `path`.
pub(super) fn expected_at(schema: &Schema, file: &Value, path: &[String]) -> String {
    let forms = path.iter().try_fold((Forms::new(schema, [schema]), file), |(forms, value), step| {
        let child = super::value_at(value, std::slice::from_ref(step))?;
        Some((Forms::new(schema, forms.fitting(value).entry(step)), child))
    });
    forms.and_then(|(forms, _)| forms.describe()).unwrap_or_else(|| "a finite number".to_owned())
}

/// One form that a value can have: a schema, with the branches of `oneOf` or `anyOf` that lead to it.
#[derive(Clone, Default)]
struct Form<'a>(Vec<&'a Schema>);

impl<'a> Form<'a> {
    fn keyword(&self, name: &'a str) -> impl DoubleEndedIterator<Item = &'a Schema> {
        self.0.iter().filter_map(move |schema| schema.get(name))
    }

    /// Returns the JSON types of the form. It has none if any value is valid.
    fn types(&self) -> Vec<&'a str> {
        match self.keyword("type").next_back() {
            Some(Schema::Array(types)) => types.iter().filter_map(Schema::as_str).collect(),
            Some(only) => only.as_str().into_iter().collect(),
            None => self.keyword("const").map(|_| "string").collect(),
        }
    }

    fn admits(&self, value: &Value) -> bool {
        let names: &[&str] = match value {
            Value::String(_) => &["string"],
            Value::Integer(_) => &["integer", "number"],
            Value::Float(_) => &["number"],
            Value::Boolean(_) => &["boolean"],
            Value::Datetime(_) => &[],
            Value::Array(_) => &["array"],
            Value::Table(_) => &["object"],
        };
        let types = self.types();
        types.is_empty() || types.iter().any(|name| names.contains(name))
    }

    /// Lists the named keys. A kind repeats the keys that it shares with others, as `true`.
    fn names(&self) -> impl Iterator<Item = &'a str> {
        let listed = self.keyword("properties").filter_map(Schema::as_object).flat_map(serde_json::Map::keys);
        listed.map(String::as_str).chain(self.pattern_names())
    }

    /// Lists the keys in patterns, which have the form `^(a|b)$`.
    fn pattern_names(&self) -> impl Iterator<Item = &'a str> {
        let patterns =
            self.keyword("patternProperties").filter_map(Schema::as_object).flat_map(serde_json::Map::keys);
        patterns.flat_map(|pattern| pattern.trim_matches(['^', '(', ')', '$']).split('|'))
    }

    /// Returns the most specific schema of a named key.
    fn property(&self, name: &str) -> Option<&'a Schema> {
        let listed =
            self.keyword("properties").filter_map(|keys| keys.get(name)).max_by_key(|key| key.is_object());
        listed.or_else(|| self.pattern_names().any(|key| key == name).then_some(ANY))
    }

    /// Returns the schema of a table's key or an array's entry, or `None` if the key is unknown.
    fn entry(&self, name: &str) -> Option<&'a Schema> {
        match self.keyword("items").next_back() {
            Some(Schema::Array(tuple)) => {
                Some(name.parse().ok().and_then(|at: usize| tuple.get(at)).unwrap_or(ANY))
            }
            Some(items) => Some(items),
            None => self.property(name).or_else(|| {
                Some(self.keyword("additionalProperties").next_back().unwrap_or(ANY))
                    .filter(|other| **other != false)
            }),
        }
    }
}

/// The alternative forms of a value.
struct Forms<'a>(Vec<Form<'a>>);

impl<'a> Forms<'a> {
    fn new(root: &'a Schema, schemas: impl IntoIterator<Item = &'a Schema>) -> Self {
        let mut forms = Self(Vec::new());
        schemas.into_iter().for_each(|schema| forms.add(root, Form::default(), schema));
        forms
    }

    fn add(&mut self, root: &'a Schema, mut form: Form<'a>, schema: &'a Schema) {
        form.0.push(schema);
        let reference =
            schema["$ref"].as_str().and_then(|pointer| root.pointer(pointer.trim_start_matches('#')));
        match (reference, schema["oneOf"].as_array().or(schema["anyOf"].as_array())) {
            (_, Some(branches)) => branches.iter().for_each(|branch| self.add(root, form.clone(), branch)),
            (Some(definition), None) => self.add(root, form, definition),
            (None, None) => self.0.push(form),
        }
    }

    /// Keeps the forms with the type of `value`. For a table, these are the ones with its `kind`, or else those that
    /// know the most of its keys.
    fn fitting(&self, value: &Value) -> Self {
        let forms = self.0.iter().filter(|form| form.admits(value));
        let Some(table) = value.as_table() else { return Self(forms.cloned().collect()) };
        let kind = table.get("kind").and_then(Value::as_str);
        let has_kind = |form: &&Form<'_>| {
            kind.is_some_and(|kind| form.keyword("properties").any(|keys| keys["kind"]["const"] == kind))
        };
        let of_kind: Vec<_> = forms.clone().filter(has_kind).cloned().collect();
        if !of_kind.is_empty() {
            return Self(of_kind);
        }
        let forms: Vec<_> =
            forms.map(|form| (table.keys().filter_map(|key| form.property(key)).count(), form)).collect();
        let most = forms.iter().map(|(known, _)| *known).max();
        Self(
            forms
                .into_iter()
                .filter(|(known, _)| Some(*known) == most)
                .map(|(_, form)| form.clone())
                .collect(),
        )
    }

    fn entry(&self, name: &str) -> Vec<&'a Schema> {
        self.0.iter().filter_map(|form| form.entry(name)).collect()
    }

    fn describe(&self) -> Option<String> {
        let words = self.0.iter().flat_map(Form::types).filter_map(|name| match name {
            "string" => Some("a string"),
            "integer" => Some("a whole number"),
            "number" => Some("a finite number"),
            "boolean" => Some("true or false"),
            "array" => Some("an array"),
            "object" => Some("a table"),
            _ => None,
        });
        let words = Vec::from_iter(words.collect::<BTreeSet<_>>());
        (!words.is_empty()).then(|| words.join(" or "))
    }
}

struct Check<'a> {
    root: &'a Schema,
    file: &'a Value,
    path: Vec<String>,
    found: Vec<Mismatch>,
}

impl<'a> Check<'a> {
    fn visit(&mut self, forms: &Forms<'a>, value: &Value) {
        let forms = forms.fitting(value);
        for (name, child) in children(value) {
            let child_forms = Forms::new(self.root, forms.entry(&name));
            let is_unnamed = forms.0.iter().all(|form| form.property(&name).is_none());
            self.path.push(name);
            if child_forms.0.iter().any(|form| form.admits(child)) {
                self.visit(&child_forms, child);
            } else {
                let table = value.as_table().filter(|_| is_unnamed);
                // In a table that allows any name, a value of the wrong type can still be due to a misspelling.
                let unknown = table.map(|table| self.unknown_key(table, &forms));
                let unknown = unknown.filter(|key| child_forms.0.is_empty() || key.correction.is_some());
                self.found
                    .push(unknown.unwrap_or_else(|| self.wrong_type(&child_forms, child, table.is_some())));
            }
            self.path.pop();
        }
    }

    fn unknown_key(&self, table: &Table, forms: &Forms<'_>) -> Mismatch {
        let keys =
            forms.0.iter().flat_map(|form| form.names().filter_map(|key| Some((key, form.property(key)?))));
        let known: BTreeMap<_, _> = keys.collect();
        let given = self.path.last().map_or("", String::as_str);
        let description = |key: &str| known[key]["description"].as_str().unwrap_or_default();
        // Allowed text match: the description of an alias is generated from this constant.
        let standard = |key: &str| {
            let other =
                description(key).strip_prefix(ALIAS_DESCRIPTION).and_then(|rest| rest.split('`').nth(1));
            other.unwrap_or(key).to_owned()
        };

        let released = |key: &str| known[key]["x-alias"].as_str().unwrap_or(key).to_owned();
        let absent = nearest(given, known.keys().copied().filter(|key| !table.contains_key(&released(key))));
        let nearest = absent.or_else(|| nearest(given, known.keys().copied())).map(standard);
        let expected = Vec::from_iter(known.keys().map(|key| standard(key)).collect::<BTreeSet<_>>());
        let list = match &expected[..] {
            [] => "there are no fields".to_owned(),
            [only] => format!("expected `{only}`"),
            all => format!("expected one of `{}`", all.join("`, `")),
        };
        let hint = nearest.as_ref().map_or_default(|near| format!(" (did you mean `{near}`?)"));
        let problem = format!("unknown field `{given}`, {list}{hint}");
        let fault =
            KeyFault { path: self.path.clone(), problem, unknown: Some(UnknownKey { expected, nearest }) };
        Mismatch { fault, correction: absent.map(released) }
    }

    /// `is_named_by_user` says that the key is a name such as that of a data set.
    fn wrong_type(&self, forms: &Forms<'_>, value: &Value, is_named_by_user: bool) -> Mismatch {
        let found = match value {
            Value::String(text) => format!("string {:.80}", format!("{text:?}")),
            Value::Array(_) | Value::Table(_) => value.type_str().to_owned(),
            other => format!("{} `{other}`", other.type_str()),
        };
        let path = without_indices(self.file, self.path.clone());
        let place = if path.len() < self.path.len() { " in the array" } else { "" };
        let expected = if is_named_by_user && forms.0.iter().all(|form| form.types() == ["object"]) {
            format!("a table with a name, such as `[{}.NAME]`", path[..path.len() - 1].join("."))
        } else {
            forms.describe().unwrap_or_default()
        };
        let problem = format!("invalid type: {found}{place}, expected {expected}");
        Mismatch { fault: KeyFault::new(path, problem), correction: None }
    }
}
