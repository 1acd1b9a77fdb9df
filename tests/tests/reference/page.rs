//! Writes one Markdown section for each TOML table of a JSON Schema. A table or key that occurs in several
//! places is described in the first, and the others link to it.

use crate::{
    markdown::{anchor, cell, prose, split_default},
    schema::{Property, documentation, kinds, list, properties, shared_properties},
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const TABLE_HEADER: &str = "| Key | Type | Default | Description |\n|---|---|---|---|";

/// A table that gets its own section.
struct NestedTable<'a> {
    path: String,
    schema: &'a Value,
    is_list: bool,
}

/// The key whose type is being described.
struct Key {
    /// Dotted path from the top of the file. `NAME` stands for a name that the user chooses.
    path: String,
    description: String,
}

/// The section that describes a definition.
struct Section<'a> {
    page: &'a str,
    id: &'a str,
    schema: &'a Value,
    path: String,
}

/// The state needed while the pages are written.
#[derive(Default)]
pub(crate) struct PageWriter<'a> {
    /// File name of the current page.
    page: &'a str,
    /// The schema of each page so far.
    roots: BTreeMap<&'a str, &'a Value>,
    blocks: Vec<String>,
    /// The tables that the current section refers to.
    nested: Vec<NestedTable<'a>>,
    /// The sections of all pages so far. Later uses of a definition, including recursive ones, link to its section.
    sections: Vec<Section<'a>>,
    /// Definitions of enums whose values the current page has explained.
    explained: BTreeSet<&'a str>,
}

impl<'a> PageWriter<'a> {
    /// Returns the sections of `page`, for the file that `root` describes.
    ///
    /// Top-level keys that are the same on the earlier page `like` are only named, with a link.
    pub(crate) fn write(&mut self, page: &'a str, root: &'a Value, like: Option<&str>) -> String {
        self.page = page;
        self.roots.insert(page, root);
        self.explained.clear();
        self.blocks = vec!["## Top-level keys".to_owned()];
        let earlier = like.map_or_default(|like| properties(self.roots[like]));
        // A key that holds a table keeps its row, so that the table is one link away.
        let (same, own): (Vec<_>, Vec<_>) = own_properties(root)
            .into_iter()
            .partition(|key| earlier.contains(key) && !holds_table(root, key.schema));
        self.add_rows("", None, &own);
        if let Some(like) = like.filter(|_| !same.is_empty()) {
            let names: Vec<_> = same.iter().map(|key| format!("`{}`", key.name)).collect();
            let title = like.trim_end_matches("-config.md");
            self.blocks.push(format!(
                "These keys are the same as [for a {title}]({like}#top-level-keys): {}.",
                names.join(", ")
            ));
        }
        self.add_kinds(root, "", "#top-level-keys");
        self.add_nested();
        self.blocks.join("\n\n") + "\n"
    }

    /// Adds the sections of the tables that the current section refers to.
    fn add_nested(&mut self) {
        let mut nested = std::mem::take(&mut self.nested);
        nested.sort_by(|a, b| a.path.cmp(&b.path));
        for NestedTable { path, schema, is_list } in nested {
            let level = if path.replace(".NAME", "").contains('.') { "###" } else { "##" };
            let title = schema["title"].as_str();
            self.blocks.push(match title {
                Some(title) => format!("{level} {title}"),
                None if is_list => format!("{level} `[[{path}]]`"),
                None => format!("{level} `[{path}]`"),
            });
            self.blocks.push(prose(documentation(schema, &path)));
            let names = kind_names(schema).join(", ");
            let needs_row = !names.is_empty() && schema["properties"].get("kind").is_none();
            let kind_row = needs_row.then(|| format!("| `kind` | string | required | One of {names}. |"));
            self.add_rows(&path, kind_row, &own_properties(schema));
            let first = self.sections.iter().find(|section| have_same_kinds(section.schema, schema));
            match first.filter(|first| !std::ptr::eq(first.schema, schema)) {
                Some(first) => {
                    let link = format!("[`[{}]`]({})", first.path, self.target(first));
                    self.blocks.push(format!("The kinds and their keys are the same as in {link}."));
                }
                None => self.add_kinds(schema, &path, &anchor(title.unwrap_or(&path))),
            }
            self.add_nested();
        }
    }

