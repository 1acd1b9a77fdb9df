//! Lists the algorithms and topologies. Each is a file with a registry entry and at most one settings struct.

use crate::{
    defaults::{literal, named_value},
    markdown::sentences,
    source::{Definition, SourceFile, Sources, doc, string_literal},
};
use std::fmt::Write;
use syn::{Expr, ImplItem, Item, Member};

/// One value of `kind`.
pub(crate) struct RegistryEntry<'a> {
    pub(crate) name: String,
    pub(crate) summary: String,
    pub(crate) settings: Option<Definition<'a>>,
}

/// Returns the entries in `folder`, sorted by name.
pub(crate) fn entries<'a>(sources: &'a Sources, folder: &str) -> Vec<RegistryEntry<'a>> {
    let files = sources.0.iter().filter(|file| file.path.starts_with(folder));
    let mut entries: Vec<_> = files.filter_map(entry).collect();
    assert!(!entries.is_empty(), "{folder} has no registry entries");
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    entries
}

fn entry(file: &SourceFile) -> Option<RegistryEntry<'_>> {
    let row = named_value(file, "ROW").or_else(|| named_value(file, "RULE"))?;
    let name = fields(row).find(|(key, _)| key == "name").and_then(|(_, value)| literal(file, value));
    let name = name.map(|name| name.replace('"', "")).or_else(|| associated_name(file));
    let name = name.unwrap_or_else(|| panic!("{}: cannot find the name of the entry", file.path));

    let header = doc(&file.syntax.attrs);
    let mut summary = sentences(header.lines().next().unwrap_or_default())[0].to_owned();
    assert!(!summary.is_empty(), "{} has no documentation", file.path);
    // Decentralised algorithms override the defaults of the keys that they all share.
    for (key, value) in named_value(file, "LOCAL").into_iter().flat_map(fields) {
        let value = literal(file, value).unwrap_or_else(|| panic!("{}: `{key}` is no literal", file.path));
        write!(summary, " `{key}` defaults to `{value}`.").expect("writing to a string");
    }

    let mut structs = file.definitions().filter(|found| matches!(found.item, Item::Struct(_)));
    let settings = structs.next();
    assert!(structs.next().is_none(), "{}: cannot tell which struct holds the settings", file.path);
    Some(RegistryEntry { name, summary, settings })
}

/// Returns the named fields of a struct expression.
fn fields(expr: &Expr) -> impl Iterator<Item = (String, &Expr)> {
    let fields = if let Expr::Struct(value) = expr { Some(&value.fields) } else { None };
    fields.into_iter().flatten().filter_map(|field| match &field.member {
        Member::Named(name) => Some((name.to_string(), &field.expr)),
        Member::Unnamed(_) => None,
    })
}

/// Returns the associated constant `NAME` of an implementation in the file.
fn associated_name(file: &SourceFile) -> Option<String> {
    file.syntax.items.iter().find_map(|item| {
        let Item::Impl(block) = item else { return None };
        block.items.iter().find_map(|item| match item {
            ImplItem::Const(constant) if constant.ident == "NAME" => string_literal(&constant.expr),
            _ => None,
        })
    })
}
