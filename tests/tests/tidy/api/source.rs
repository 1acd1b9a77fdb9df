//! Parses the files of a crate into one tree of modules, for all platforms and features together.

use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};
use syn::{Attribute, Item, Meta};

/// Returns the text of a file, given its path from the root of the repository.
pub(super) type ReadFile<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Returns the items of the library in `folder`, with the contents of each `mod name;` filled in.
pub(super) fn load_crate(folder: &str, read: ReadFile) -> Vec<Item> {
    let path = format!("{folder}/src/lib.rs");
    let mut items = parse_file(&path, read).unwrap_or_else(|| panic!("{path} is missing")).items;
    load_modules(&mut items, &format!("{folder}/src"), read);
    items
}

fn load_modules(items: &mut [Item], folder: &str, read: ReadFile) {
    for item in items {
        let Item::Mod(module) = item else { continue };
        if is_test_only(&module.attrs) {
            continue;
        }
        let own_folder = format!("{folder}/{}", module.ident);
        if module.content.is_none() {
            let mut paths: Vec<String> = module
                .attrs
                .iter()
                .filter_map(path_attribute)
                .map(|path| format!("{folder}/{path}"))
                .collect();
            if paths.is_empty() {
                paths = vec![format!("{own_folder}.rs"), format!("{own_folder}/mod.rs")];
            }
            for file in paths.iter().filter_map(|path| parse_file(path, read)) {
                module.attrs.extend(file.attrs);
                module.content.get_or_insert_default().1.extend(file.items);
            }
        }
        let (_, items) = module.content.as_mut().unwrap_or_else(|| panic!("{own_folder}.rs is missing"));
        load_modules(items, &own_folder, read);
    }
}

fn parse_file(path: &str, read: ReadFile) -> Option<syn::File> {
    let tokens = read(path)?.parse().unwrap_or_else(|error| panic!("{path}: {error}"));
    Some(syn::parse2(without_bodies(tokens)).unwrap_or_else(|error| panic!("{path}: {error}")))
}

/// Empties the body of each function, because parsing the bodies would take most of the time.
fn without_bodies(tokens: TokenStream) -> TokenStream {
    let (mut follows_fn, mut in_signature) = (false, false);
    let shortened = tokens.into_iter().map(|token| {
        in_signature |= follows_fn && matches!(token, TokenTree::Ident(_));
        in_signature &= !matches!(&token, TokenTree::Punct(punct) if punct.as_char() == ';');
        follows_fn = matches!(&token, TokenTree::Ident(word) if word == "fn");
        match token {
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
                let is_body = std::mem::take(&mut in_signature);
                let inner = if is_body { TokenStream::new() } else { without_bodies(group.stream()) };
                Group::new(Delimiter::Brace, inner).into()
            }
            other => other,
        }
    });
    shortened.collect()
}

/// Returns the file that `#[path = "…"]` or `#[cfg_attr(…, path = "…")]` names.
fn path_attribute(attribute: &Attribute) -> Option<String> {
    match &attribute.meta {
        Meta::NameValue(pair) if pair.path.is_ident("path") => match &pair.value {
            syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Str(path), .. }) => Some(path.value()),
            _ => None,
        },
        Meta::List(list) if list.path.is_ident("cfg_attr") => {
            Some(list.tokens.to_string().split_once("path = \"")?.1.split('"').next()?.to_owned())
        }
        _ => None,
    }
}

pub(super) fn has_attribute(attributes: &[Attribute], name: &str) -> bool {
    attributes.iter().any(|attribute| attribute.path().is_ident(name))
}

/// Returns whether `#[name(argument)]` is among the attributes.
pub(super) fn has_argument(attributes: &[Attribute], name: &str, argument: &str) -> bool {
    attributes.iter().any(|attribute| {
        matches!(&attribute.meta, Meta::List(list) if list.path.is_ident(name) && list.tokens.to_string() == argument)
    })
}

pub(super) fn is_test_only(attributes: &[Attribute]) -> bool {
    has_argument(attributes, "cfg", "test")
}
