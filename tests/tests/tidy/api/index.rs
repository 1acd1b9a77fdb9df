//! Collects the modules, definitions, imports and inherent `impl`s of all crates.

use std::collections::BTreeMap;

use proc_macro2::TokenStream;
use syn::{ImplItem, Item, UseTree, Visibility, visit::Visit};

use super::{
    macros,
    members::{self, Marks, Member, Mentions, is_public, segments},
    source::{has_attribute, is_test_only},
};
use crate::text::names;

/// What a name refers to. The numbers are indices in the [`Index`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Module(usize),
    Definition(usize),
    /// An item that a build script generates in a module.
    Generated(usize, String),
    /// A third-party item or a variant, with its path as written.
    Other(String),
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Namespace {
    Type,
    Value,
    Macro,
}

/// The visibility of a name. `Crate` stands for every restricted form of `pub`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reach {
    Module,
    Crate,
    Public,
}

impl Reach {
    fn new(visibility: &Visibility) -> Self {
        match visibility {
            Visibility::Inherited => Self::Module,
            other if is_public(other) => Self::Public,
            _ => Self::Crate,
        }
    }
}

#[derive(Clone)]
pub(super) struct Binding {
    pub(super) target: Target,
    pub(super) reach: Reach,
    pub(super) marks: Marks,
}

pub(super) struct Import {
    pub(super) path: Vec<String>,
    pub(super) reach: Reach,
    pub(super) marks: Marks,
}

#[derive(Default)]
pub(super) struct Module {
    /// Where the module is defined, starting with the name of its crate.
    pub(super) path: Vec<String>,
    pub(super) parent: Option<usize>,
    pub(super) marks: Marks,
    pub(super) defined: BTreeMap<String, Vec<(Namespace, Binding)>>,
    pub(super) imports: BTreeMap<String, Vec<Import>>,
    pub(super) globs: Vec<Import>,
    pub(super) is_generated: bool,
}

pub(super) struct Definition {
    pub(super) module: usize,
    pub(super) name: String,
    pub(super) kind: &'static str,
    pub(super) marks: Marks,
    pub(super) members: Vec<Member>,
    /// For a type alias, the first path is the aliased type.
    pub(super) mentions: Mentions,
}

pub(super) struct InherentImpl {
    pub(super) module: usize,
    pub(super) type_path: Vec<String>,
    pub(super) members: Vec<Member>,
}

struct MacroRules {
    module_path: Vec<String>,
    name: syn::Ident,
    rules: TokenStream,
}

#[derive(Default)]
pub(super) struct Index {
    /// The root module of each crate.
    pub(super) roots: BTreeMap<String, usize>,
    pub(super) modules: Vec<Module>,
    pub(super) definitions: Vec<Definition>,
    pub(super) impls: Vec<InherentImpl>,
    macros: Vec<MacroRules>,
}

impl Index {
    pub(super) fn new(crates: &BTreeMap<String, Vec<Item>>) -> Self {
        let mut index = Self::default();
        for (name, items) in crates {
            index.add_macros(std::slice::from_ref(name), items);
        }
        for (name, items) in crates {
            let root = index.modules.len();
            index.roots.insert(name.clone(), root);
            index.modules.push(Module { path: vec![name.clone()], ..Module::default() });
            index.add_items(root, items);
        }
        index
    }

    pub(super) fn crate_name(&self, module: usize) -> &str {
        &self.modules[module].path[0]
    }

    fn add_macros(&mut self, path: &[String], items: &[Item]) {
        for item in items {
            match item {
                Item::Macro(syn::ItemMacro { ident: Some(name), mac, .. }) => {
                    self.macros.push(MacroRules {
                        module_path: path.to_vec(),
                        name: name.clone(),
                        rules: mac.tokens.clone(),
                    });
                }
                Item::Mod(syn::ItemMod { ident, content: Some((_, items)), .. }) => {
                    self.add_macros(&[path, &[ident.to_string()]].concat(), items);
                }
                _ => {}
            }
        }
    }

    fn add_items(&mut self, module: usize, items: &[Item]) {
        for item in items {
            match item {
                Item::Mod(item) if !is_test_only(&item.attrs) => self.add_module(module, item),
                Item::Use(item) if !is_test_only(&item.attrs) => {
                    let prefix = item.leading_colon.map(|_| String::new());
                    self.add_imports(module, item, prefix.as_slice(), &item.tree);
                }
                Item::Impl(item) if item.trait_.is_none() && !is_test_only(&item.attrs) => {
                    self.add_impl(module, item);
                }
                Item::Macro(item) if item.ident.is_none() && !is_test_only(&item.attrs) => {
                    if segments(&item.mac.path).last().is_some_and(|name| name.starts_with("include")) {
                        self.modules[module].is_generated = true;
                    }
                    let expanded: syn::File = self.expand(module, &item.mac, "", "");
                    self.add_items(module, &expanded.items);
                }
                _ => self.add_definition(module, item),
            }
        }
    }

    fn add_module(&mut self, parent: usize, item: &syn::ItemMod) {
        let (module, name, marks) = (self.modules.len(), item.ident.to_string(), Marks::new(&item.attrs));
        let path = [self.modules[parent].path.as_slice(), std::slice::from_ref(&name)].concat();
        self.modules.push(Module { path, parent: Some(parent), marks, ..Module::default() });
        let binding = Binding { target: Target::Module(module), reach: Reach::new(&item.vis), marks };
        self.modules[parent].defined.entry(name).or_default().push((Namespace::Type, binding));
        self.add_items(module, item.content.as_ref().map_or(&[], |(_, items)| items));
    }

