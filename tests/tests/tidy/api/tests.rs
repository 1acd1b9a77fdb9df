//! Tests the listing on small crates.

use super::{differences, listing::Lists, production_libraries, public_api};

fn reader(files: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> {
    |path| files.iter().find(|(name, _)| *name == path).map(|(_, text)| (*text).to_owned())
}

fn api(files: &[(&str, &str)]) -> Lists {
    let crates = files.iter().filter_map(|(path, _)| path.strip_suffix("/src/lib.rs"));
    public_api(&crates.map(|name| (name.to_owned(), name.to_owned())).collect(), &reader(files))
}

/// Returns the lines of a crate `a` with one file, without the line of the crate itself.
fn lines(source: &str) -> Vec<String> {
    api(&[("a/src/lib.rs", source)])["a"].iter().skip(1).cloned().collect()
}

const STORE: &str = "pub struct Store { pub size: u8 } impl Store { pub fn open() {} fn close() {} }";

#[test]
fn a_move_behind_a_re_export_changes_nothing() {
    let before = api(&[("a/src/lib.rs", "pub mod store;"), ("a/src/store.rs", STORE)]);
    let expected = [
        "a mod",
        "a::store mod",
        "a::store::Store open struct",
        "a::store::Store::open fn",
        "a::store::Store::size field",
    ];
    assert!(before["a"].iter().eq(expected), "{before:?}");
    for root in [
        "mod disk; pub use disk::file as store;",
        "mod disk; pub mod store { pub use crate::disk::file::*; }",
        "mod disk; use disk::file::{self as moved}; pub mod store { pub use super::moved::Store; }",
    ] {
        let files =
            [("a/src/lib.rs", root), ("a/src/disk/mod.rs", "pub mod file;"), ("a/src/disk/file.rs", STORE)];
        assert_eq!(differences(&before, &api(&files)), "", "{root}");
    }
}

#[test]
fn a_removed_hidden_or_shadowed_path_is_reported() {
    let with_root = |root| api(&[("a/src/lib.rs", root), ("a/src/store.rs", STORE)]);
    let before = with_root("mod store; pub use store::*;");
    for root in [
        "mod store;",
        "mod store; pub(crate) use store::*;",
        "mod store; #[doc(hidden)] pub use store::*;",
        "mod store; #[cfg(test)] pub use store::*;",
        "mod store; pub use store::*; use std::fs::File as Store;",
    ] {
        let report = differences(&before, &with_root(root));
        assert!(report.contains("- a::Store::open fn") && !report.contains("+ "), "{root}: {report}");
    }
    // A module and a function are in different namespaces.
    for import in ["*", "run"] {
        assert_eq!(lines(&format!("mod run {{ pub fn run() {{}} }} pub use run::{import};")), ["a::run fn"]);
    }
}

#[test]
fn an_addition_is_reported_with_the_choices() {
    let report = differences(&api(&[("a/src/lib.rs", "")]), &api(&[("a/src/lib.rs", "pub fn new() {}")]));
    for part in ["+ a::new fn", "pub(crate)", "pub mod internal", "STARLING_UPDATE_API"] {
        assert!(report.contains(part), "{report}");
    }
}

#[test]
fn hidden_items_are_listed_only_if_they_are_former_names() {
    let source = "
        #[doc(hidden)] pub mod internal { pub struct Helper; pub use crate::New; }
        pub struct New(u8);
        impl New { #[doc(hidden)] pub fn helper() {} #[doc(hidden)] #[deprecated] pub fn old() {} }
        #[doc(hidden)] #[deprecated] pub type Old = New;
        #[doc(hidden)] #[deprecated] pub use New as Former;";
    let expected = [
        "a::Former = a::New (deprecated)",
        "a::New struct",
        "a::New::old fn (deprecated)",
        "a::Old type of a::New (deprecated)",
    ];
    assert_eq!(lines(source), expected);
}

#[test]
fn shapes_that_cannot_grow_are_marked_and_cannot_hide_a_member() {
    let source = "
        pub struct A { #[doc(hidden)] pub x: u8 }
        #[non_exhaustive] pub struct B { #[doc(hidden)] pub x: u8 }
        pub enum C { #[doc(hidden)] X { y: u8 } }
        #[non_exhaustive] pub enum D { X(u8), #[doc(hidden)] Y(u8) }
        pub trait E { #[doc(hidden)] fn x(); fn y() {} #[doc(hidden)] fn z() {} }";
    let expected = [
        "a::A open struct",
        "a::A::x field",
        "a::B struct",
        "a::C exhaustive enum",
        "a::C::X variant",
        "a::C::X::y field",
        "a::D enum",
        "a::D::X variant",
        "a::D::X::0 field",
        "a::E trait",
        "a::E::x required fn",
        "a::E::y provided fn",
    ];
    assert_eq!(lines(source), expected);
}

#[test]
fn a_type_without_a_path_is_listed_if_a_signature_exposes_it() {
    let source = "
        mod private { pub struct Guard(u8); pub struct Unused; }
        mod methods { use super::private::*; impl Guard { pub fn release(self) {} } }
        pub fn lock() -> Option<private::Guard> { None }";
    assert_eq!(lines(source), ["a::_::Guard struct", "a::_::Guard::release fn", "a::lock fn"]);
}

#[test]
fn items_that_macros_define_are_listed() {
    let source = "
        macro_rules! getter { ($name:ident) => { pub fn $name() {} }; }
        macro_rules! record {
            (unused) => {};
            ($(#[$doc:meta])* $name:ident { $($field:ident: $kind:ty),* $(,)? }) => {
                $(#[$doc])* pub struct $name { $(pub $field: $kind),* }
                impl $name { $(getter!($field);)* }
            };
        }
        record!(A { x: Vec<u8>, y: u8, });
        record!(#[doc(hidden)] B { x: u8 });";
    assert_eq!(
        lines(source),
        ["a::A open struct", "a::A::x field", "a::A::x fn", "a::A::y field", "a::A::y fn"]
    );
}

#[test]
#[should_panic(expected = "cannot list the items that `bitflags!` defines")]
fn a_public_item_in_a_third_party_macro_is_refused() {
    lines("bitflags! { pub struct Flags: u8 {} }");
}

#[test]
fn re_exports_of_other_crates_and_all_platforms_are_listed() {
    let lists = api(&[
        ("a/src/lib.rs", "pub use b::{self, Unix, internal::Leaked};"),
        (
            "b/src/lib.rs",
            r#"#[cfg_attr(unix, path = "u.rs")] #[cfg_attr(windows, path = "w.rs")] mod native; pub use native::*;
            #[doc(hidden)] pub mod internal { pub struct Leaked(pub u8); }"#,
        ),
        ("b/src/u.rs", "pub struct Unix(u8);"),
        ("b/src/w.rs", "pub struct Windows(u8);"),
    ]);
    let expected = ["a mod", "a::Leaked open struct", "a::Leaked::0 field", "a::Unix = b::Unix", "a::b = b"];
    assert!(lists["a"].iter().eq(expected), "{lists:?}");
    assert!(lists["b"].iter().eq(["b mod", "b::Unix struct", "b::Windows struct"]), "{lists:?}");
}

#[test]
fn every_library_of_the_workspace_is_covered_unless_it_is_hidden_or_for_tests() {
    let libraries = production_libraries(&reader(&[
        ("Cargo.toml", "workspace.members = ['crates/new', 'binary', 'hidden', 'tests']"),
        ("hidden/Cargo.toml", "package.name = 'hidden'"),
        ("hidden/src/lib.rs", "//! Why.\n#![doc(hidden)]\n"),
        ("crates/new/Cargo.toml", "package.name = 'new-crate'"),
        ("crates/new/src/lib.rs", ""),
        ("tests/Cargo.toml", "package.name = 'starling-tests'"),
        ("tests/src/lib.rs", ""),
    ]));
    assert_eq!(libraries, [("new-crate".to_owned(), "crates/new".to_owned())].into());
}
