//! Resolves paths as the compiler does: through modules, imports and globs, in three namespaces.

use std::{cell::RefCell, collections::BTreeSet};

use super::{
    index::{Binding, Import, Index, Namespace, Reach, Target},
    members::Marks,
};

const NAMESPACES: [Namespace; 3] = [Namespace::Type, Namespace::Value, Namespace::Macro];

pub(super) struct Resolver<'a> {
    index: &'a Index,
    /// The imports that are being followed, each with the name that is looked up.
    active: RefCell<BTreeSet<(*const Import, String)>>,
}

impl<'a> Resolver<'a> {
    pub(super) fn new(index: &'a Index) -> Self {
        Self { index, active: RefCell::default() }
    }

    /// Returns the names that other crates can use in `module`, including hidden ones.
    pub(super) fn exports(&self, module: usize) -> Vec<(String, Binding)> {
        let mut exports = Vec::new();
        for name in self.candidates(module, &mut BTreeSet::new()) {
            let bindings =
                NAMESPACES.into_iter().flat_map(|namespace| self.look_up(module, &name, namespace));
            exports
                .extend(bindings.filter(|b| b.reach == Reach::Public).map(|binding| (name.clone(), binding)));
        }
        exports
    }

    /// Returns what `path` refers to in `module`. There are several targets if platforms or features differ.
    pub(super) fn resolve(&self, module: usize, path: &[String], namespace: Namespace) -> Vec<Target> {
        let Some((name, prefix)) = path.split_last() else { return Vec::new() };
        let is_type = namespace == Namespace::Type;
        let other = || is_type.then(|| Target::Other(path.join("::"))).into_iter().collect();
        let library = || match self.index.roots.get(name) {
            Some(root) if is_type => vec![Target::Module(*root)],
            _ => other(),
        };
        let scope = match prefix {
            [] => module,
            [first] if first.is_empty() => return library(),
            _ => match self.resolve(module, prefix, Namespace::Type).first() {
                Some(Target::Module(scope)) => *scope,
                Some(Target::Generated(scope, outer)) if is_type => {
                    return vec![Target::Generated(*scope, format!("{outer}::{name}"))];
                }
                _ => return other(),
            },
        };
        let keyword = match name.as_str() {
            "crate" => Some(self.index.roots[self.index.crate_name(scope)]),
            "self" => Some(scope),
            "super" => self.index.modules[scope].parent,
            _ => None,
        };
        if let Some(module) = keyword {
            return is_type.then_some(Target::Module(module)).into_iter().collect();
        }
        match self.look_up(scope, name, namespace) {
            found if !found.is_empty() => found.into_iter().map(|binding| binding.target).collect(),
            _ if prefix.is_empty() => library(),
            _ if is_type && self.index.modules[scope].is_generated => {
                vec![Target::Generated(scope, name.clone())]
            }
            _ => Vec::new(),
        }
    }

    /// Returns the names that `module` may export, without regard to shadowing.
    fn candidates(&self, module: usize, seen: &mut BTreeSet<usize>) -> BTreeSet<String> {
        let scope = &self.index.modules[module];
        if !seen.insert(module) {
            return BTreeSet::new();
        }
        let is_public = |import: &Import| import.reach == Reach::Public;
        let imported = scope.imports.iter().filter(|(_, imports)| imports.iter().any(is_public));
        let mut names: BTreeSet<String> =
            scope.defined.keys().chain(imported.map(|(name, _)| name)).cloned().collect();
        for glob in scope.globs.iter().filter(|glob| is_public(glob) && glob.marks.is_promised()) {
            match self.resolve(module, &glob.path, Namespace::Type).first() {
                Some(Target::Module(source)) if !self.index.modules[*source].is_generated => {
                    names.extend(self.candidates(*source, seen));
                }
                _ => panic!(
                    "{}: name the items of `pub use {}::*`",
                    scope.path.join("::"),
                    glob.path.join("::")
                ),
            }
        }
        names
    }

    fn look_up(&self, module: usize, name: &str, namespace: Namespace) -> Vec<Binding> {
        let scope = &self.index.modules[module];
        let defined = scope.defined.get(name).into_iter().flatten().filter(|(own, _)| *own == namespace);
        let mut found: Vec<Binding> = defined.map(|(_, binding)| binding.clone()).collect();
        for import in scope.imports.get(name).into_iter().flatten() {
            let targets = self.follow(import, name, || self.resolve(module, &import.path, namespace));
            found.extend(targets.into_iter().map(|target| Binding {
                marks: import.marks.union(self.marks(&target)),
                reach: import.reach,
                target,
            }));
        }
        // A definition or a named import shadows the globs, even if it is private.
        if found.is_empty() {
            for glob in &scope.globs {
                found.extend(self.follow(glob, name, || self.look_up_in_glob(module, glob, name, namespace)));
            }
        }
        found
    }

    /// Runs `search`, unless `import` is already being followed for `name`. Imports can be cyclic.
    fn follow<T>(&self, import: &Import, name: &str, search: impl FnOnce() -> Vec<T>) -> Vec<T> {
        let key = (std::ptr::from_ref(import), name.to_owned());
        if !self.active.borrow_mut().insert(key.clone()) {
            return Vec::new();
        }
        let found = search();
        self.active.borrow_mut().remove(&key);
        found
    }

    fn look_up_in_glob(
        &self,
        module: usize,
        glob: &Import,
        name: &str,
        namespace: Namespace,
    ) -> Vec<Binding> {
        let Some(Target::Module(source)) = self.resolve(module, &glob.path, Namespace::Type).pop() else {
            return Vec::new();
        };
        let (here, there) = (&self.index.modules[module].path, &self.index.modules[source].path);
        let needed = match (here.starts_with(there), here[0] == there[0]) {
            (true, _) => Reach::Module,
            (false, true) => Reach::Crate,
            (false, false) => Reach::Public,
        };
        let visible =
            self.look_up(source, name, namespace).into_iter().filter(|binding| binding.reach >= needed);
        visible
            .map(|b| Binding { reach: b.reach.min(glob.reach), marks: b.marks.union(glob.marks), ..b })
            .collect()
    }

    fn marks(&self, target: &Target) -> Marks {
        match target {
            Target::Module(module) => self.index.modules[*module].marks,
            Target::Definition(definition) => self.index.definitions[*definition].marks,
            Target::Generated(..) | Target::Other(_) => Marks::default(),
        }
    }
}