    fn add_imports(&mut self, module: usize, item: &syn::ItemUse, prefix: &[String], tree: &UseTree) {
        let join = |name: &syn::Ident| {
            let is_prefix = name == "self" && !prefix.is_empty();
            prefix.iter().cloned().chain((!is_prefix).then(|| name.to_string())).collect::<Vec<_>>()
        };
        let import = |path| Import { path, reach: Reach::new(&item.vis), marks: Marks::new(&item.attrs) };
        let Module { imports, globs, .. } = &mut self.modules[module];
        match tree {
            UseTree::Path(step) => self.add_imports(module, item, &join(&step.ident), &step.tree),
            UseTree::Group(group) => {
                group.items.iter().for_each(|tree| self.add_imports(module, item, prefix, tree));
            }
            UseTree::Glob(_) => globs.push(import(prefix.to_vec())),
            UseTree::Name(leaf) => {
                let path = join(&leaf.ident);
                imports.entry(path[path.len() - 1].clone()).or_default().push(import(path));
            }
            UseTree::Rename(leaf) => {
                imports.entry(leaf.rename.to_string()).or_default().push(import(join(&leaf.ident)));
            }
        }
    }

    fn add_impl(&mut self, module: usize, item: &syn::ItemImpl) {
        let mentions = Mentions::new(|mentions| mentions.visit_type(&item.self_ty));
        let Some(type_path) = mentions.0.into_iter().next() else { return };
        let members = self.impl_members(module, &item.items, Marks::new(&item.attrs));
        self.impls.push(InherentImpl { module, type_path, members });
    }

    fn impl_members(&self, module: usize, items: &[ImplItem], marks: Marks) -> Vec<Member> {
        let members = items.iter().flat_map(|item| match item {
            ImplItem::Macro(call) => {
                let expanded: syn::ItemImpl = self.expand(module, &call.mac, "impl T {", "}");
                self.impl_members(module, &expanded.items, marks)
            }
            _ => members::impl_member(item, marks).into_iter().collect(),
        });
        members.collect()
    }

    fn add_definition(&mut self, mut module: usize, item: &Item) {
        let (mut mentions, exported) = (Mentions::default(), Visibility::Public(syn::token::Pub::default()));
        let (name, attributes, visibility, namespace, (kind, members)) = match item {
            Item::Struct(s) => (&s.ident, &s.attrs, &s.vis, Namespace::Type, members::describe_struct(s)),
            Item::Enum(e) => (&e.ident, &e.attrs, &e.vis, Namespace::Type, members::describe_enum(e)),
            Item::Union(u) => (&u.ident, &u.attrs, &u.vis, Namespace::Type, ("union", Vec::new())),
            Item::Trait(t) => {
                t.supertraits.iter().for_each(|bound| mentions.visit_type_param_bound(bound));
                let members = t.items.iter().filter_map(members::trait_member).collect();
                (&t.ident, &t.attrs, &t.vis, Namespace::Type, ("trait", members))
            }
            Item::Type(t) => {
                mentions.visit_type(&t.ty);
                (&t.ident, &t.attrs, &t.vis, Namespace::Type, ("type", Vec::new()))
            }
            Item::Fn(f) => {
                mentions.visit_signature(&f.sig);
                (&f.sig.ident, &f.attrs, &f.vis, Namespace::Value, ("fn", Vec::new()))
            }
            Item::Const(c) => {
                mentions.visit_type(&c.ty);
                (&c.ident, &c.attrs, &c.vis, Namespace::Value, ("const", Vec::new()))
            }
            Item::Static(s) => {
                mentions.visit_type(&s.ty);
                (&s.ident, &s.attrs, &s.vis, Namespace::Value, ("static", Vec::new()))
            }
            Item::Macro(syn::ItemMacro { ident: Some(name), attrs, .. })
                if has_attribute(attrs, "macro_export") =>
            {
                module = self.roots[self.crate_name(module)];
                (name, attrs, &exported, Namespace::Macro, ("macro", Vec::new()))
            }
            _ => return,
        };
        if !is_test_only(attributes) {
            let (name, marks) = (name.to_string(), Marks::new(attributes));
            let target = Target::Definition(self.definitions.len());
            let binding = Binding { target, reach: Reach::new(visibility), marks };
            self.modules[module].defined.entry(name.clone()).or_default().push((namespace, binding));
            self.definitions.push(Definition { module, name, kind, marks, members, mentions });
        }
    }

    /// Expands `call` with the nearest macro of its name, and parses the result between `before` and `after`.
    ///
    /// A third-party macro expands to nothing, and is refused if its arguments declare something `pub`.
    fn expand<T: syn::parse::Parse>(&self, module: usize, call: &syn::Macro, before: &str, after: &str) -> T {
        let (path, name) = (&self.modules[module].path, segments(&call.path).pop().unwrap_or_default());
        let shared =
            |rules: &&MacroRules| rules.module_path.iter().zip(path).take_while(|(a, b)| a == b).count();
        let tokens = if let Some(nearest) = self.macros.iter().filter(|m| m.name == name).max_by_key(shared) {
            macros::expand(&nearest.rules, &call.tokens)
        } else {
            let text = call.tokens.to_string().replace("pub (", "");
            (!names(&text, "pub")).then(TokenStream::new)
        };
        let parsed = tokens.and_then(|tokens| syn::parse_str(&format!("{before}{tokens}{after}")).ok());
        parsed.unwrap_or_else(|| panic!("{}: cannot list the items that `{name}!` defines", path.join("::")))
    }
}