    fn add_rows(&mut self, path: &str, kind_row: Option<String>, keys: &[Property<'a>]) {
        let rows: Vec<String> =
            kind_row.into_iter().chain(keys.iter().map(|key| self.row(path, key))).collect();
        if !rows.is_empty() {
            self.blocks.push(format!("{TABLE_HEADER}\n{}", rows.join("\n")));
        }
    }

    /// Adds the keys that several kinds of a table share, and then each kind. `section` is the current anchor.
    fn add_kinds(&mut self, table: &'a Value, path: &str, section: &str) {
        let (common, shared) = shared_properties(table);
        if !shared.is_empty() {
            self.blocks.push("These shared keys apply only to the kinds that name them.".to_owned());
            self.add_rows(path, None, &shared);
        }
        for kind in kinds(table) {
            let mut own = own_properties(kind);
            own.retain(|key| !common.contains(key));
            let mut names = Vec::new();
            own.retain(|key| {
                let Some(described) = shared.iter().find(|other| other.has_meaning_of(key)) else {
                    return true;
                };
                let default = default_of(key, path);
                let note = if default == default_of(described, path) {
                    ""
                } else {
                    &format!(" (default {default})")
                };
                names.push(format!("`{}`{note}", key.name));
                false
            });
            let title = kind["title"].as_str();
            if let Some(name) = kind["properties"]["kind"].get("const") {
                let description = prose(documentation(kind, path));
                self.blocks.push(format!("**`kind = {name}`**. {description}{}", alias_note(kind)));
            } else if let Some(title) = title {
                self.blocks.push(format!("### {title}"));
                self.blocks.extend(kind["description"].as_str().map(prose));
            }
            if !names.is_empty() {
                self.blocks.push(format!("[Shared keys]({section}): {}.", names.join(", ")));
            }
            self.add_rows(path, None, &own);
            self.add_kinds(kind, path, &title.map_or_else(|| section.to_owned(), anchor));
        }
    }

    fn row(&mut self, table: &str, property: &Property<'a>) -> String {
        let Property { name, schema, .. } = *property;
        let path = if table.is_empty() { name.to_owned() } else { format!("{table}.{name}") };
        let (description, _) = split_default(documentation(schema, &path));
        let default = default_of(property, &path);
        let mut key = Key { path, description: prose(&description) + &alias_note(schema) };
        let ty = self.describe(schema, false, &mut key);
        format!("| `{name}` | {ty} | {default} | {} |", cell(&key.description))
    }

    /// Returns the target of a link from the current page to a section.
    fn target(&self, section: &Section) -> String {
        let page = if section.page == self.page { "" } else { section.page };
        format!("{page}{}", anchor(section.schema["title"].as_str().unwrap_or(&section.path)))
    }

    /// Describes a type in words, and queues the tables that it contains.
    fn describe(&mut self, schema: &'a Value, plural: bool, key: &mut Key) -> String {
        if let Some(id) = schema["$ref"].as_str() {
            let definition = resolve(self.roots[self.page], id);
            return if definition["oneOf"][0].get("const").is_some() {
                self.describe_enum(id, list(&definition["oneOf"]), key)
            } else if is_table(definition) {
                self.describe_table(id, definition, plural, key)
            } else {
                self.describe(definition, plural, key)
            };
        }
        if schema["oneOf"][0].get("const").is_some() {
            let names: Vec<_> =
                list(&schema["oneOf"]).iter().map(|value| format!("`{}`", value["const"])).collect();
            return names.join(" or ");
        }
        if let Some(choices) = schema["anyOf"].as_array() {
            return choices
                .iter()
                .map(|choice| self.describe(choice, plural, key))
                .collect::<Vec<_>>()
                .join(" or ");
        }
        if let Some(items) = schema["items"].as_array() {
            let items: Vec<_> = items.iter().map(|item| self.describe(item, false, key)).collect();
            return format!("\\[{}\\]", items.join(", "));
        }
        assert!(schema.get("enum").is_none(), "a value of {} has no documentation", key.path);
        let s = if plural { "s" } else { "" };
        match schema["format"].as_str().or(schema["type"].as_str()).unwrap_or("value") {
            "array" => {
                let length = schema.get("maxItems").map_or_default(|length| format!("{length} "));
                format!("list{s} of {length}{}", self.describe(&schema["items"], true, key))
            }
            "object" => {
                key.path += ".NAME";
                format!("table{s} of {}", self.describe(&schema["additionalProperties"], true, key))
            }
            "socket-address" => "`\"IP:PORT\"`".to_owned(),
            "uri" => format!("URL{s}"),
            "integer" if schema["minimum"] == 1 => format!("positive integer{s}"),
            "string" if schema["maxLength"] == 1 => format!("character{s}"),
            noun => format!("{noun}{s}"),
        }
    }

    fn describe_table(&mut self, id: &'a str, schema: &'a Value, plural: bool, key: &Key) -> String {
        let known = self.sections.iter().position(|section| section.id == id && section.schema == schema);
        let index = known.unwrap_or_else(|| {
            let is_list = plural && key.path.rsplit('.').next() != Some("NAME");
            self.nested.push(NestedTable { path: key.path.clone(), schema, is_list });
            self.sections.push(Section { page: self.page, id, schema, path: key.path.clone() });
            self.sections.len() - 1
        });
        let section = &self.sections[index];
        let (noun, target) = (if plural { "tables" } else { "table" }, self.target(section));
        if section.path == key.path || schema.get("title").is_some() {
            format!("[{noun}]({target})")
        } else {
            format!("{noun} like [`[{}]`]({target})", section.path)
        }
    }

    /// Describes an enum of strings, and explains its values in the key's description.
    fn describe_enum(&mut self, id: &'a str, values: &[Value], key: &mut Key) -> String {
        let name = |value: &Value| match (value.get("const"), value["required"][0].as_str()) {
            (None, Some(key)) => format!("`{{ {key} = … }}`"),
            _ => format!("`{}`", value["const"]),
        };
        let names: Vec<String> = values.iter().map(name).collect();
        let all_named = names.iter().all(|name| key.description.contains(&name.replace('"', "")));
        if self.explained.insert(id) || !all_named {
            for (name, value) in names.iter().zip(values) {
                key.description.extend(["<br>", name, ": ", &prose(documentation(value, id))]);
            }
        }
        match &names[..] {
            [first, second, third] => format!("{first}, {second} or {third}"),
            [_, _, _, _, ..] => "string".to_owned(),
            _ => names.join(" or "),
        }
    }
}

/// Returns a table's own keys and those that all its kinds have, with the required ones first.
fn own_properties(table: &Value) -> Vec<Property<'_>> {
    let mut keys = properties(table);
    keys.extend(shared_properties(table).0);
    keys.sort_by_key(|key| !key.is_required);
    keys
}

