//! Reads the default value of a key from the code, and writes it as TOML.

use crate::source::{Definition, SourceFile, Sources, serde_option, split_type, variant_name};
use syn::{Block, Expr, Field, ImplItem, Item, Lit, Member, Stmt};

/// Returns the default of a field, or `None` if it is absent, empty or not a plain value.
pub(crate) fn default_value(sources: &Sources, owner: Definition, field: &Field) -> Option<String> {
    let expr = match serde_option(&field.attrs, "default") {
        Some(function) if !function.is_empty() => Some(named_value(owner.file, &function)?),
        Some(_) => None,
        None => default_impl(owner).and_then(|expr| {
            let Expr::Struct(value) = expr else { return None };
            let member = Member::Named(field.ident.clone()?);
            value.fields.iter().find(|value| value.member == member).map(|value| &value.expr)
        }),
    };
    let ty = split_type(&field.ty).0;
    let is_type_default =
        |expr: &Expr| matches!(expr, Expr::Call(call) if last_name(&call.func) == "default");
    let target = || sources.0.iter().flat_map(SourceFile::definitions).any(|found| *found.name == ty);
    let target = target().then(|| sources.resolve(owner.file, &ty));
    match (expr.filter(|expr| !is_type_default(expr)), target) {
        (Some(expr), Some(target)) => variant(target, Some(expr)),
        (Some(expr), None) => literal(owner.file, expr),
        (None, Some(target)) => variant(target, default_impl(target)),
        (None, None) => match ty.as_str() {
            "bool" => Some("false".to_owned()),
            "u8" | "u16" | "u32" | "u64" | "usize" => Some("0".to_owned()),
            "f32" | "f64" => Some("0.0".to_owned()),
            _ => None,
        },
    }
}

/// Returns the variant that `expr` constructs or, without `expr`, the variant marked `#[default]`.
fn variant(target: Definition, expr: Option<&Expr>) -> Option<String> {
    let Item::Enum(item) = target.item else { return None };
    let found = item.variants.iter().find(|variant| match expr {
        Some(expr) => variant.ident == last_name(expr),
        None => variant.attrs.iter().any(|attr| attr.path().is_ident("default")),
    })?;
    let name = variant_name(target, found, "");
    Some(match serde_option(target.attrs, "tag") {
        Some(tag) => format!("{{ {tag} = \"{name}\" }}"),
        None => format!("\"{name}\""),
    })
}

/// Evaluates a literal, also through constants, functions and conversions in the same file.
pub(crate) fn literal(file: &SourceFile, expr: &Expr) -> Option<String> {
    match expr {
        Expr::Lit(literal) => match &literal.lit {
            Lit::Str(text) => Some(format!("{:?}", text.value())),
            Lit::Int(number) => Some(number.base10_digits().to_owned()),
            Lit::Float(number) => Some(number.base10_digits().to_owned()),
            Lit::Bool(flag) => Some(flag.value.to_string()),
            _ => None,
        },
        Expr::MethodCall(call) if call.method == "into" || call.method == "to_owned" => {
            literal(file, &call.receiver)
        }
        Expr::Call(call) if last_name(&call.func) == "from" => literal(file, call.args.first()?),
        Expr::Call(call) if call.args.is_empty() => literal(file, &call.func),
        Expr::Path(path) => literal(file, named_value(file, &path.path.get_ident()?.to_string())?),
        _ => None,
    }
}

/// Returns the value of the constant, or the body of the one-expression function, called `name`.
pub(crate) fn named_value<'a>(file: &'a SourceFile, name: &str) -> Option<&'a Expr> {
    file.syntax.items.iter().find_map(|item| match item {
        Item::Fn(function) if function.sig.ident == name => only_expression(&function.block),
        Item::Const(constant) if constant.ident == name => Some(&*constant.expr),
        _ => None,
    })
}

/// Returns the body of a hand-written `Default` implementation.
fn default_impl(of: Definition<'_>) -> Option<&Expr> {
    of.file.syntax.items.iter().find_map(|item| {
        let Item::Impl(block) = item else { return None };
        let matches =
            block.trait_.as_ref()?.1.is_ident("Default") && *of.name == split_type(&block.self_ty).0;
        let Some(ImplItem::Fn(function)) = block.items.first().filter(|_| matches) else { return None };
        let body = only_expression(&function.block);
        Some(body.unwrap_or_else(|| panic!("{}: `default` must be a single expression", of.id())))
    })
}

fn only_expression(block: &Block) -> Option<&Expr> {
    match &block.stmts[..] {
        [Stmt::Expr(expr, None)] => Some(expr),
        _ => None,
    }
}

/// Returns the last path segment of a path or struct expression, or an empty string.
fn last_name(expr: &Expr) -> String {
    let path = match expr {
        Expr::Path(expr) => &expr.path,
        Expr::Struct(expr) => &expr.path,
        _ => return String::new(),
    };
    path.segments.last().map(|segment| segment.ident.to_string()).unwrap_or_default()
}
