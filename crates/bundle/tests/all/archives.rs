//! Archives from a sender that a site cannot trust.

use crate::{MODEL, assert_refused, pack};
use bundle::{Bundle, MAX_BYTES, MAX_FILES};

fn archive(files: &[(&str, &str)]) -> Vec<u8> {
    let entries: Vec<_> =
        files.iter().map(|(path, text)| format!("{} {path}\n{text}\n", text.len())).collect();
    format!("starling-bundle 1\n{}", entries.concat()).into_bytes()
}

fn read_with(path: &str, text: &str) -> Result<Bundle, bundle::BundleError> {
    let mut files = [MODEL, (path, text)];
    files.sort_unstable();
    Bundle::from_bytes(&archive(&files))
}

#[test]
fn the_format_and_its_digest_never_change() {
    let bundle = pack(&[MODEL, ("a/b.py", "")]).unwrap();
    let expected = b"starling-bundle 1\n0 a/b.py\n\n15 model.py\nprint('hello')\n\n";
    assert_eq!(bundle.bytes(), expected);
    assert_eq!(bundle.digest(), blake3::hash(expected).to_hex().as_str());
    assert!(bundle::is_digest(bundle.digest()));
    assert_eq!(Bundle::from_bytes(expected), Ok(bundle));
}

#[test]
fn only_the_canonical_archive_is_accepted() {
    assert_refused(Bundle::from_bytes(&archive(&[MODEL, ("a.py", "")])), "canonical");
    assert_refused(Bundle::from_bytes(&archive(&[("model.py", "hidden"), MODEL])), "canonical");
    assert_refused(Bundle::from_bytes(b"starling-bundle 1\n+0 model.py\n\n"), "canonical");
    assert_refused(Bundle::from_bytes(b"starling-bundle 1\n99999999999999999999999 model.py\n\n"), "damaged");
    assert_refused(Bundle::from_bytes(b"PK\x03\x04"), "not a code bundle");
    let valid = archive(&[("model.py", "'é'")]);
    assert_refused(Bundle::from_bytes(&[&valid[..], b"x"].concat()), "damaged");
    assert!((0..valid.len()).all(|length| Bundle::from_bytes(&valid[..length]).is_err()));
}

#[test]
fn unsafe_paths_are_refused() {
    for (path, problem) in [
        ("/etc/a.py", "plain relative path"),
        ("../a.py", "plain relative path"),
        ("a/../b.py", "plain relative path"),
        ("a//b.py", "plain relative path"),
        ("", "plain relative path"),
        ("a\\b.py", "\\u{5c}"),
        ("C:a.py", "\\u{3a}"),
        ("a\u{1b}[2K.py", "\\u{1b}"),
        ("a\u{202e}yp.txt", "\\u{202e}"),
        ("e\u{301}.py", "\\u{301}"),
        (".git/config", "starts or ends"),
        ("Model.py", "collide"),
        ("model.py/a.py", "collide"),
        ("a.PYC", "compiled"),
        ("lib/a.so", "compiled"),
        ("starling/wire.py", "which the worker supplies"),
        (&"a".repeat(201), "201 bytes, expected at most 200"),
    ] {
        assert_refused(read_with(path, ""), problem);
    }
    assert_refused(
        Bundle::from_bytes(&archive(&[("A/a.py", ""), ("a/b.py", ""), MODEL])),
        "`A/` and `a/` collide",
    );
    assert!(read_with("größe/模型 2.py", "").is_ok());
}

#[test]
fn text_that_would_run_differently_from_how_it_reads_is_refused() {
    for (text, problem) in [
        ("# comment\rimport os\n", "lone carriage return in line 1"),
        ("\nx = '\u{202e}'\n", "\\u{202e} in line 2"),
        ("PK\u{3}\u{4}", "\\u{3}"),
        ("#!/bin/python\n# -*- coding: utf-7 -*-\n", "encoding `utf-7`"),
        ("# coding=unicode_escape\n", "encoding `unicode-escape`"),
    ] {
        assert_refused(read_with("a.py", text), problem);
    }
    assert!(read_with("a.py", "\u{feff}# coding: UTF-8\r\n\tx = 'é'\r\n").is_ok());
}

#[test]
fn the_limits_are_exact() {
    let room = MAX_BYTES - archive(&[MODEL]).len() - "1000000 a.txt\n\n".len();
    assert_eq!(read_with("a.txt", &"x".repeat(room)).unwrap().bytes().len(), MAX_BYTES);
    assert_refused(read_with("a.txt", &"x".repeat(room + 1)), "1048577 bytes, expected at most 1048576");
    assert_refused(pack(&[MODEL, ("a.txt", &"x".repeat(room + 1))]), "largest files are `a.txt`");
    let names: Vec<_> = (0..MAX_FILES).map(|number| format!("{number:04}.py")).collect();
    let files: Vec<_> = names.iter().map(|name| (name.as_str(), "")).chain([MODEL]).collect();
    assert!(Bundle::from_bytes(&archive(&files[1..])).is_ok());
    assert_refused(Bundle::from_bytes(&archive(&files)), "more than 1000 files");
    assert_refused(pack(&files), "more than 1000 files");
}
