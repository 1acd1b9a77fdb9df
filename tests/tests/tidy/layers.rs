//! Keeps the top-level modules of the three largest crates in layers, so that they cannot import each other in a cycle.

use crate::{Check, files::File};
use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::collections::{BTreeMap, BTreeSet};
use syn::{Item, UseTree};

/// The modules of each crate, lowest first. A module may import only those before it.
const LAYERS: &[(&str, &str)] = &[
    (
        "coordinator",
        "system config projects machine private store aggregation access fleet run relay service web serve",
    ),
    ("worker", "session access coordinator_clock transfer driver"),
    (
        "cli",
        "terminal runtime inputs client access datasets models privacy run daemons operations local reference service",
    ),
];

/// Modules that only re-export or wrap the others, and test support.
const OUTSIDE_LAYERS: [&str; 3] = ["lib", "main", "mock_coordinator"];

pub(crate) const CHECKS: &[Check] = &[Check {
    find: modules_import_only_lower_layers,
    bad: &[
        ("coordinator/src/store/a.rs", "use crate::{config::Config, access::{Caller, Action}};"),
        ("coordinator/src/machine/mod.rs", "fn f() { debug!(\"{}\", super::run::name()); }"),
        ("worker/src/session/a.rs", "mod b { use super::super::super::driver; }"),
        ("cli/src/client/mod.rs", "use crate::run::signing;"),
        ("cli/src/newcomer.rs", ""),
    ],
    good: &[
        ("coordinator/src/access/a.rs", "use crate::store::{Store, run}; use super::service;"),
        ("coordinator/src/machine/a.rs", "pub(crate) fn f() {} mod tests { use crate::run::A; }"),
        ("coordinator/src/machine/tests/a.rs", "use crate::run::A;"),
    ],
}];

#[test]
fn an_import_through_the_crate_root_counts_for_the_module_that_defines_it() {
    let file = |path: &str, text: &str| File { path: path.into(), text: text.into() };
    let root = || file("worker/src/lib.rs", "pub use {session::Config, driver::{ledger, a::B as C}};");
    let problems = |text| modules_import_only_lower_layers(&[root(), file("worker/src/session/a.rs", text)]);
    assert_eq!(problems("use crate::Config;"), Vec::<String>::new());
    for text in ["use crate::ledger::Ledger;", "use crate::C;"] {
        assert!(problems(text)[0].contains("`session` must not import `driver`"), "{text}");
    }
}

fn modules_import_only_lower_layers(files: &[File]) -> Vec<String> {
    let mut complaints = Vec::new();
    for (name, layers) in LAYERS {
        let layers: Vec<&str> = layers.split(' ').collect();
        let folder = format!("{name}/src/");
        let exports = root_exports(files.iter().find(|file| file.path == format!("{folder}lib.rs")));
        for file in files {
            let Some(path) = file.path.strip_prefix(&folder).and_then(|path| path.strip_suffix(".rs")) else {
                continue;
            };
            let modules: Vec<&str> = path.split('/').filter(|module| *module != "mod").collect();
            let own = modules[0];
            if OUTSIDE_LAYERS.contains(&own) || modules.contains(&"tests") {
                continue;
            }
            let Some(level) = layers.iter().position(|layer| *layer == own) else {
                complaints.push(format!("{}: move this file into a layer of tidy/layers.rs", file.path));
                continue;
            };
            let mut imported = BTreeSet::new();
            collect_root_names(file.text.parse().expect("the source is Rust"), modules.len(), &mut imported);
            let higher = imported.iter().map(|name| exports.get(name).unwrap_or(name));
            for other in higher.filter(|other| layers[level + 1..].contains(&other.as_str())) {
                complaints.push(format!(
                    "{}: `{own}` must not import `{other}`, which is a higher layer; move what both need down",
                    file.path
                ));
            }
        }
    }
    complaints
}

/// Maps each name that the crate root imports to the top-level module that it comes from.
fn root_exports(root: Option<&File>) -> BTreeMap<String, String> {
    fn collect(tree: &UseTree, module: Option<&str>, exports: &mut BTreeMap<String, String>) {
        let mut add =
            |name: &syn::Ident| exports.extend(module.map(|module| (name.to_string(), module.into())));
        match tree {
            UseTree::Name(leaf) => add(&leaf.ident),
            UseTree::Rename(leaf) => add(&leaf.rename),
            UseTree::Path(path) if path.ident == "crate" => collect(&path.tree, None, exports),
            UseTree::Path(path) => collect(&path.tree, module.or(Some(&path.ident.to_string())), exports),
            UseTree::Group(group) => group.items.iter().for_each(|tree| collect(tree, module, exports)),
            UseTree::Glob(_) => {}
        }
    }
    let mut exports = BTreeMap::new();
    for item in
        root.into_iter().flat_map(|root| syn::parse_file(&root.text).expect("the source is Rust").items)
    {
        if let Item::Use(item) = item {
            collect(&item.tree, None, &mut exports);
        }
    }
    exports
}

/// Collects the first segment of each path that starts at the crate root, in a module that is `depth` levels below it.
/// It reads tokens instead of syntax, in order to see paths in macro calls.
fn collect_root_names(tokens: TokenStream, depth: usize, names: &mut BTreeSet<String>) {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    let is = |at: usize, text: &str| match tokens.get(at) {
        None | Some(TokenTree::Group(_)) => false,
        Some(token) => token.to_string() == text,
    };
    // The keyword and the two colons of `::`.
    let is_prefix = |at: usize, keyword: &str| is(at, keyword) && is(at + 1, ":") && is(at + 2, ":");
    for (at, token) in tokens.iter().enumerate() {
        if let TokenTree::Group(group) = token {
            let is_module = at >= 2 && is(at - 2, "mod") && group.delimiter() == Delimiter::Brace;
            if !(is_module && is(at - 1, "tests")) {
                collect_root_names(group.stream(), depth + usize::from(is_module), names);
            }
        } else if is_prefix(at, "crate") {
            names.extend(first_segments(tokens.get(at + 3)));
        } else if (0..depth).all(|step| is_prefix(at + 3 * step, "super")) {
            names.extend(first_segments(tokens.get(at + 3 * depth)));
        }
    }
}

/// Returns `a` for the token `a`, and `a` and `c` for the group `{a::b, c}`.
fn first_segments(token: Option<&TokenTree>) -> Vec<String> {
    let Some(TokenTree::Group(group)) = token else {
        return token.map(ToString::to_string).into_iter().collect();
    };
    let tokens: Vec<TokenTree> = group.stream().into_iter().collect();
    let is_comma = |token: &TokenTree| matches!(token, TokenTree::Punct(punct) if punct.as_char() == ',');
    tokens.split(is_comma).flat_map(|path| first_segments(path.first())).collect()
}