fn resolve<'a>(root: &'a Value, id: &str) -> &'a Value {
    root.pointer(&id[1..]).expect("a definition in the same file")
}

fn is_table(definition: &Value) -> bool {
    definition["oneOf"][0].get("const").is_none()
        && definition.get("properties").or(definition.get("oneOf")).is_some()
}

/// Whether a key's value is a table with a section, or a list or table of such tables.
fn holds_table(root: &Value, schema: &Value) -> bool {
    if let Some(id) = schema["$ref"].as_str() {
        return is_table(resolve(root, id)) || holds_table(root, resolve(root, id));
    }
    let inner = ["items", "additionalProperties"].into_iter().filter_map(|name| schema.get(name));
    inner.chain(list(&schema["anyOf"])).any(|inner| holds_table(root, inner))
}

/// Whether two tables have kinds, with the same names, descriptions and keys.
fn have_same_kinds(first: &Value, second: &Value) -> bool {
    let outline = |table| -> Vec<_> {
        kinds(table).map(|kind| (kind_names(kind), &kind["description"], properties(kind))).collect()
    };
    kinds(first).next().is_some() && outline(first) == outline(second)
}

fn default_of(key: &Property, place: &str) -> String {
    if key.is_required {
        return "required".to_owned();
    }
    let (_, documented) = split_default(documentation(key.schema, place));
    default_cell(as_toml(&key.schema["default"]), documented, place)
}

/// Returns the sentence that gives the other name of a key or kind, if it has one.
fn alias_note(schema: &Value) -> String {
    schema["x-alias"].as_str().map_or_default(|alias| format!(" Also accepted as `{alias}`."))
}

/// Returns the values that a table's `kind` can have, as Markdown.
fn kind_names(table: &Value) -> Vec<String> {
    match table["properties"]["kind"].get("const") {
        Some(name) => vec![format!("`{name}`")],
        None => kinds(table).flat_map(kind_names).collect(),
    }
}

/// Writes a default as TOML. Returns `None` if it is absent or empty.
fn as_toml(default: &Value) -> Option<String> {
    let text = toml::Value::try_from(default).ok()?.to_string();
    (text != "[]" && text != "\"\"").then_some(text)
}

/// Combines the default in the code with the one in the doc comment. Panics if they are different values.
fn default_cell(code: Option<String>, documented: Option<String>, place: &str) -> String {
    match (code, documented) {
        (Some(code), Some(documented)) if !documented.contains(' ') && !code.starts_with('{') => {
            let (actual, claimed) = (code.replace('"', ""), documented.replace(['`', '"', ','], ""));
            let same_number = actual.parse::<f64>().is_ok_and(|actual| claimed.parse() == Ok(actual));
            assert!(actual == claimed || same_number, "{place}: the default is {code}, not {documented}");
            format!("`{code}`")
        }
        (Some(code), Some(documented)) if code.starts_with('{') && !documented.contains('`') => {
            format!("`{code}`")
        }
        (_, Some(documented)) => cell(&prose(&documented)),
        (Some(code), None) => format!("`{code}`"),
        (None, None) => "–".to_owned(),
    }
}
