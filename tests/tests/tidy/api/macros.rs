//! Expands `macro_rules!` macros, because some public types are defined by them.
//!
//! Repetitions are greedy and there is no hygiene, which is enough to find the names of items.

use std::collections::BTreeMap;

use proc_macro2::{Delimiter, Group, Ident, TokenStream, TokenTree};
use syn::{
    ext::IdentExt,
    parse::{ParseStream, Parser, discouraged::Speculative},
};

/// An element of a rule's pattern or template.
enum Part {
    Token(TokenTree),
    Group(Delimiter, Vec<Part>),
    /// In a template, `fragment` is empty.
    Variable {
        name: String,
        fragment: String,
    },
    Repetition {
        parts: Vec<Part>,
        separator: Vec<Part>,
    },
}

#[derive(Clone)]
enum Capture {
    One(TokenStream),
    Many(Vec<Capture>),
}

type Captures = BTreeMap<String, Capture>;

/// Applies the first of `rules` that matches `arguments`.
pub(super) fn expand(rules: &TokenStream, arguments: &TokenStream) -> Option<TokenStream> {
    let groups = rules.clone().into_iter().filter_map(|token| match token {
        TokenTree::Group(group) => Some(group.stream()),
        _ => None,
    });
    groups.collect::<Vec<_>>().as_chunks::<2>().0.iter().find_map(|rule| {
        let captures = match_all(&parse(rule[0].clone(), true), arguments.clone()).ok()?;
        Some(substitute(&parse(rule[1].clone(), false), &captures))
    })
}

fn parse(tokens: TokenStream, is_pattern: bool) -> Vec<Part> {
    let is_one_of =
        |token: &TokenTree, set: &str| matches!(token, TokenTree::Punct(p) if set.contains(p.as_char()));
    let (mut tokens, mut parts) = (tokens.into_iter(), Vec::new());
    while let Some(token) = tokens.next() {
        let after_dollar = if is_one_of(&token, "$") { tokens.next() } else { None };
        parts.push(match (token, after_dollar) {
            (_, Some(TokenTree::Group(group))) => Part::Repetition {
                parts: parse(group.stream(), is_pattern),
                separator: tokens
                    .by_ref()
                    .take_while(|token| !is_one_of(token, "*+?"))
                    .map(Part::Token)
                    .collect(),
            },
            (_, Some(TokenTree::Ident(name))) if name != "crate" => {
                let fragment = if is_pattern { tokens.nth(1) } else { None };
                Part::Variable {
                    name: name.to_string(),
                    fragment: fragment.map_or_default(|f| f.to_string()),
                }
            }
            (TokenTree::Group(group), None) => {
                Part::Group(group.delimiter(), parse(group.stream(), is_pattern))
            }
            (_, Some(token)) | (token, None) => Part::Token(token),
        });
    }
    parts
}

fn variables(parts: &[Part]) -> Vec<&String> {
    let names = parts.iter().flat_map(|part| match part {
        Part::Token(_) => Vec::new(),
        Part::Variable { name, .. } => vec![name],
        Part::Group(_, parts) | Part::Repetition { parts, .. } => variables(parts),
    });
    names.collect()
}

fn match_all(pattern: &[Part], tokens: TokenStream) -> syn::Result<Captures> {
    (|input: ParseStream| match_prefix(pattern, input)).parse2(tokens)
}

fn match_prefix(pattern: &[Part], input: ParseStream) -> syn::Result<Captures> {
    let mut captures = Captures::new();
    for part in pattern {
        match part {
            Part::Token(token) => {
                if input.parse::<TokenTree>()?.to_string() != token.to_string() {
                    return Err(input.error("another token"));
                }
            }
            Part::Group(delimiter, parts) => match input.parse()? {
                TokenTree::Group(group) if group.delimiter() == *delimiter => {
                    captures.extend(match_all(parts, group.stream())?);
                }
                _ => return Err(input.error("another delimiter")),
            },
            Part::Variable { name, fragment } => {
                captures.insert(name.clone(), Capture::One(match_fragment(fragment, input)?));
            }
            Part::Repetition { parts, separator } => {
                let mut rounds = Vec::new();
                loop {
                    let ahead = input.fork();
                    let separator = if rounds.is_empty() { &[] } else { separator.as_slice() };
                    match match_prefix(separator, &ahead).and_then(|_| match_prefix(parts, &ahead)) {
                        Ok(round) if ahead.cursor() != input.cursor() => rounds.push(round),
                        _ => break,
                    }
                    input.advance_to(&ahead);
                }
                for name in variables(parts) {
                    let values = rounds.iter().map(|round| round[name].clone());
                    captures.insert(name.clone(), Capture::Many(values.collect()));
                }
            }
        }
    }
    Ok(captures)
}

fn match_fragment(fragment: &str, input: ParseStream) -> syn::Result<TokenStream> {
    let mut cursor = input.cursor();
    match fragment {
        "block" => input.parse::<syn::Block>().map(drop),
        "expr" => input.parse::<syn::Expr>().map(drop),
        "ident" => Ident::parse_any(input).map(drop),
        "item" => input.parse::<syn::Item>().map(drop),
        "lifetime" => input.parse::<syn::Lifetime>().map(drop),
        "literal" => input.parse::<syn::Lit>().map(drop),
        "meta" => input.parse::<syn::Meta>().map(drop),
        "pat" => syn::Pat::parse_multi(input).map(drop),
        "path" => input.parse::<syn::Path>().map(drop),
        "tt" => input.parse::<TokenTree>().map(drop),
        "ty" => input.parse::<syn::Type>().map(drop),
        "vis" => input.parse::<syn::Visibility>().map(drop),
        _ => panic!("{} does not support the fragment `{fragment}`", file!()),
    }?;
    let mut tokens = TokenStream::new();
    while let Some((token, next)) = cursor.token_tree().filter(|_| cursor != input.cursor()) {
        tokens.extend([token]);
        cursor = next;
    }
    Ok(tokens)
}

fn substitute(template: &[Part], captures: &Captures) -> TokenStream {
    let mut tokens = TokenStream::new();
    for part in template {
        match part {
            Part::Token(token) => tokens.extend([token.clone()]),
            Part::Group(delimiter, parts) => {
                tokens.extend([TokenTree::Group(Group::new(*delimiter, substitute(parts, captures)))]);
            }
            Part::Variable { name, .. } => {
                if let Some(Capture::One(value)) = captures.get(name) {
                    tokens.extend(value.clone());
                }
            }
            Part::Repetition { parts, separator } => {
                let used = || variables(parts).into_iter().filter_map(|name| captures.get_key_value(name));
                let count = used().find_map(|(_, capture)| match capture {
                    Capture::One(_) => None,
                    Capture::Many(values) => Some(values.len()),
                });
                for index in 0..count.unwrap_or(0) {
                    let round = used().map(|(name, capture)| match capture {
                        Capture::One(_) => (name.clone(), capture.clone()),
                        Capture::Many(values) => (name.clone(), values[index].clone()),
                    });
                    if index > 0 {
                        tokens.extend(substitute(separator, captures));
                    }
                    tokens.extend(substitute(parts, &round.collect()));
                }
            }
        }
    }
    tokens
}
