//! Writes one line for each promised path. No line depends on the file or private module that defines an item.
//!
//! An item's members are listed under its main path, which is the shortest one that is not deprecated. Its other
//! paths refer to that one. A type that only appears in signatures has the main path `CRATE::_::NAME`.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    index::{Index, Namespace, Target},
    members::{Member, Mentions},
    resolve::Resolver,
};
use crate::text::identifier;

/// The sorted lines of each crate.
pub(super) type Lists = BTreeMap<String, BTreeSet<String>>;

#[derive(Clone)]
struct PublicPath {
    text: String,
    is_deprecated: bool,
}

struct Listing<'a> {
    index: &'a Index,
    resolver: Resolver<'a>,
    paths: BTreeMap<Target, Vec<PublicPath>>,
    /// The promised members of each type and trait, with the module in which each is written.
    members: BTreeMap<Target, Vec<(usize, &'a Member)>>,
}

pub(super) fn list(index: &Index) -> Lists {
    let mut listing =
        Listing { index, resolver: Resolver::new(index), paths: BTreeMap::new(), members: BTreeMap::new() };
    for (name, root) in &index.roots {
        let path = PublicPath { text: name.clone(), is_deprecated: false };
        listing.add_paths(&Target::Module(*root), &path, &[]);
    }
    listing.add_members();
    listing.add_unnameable_types();
    let mut lists = Lists::new();
    for line in listing.paths.keys().flat_map(|target| listing.lines(target)) {
        lists.entry(identifier(&line).to_owned()).or_default().insert(line);
    }
    lists
}

impl Listing<'_> {
    fn add_paths(&mut self, target: &Target, path: &PublicPath, ancestors: &[usize]) {
        self.paths.entry(target.clone()).or_default().push(path.clone());
        let Target::Module(module) = *target else { return };
        // The contents of another crate's module are in that crate's list.
        if ancestors.contains(&module) || self.index.crate_name(module) != identifier(&path.text) {
            return;
        }
        for (name, binding) in self.resolver.exports(module) {
            if binding.marks.is_promised() {
                let is_deprecated = path.is_deprecated || binding.marks.deprecated;
                let path = PublicPath { text: format!("{}::{name}", path.text), is_deprecated };
                self.add_paths(&binding.target, &path, &[ancestors, &[module]].concat());
            }
        }
    }

    fn add_members(&mut self) {
        let own = self
            .index
            .definitions
            .iter()
            .enumerate()
            .map(|(at, d)| (Target::Definition(at), d.module, &d.members));
        let mut groups: Vec<_> = own.collect();
        for block in self.index.impls.iter().filter(|block| !block.members.is_empty()) {
            let types = self.resolve_type(block.module, &block.type_path);
            let is_known = !matches!(types[..], [] | [Target::Other(_)]);
            assert!(is_known, "cannot resolve `impl {}`", block.type_path.join("::"));
            groups.extend(types.into_iter().map(|target| (target, block.module, &block.members)));
        }
        for (target, module, members) in groups {
            if let Target::Generated(scope, name) = &target
                && let Some(path) = self.main_path(&Target::Module(*scope))
            {
                let path = PublicPath { text: format!("{}::{name}", path.text), ..path };
                self.paths.entry(target.clone()).or_default().push(path);
            }
            let promised = members.iter().filter(|member| member.marks.is_promised());
            self.members.entry(target).or_default().extend(promised.map(|member| (module, member)));
        }
    }

    /// Adds the types that have no promised path, but that a caller can obtain from a promised item.
    fn add_unnameable_types(&mut self) {
        let mut pending: Vec<Target> = self.paths.keys().cloned().collect();
        while let Some(target) = pending.pop() {
            let members = self.members.get(&target).into_iter().flatten();
            let mut signatures: Vec<(usize, &Mentions)> =
                members.map(|(module, m)| (*module, &m.mentions)).collect();
            if let Target::Definition(at) = target {
                signatures.push((self.index.definitions[at].module, &self.index.definitions[at].mentions));
            }
            let paths = signatures
                .iter()
                .flat_map(|(module, mentions)| mentions.0.iter().map(move |path| (*module, path)));
            let mentioned: Vec<Target> =
                paths.flat_map(|(module, path)| self.resolve_type(module, path)).collect();
            for target in mentioned {
                if let Target::Definition(at) = target
                    && !self.paths.contains_key(&target)
                {
                    let definition = &self.index.definitions[at];
                    let text =
                        format!("{}::_::{}", self.index.crate_name(definition.module), definition.name);
                    self.paths.insert(target.clone(), vec![PublicPath { text, is_deprecated: false }]);
                    pending.push(target);
                }
            }
        }
    }

    /// Resolves the path of a type, and follows type aliases.
    fn resolve_type(&self, module: usize, path: &[String]) -> Vec<Target> {
        let targets = self.resolver.resolve(module, path, Namespace::Type).into_iter();
        targets.flat_map(|target| self.aliased(&target).unwrap_or_else(|| vec![target])).collect()
    }

    fn aliased(&self, target: &Target) -> Option<Vec<Target>> {
        let Target::Definition(at) = target else { return None };
        let alias = Some(&self.index.definitions[*at]).filter(|definition| definition.kind == "type")?;
        Some(alias.mentions.0.first().map_or_else(Vec::new, |path| self.resolve_type(alias.module, path)))
    }

    fn main_path(&self, target: &Target) -> Option<PublicPath> {
        let home = match target {
            Target::Module(module) | Target::Generated(module, _) => self.index.crate_name(*module),
            Target::Definition(at) => self.index.crate_name(self.index.definitions[*at].module),
            Target::Other(_) => "",
        };
        let paths = self.paths.get(target)?.iter();
        let main = paths.min_by_key(|path| {
            let is_foreign = identifier(&path.text) != home;
            (is_foreign, path.is_deprecated, path.text.matches("::").count(), &path.text)
        });
        main.cloned()
    }

    fn lines(&self, target: &Target) -> Vec<String> {
        let Some(main) = self.main_path(target) else { return Vec::new() };
        let line = |path: &str, kind: &str, is_deprecated: bool| {
            format!("{path} {kind}{}", if is_deprecated { " (deprecated)" } else { "" })
        };
        let kind = match target {
            Target::Module(module) if self.index.modules[*module].is_generated => "generated mod".to_owned(),
            Target::Module(_) => "mod".to_owned(),
            Target::Definition(at) => {
                match self.aliased(target).and_then(|types| self.main_path(types.first()?)) {
                    Some(aliased) => format!("type of {}", aliased.text),
                    None => self.index.definitions[*at].kind.to_owned(),
                }
            }
            Target::Generated(..) => "generated".to_owned(),
            Target::Other(_) => "use".to_owned(),
        };
        let paths = self.paths[target].iter().map(|path| {
            let is_own_module = matches!(target, Target::Module(module)
                if self.index.crate_name(*module) == identifier(&path.text));
            let is_main = path.text == main.text || is_own_module || matches!(target, Target::Other(_));
            line(
                &path.text,
                &if is_main { kind.clone() } else { format!("= {}", main.text) },
                path.is_deprecated,
            )
        });
        let members = self.members.get(target).into_iter().flatten().map(|(_, member)| {
            line(&format!("{}::{}", main.text, member.name), member.kind, member.marks.deprecated)
        });
        paths.chain(members).collect()
    }
}
