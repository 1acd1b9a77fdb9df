//! Describes the fields, variants, methods and trait items that a type or trait promises.

use syn::{Attribute, Fields, ImplItem, TraitItem, Visibility, visit::Visit};

use super::source::{has_argument, has_attribute, is_test_only};

/// The attributes that decide whether a public name is promised.
#[derive(Clone, Copy, Default)]
pub(super) struct Marks {
    pub(super) hidden: bool,
    pub(super) deprecated: bool,
}

impl Marks {
    pub(super) fn new(attributes: &[Attribute]) -> Self {
        Self {
            hidden: has_argument(attributes, "doc", "hidden"),
            deprecated: has_attribute(attributes, "deprecated"),
        }
    }

    pub(super) fn union(self, other: Self) -> Self {
        Self { hidden: self.hidden || other.hidden, deprecated: self.deprecated || other.deprecated }
    }

    /// The former name of a renamed item is hidden and deprecated, and remains promised.
    pub(super) fn is_promised(self) -> bool {
        !self.hidden || self.deprecated
    }
}

/// The paths that a signature mentions.
#[derive(Clone, Default)]
pub(super) struct Mentions(pub(super) Vec<Vec<String>>);

impl Mentions {
    pub(super) fn new(visit: impl FnOnce(&mut Self)) -> Self {
        let mut mentions = Self::default();
        visit(&mut mentions);
        mentions
    }
}

impl Visit<'_> for Mentions {
    fn visit_path(&mut self, path: &syn::Path) {
        self.0.push(segments(path));
        syn::visit::visit_path(self, path);
    }
}

/// Returns the names in a path. A leading `::` becomes an empty name.
pub(super) fn segments(path: &syn::Path) -> Vec<String> {
    let names = path.segments.iter().map(|segment| segment.ident.to_string());
    path.leading_colon.map(|_| String::new()).into_iter().chain(names).collect()
}

pub(super) struct Member {
    pub(super) name: String,
    pub(super) kind: &'static str,
    pub(super) marks: Marks,
    pub(super) mentions: Mentions,
}

pub(super) fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

/// Returns the marks of a member. Hiding has no effect if other crates' literals, matches or `impl`s must name it.
fn marks(attributes: &[Attribute], must_be_named: bool) -> Marks {
    let marks = Marks::new(attributes);
    Marks { hidden: marks.hidden && !must_be_named, ..marks }
}

fn fields(prefix: &str, fields: &Fields, is_open: bool, in_enum: bool) -> Vec<Member> {
    let visible = |field: &syn::Field| (in_enum || is_public(&field.vis)) && !is_test_only(&field.attrs);
    let members =
        fields.iter().enumerate().filter(|(_, field)| visible(field)).map(|(index, field)| Member {
            name: field
                .ident
                .as_ref()
                .map_or_else(|| format!("{prefix}{index}"), |name| format!("{prefix}{name}")),
            kind: "field",
            marks: marks(&field.attrs, is_open),
            mentions: Mentions::new(|mentions| mentions.visit_type(&field.ty)),
        });
    members.collect()
}

/// Returns the kind of a struct and its members. Other crates can write a literal of an open struct.
pub(super) fn describe_struct(item: &syn::ItemStruct) -> (&'static str, Vec<Member>) {
    let is_open = !has_attribute(&item.attrs, "non_exhaustive")
        && item.fields.iter().all(|field| is_public(&field.vis) || is_test_only(&field.attrs));
    (if is_open { "open struct" } else { "struct" }, fields("", &item.fields, is_open, false))
}

pub(super) fn describe_enum(item: &syn::ItemEnum) -> (&'static str, Vec<Member>) {
    let is_exhaustive = !has_attribute(&item.attrs, "non_exhaustive");
    let mut members = Vec::new();
    for variant in item.variants.iter().filter(|variant| !is_test_only(&variant.attrs)) {
        let marks = marks(&variant.attrs, is_exhaustive);
        if marks.is_promised() {
            let (name, is_open) =
                (variant.ident.to_string(), !has_attribute(&variant.attrs, "non_exhaustive"));
            members.extend(fields(&format!("{name}::"), &variant.fields, is_open, true));
            let kind = if is_open { "variant" } else { "non-exhaustive variant" };
            members.push(Member { name, kind, marks, mentions: Mentions::default() });
        }
    }
    (if is_exhaustive { "exhaustive enum" } else { "enum" }, members)
}

pub(super) fn trait_member(item: &TraitItem) -> Option<Member> {
    let (name, attributes, kind) = match item {
        TraitItem::Fn(f) if f.default.is_some() => (&f.sig.ident, &f.attrs, "provided fn"),
        TraitItem::Fn(f) => (&f.sig.ident, &f.attrs, "required fn"),
        TraitItem::Const(c) if c.default.is_some() => (&c.ident, &c.attrs, "provided const"),
        TraitItem::Const(c) => (&c.ident, &c.attrs, "required const"),
        TraitItem::Type(t) => (&t.ident, &t.attrs, "required type"),
        _ => return None,
    };
    (!is_test_only(attributes)).then(|| Member {
        name: name.to_string(),
        kind,
        marks: marks(attributes, kind.starts_with("required")),
        mentions: Mentions::new(|mentions| mentions.visit_trait_item(item)),
    })
}

/// Describes an item of an inherent `impl` that has the marks `outer`.
pub(super) fn impl_member(item: &ImplItem, outer: Marks) -> Option<Member> {
    let (name, attributes, kind, mentions) = match item {
        ImplItem::Fn(f) if is_public(&f.vis) => {
            (&f.sig.ident, &f.attrs, "fn", Mentions::new(|mentions| mentions.visit_signature(&f.sig)))
        }
        ImplItem::Const(c) if is_public(&c.vis) => {
            (&c.ident, &c.attrs, "const", Mentions::new(|mentions| mentions.visit_type(&c.ty)))
        }
        _ => return None,
    };
    let marks = Marks::new(attributes).union(outer);
    (!is_test_only(attributes)).then(|| Member { name: name.to_string(), kind, marks, mentions })
}
