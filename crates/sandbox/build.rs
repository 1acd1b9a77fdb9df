//! Embeds the Python package, so that delivered code always imports the version that matches the binary.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

fn main() -> io::Result<()> {
    // Paths are relative to this crate. A source distribution has the package at the workspace root.
    let root =
        ["../../python", "../.."].map(Path::new).into_iter().find(|root| root.join("starling").is_dir());
    let root =
        root.ok_or_else(|| io::Error::other("python/starling is missing; build from a complete clone"))?;
    let mut names = Vec::new();
    list_sources(root, "starling", &mut names)?;
    names.sort();
    // Watching the folder would rebuild whenever Python writes bytecode. A new module changes its importer.
    for name in &names {
        println!("cargo::rerun-if-changed={}", root.join(name).display());
    }
    let entries = names.iter().map(|name| {
        let path = format!("/{}/{name}", root.display());
        format!("({name:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {path:?})))")
    });
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?);
    fs::write(out.join("package.rs"), format!("&[{}]", entries.collect::<Vec<_>>().join(",\n")))
}

fn list_sources(root: &Path, folder: &str, names: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(root.join(folder))? {
        let entry = entry?;
        let name = format!("{folder}/{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            list_sources(root, &name, names)?;
        } else if entry.path().extension().is_some_and(|extension| extension == "py") {
            names.push(name);
        }
    }
    Ok(())
}
