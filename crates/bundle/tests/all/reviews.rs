//! What an owner sees before approving a bundle.

use crate::{MODEL, pack, pin};
use bundle::Change;

#[test]
fn a_review_shows_changed_files_and_the_entry_point() {
    let old = pack(&[("model.py", "a\nlr = 0.1\nb\n"), ("old.py", "gone\n"), ("same.py", "")]).unwrap();
    let settings = ("pyproject.toml", "tool.starling.entry = 'same.py'");
    let new = pack(&[("model.py", "a\r\nlr = 0.2\u{200b}\r\nb\r\n"), settings, ("same.py", "")]).unwrap();
    let review = new.review(Some(&old));
    let expected = format!(
        "code {}
compared with {}: 3 files changed (+2 -2), 0 dependencies changed
entry point: same.py (was model.py)

changed model.py
@@ -1,3 +1,3 @@
 a
-lr = 0.1
+lr = 0.2\\u{{200b}}
 b

removed old.py
@@ -1 +0,0 @@
-gone

added pyproject.toml
@@ -0,0 +1 @@
+tool.starling.entry = 'same.py'
",
        new.digest(),
        old.digest()
    );
    assert_eq!(review.to_string(), expected);
    assert_eq!(review.unchanged_files, 1);
    let added = &review.files[0].hunks[0].lines[2];
    assert_eq!((added.old, added.new), (None, Some(2)));
}

#[test]
fn a_review_shows_each_changed_dependency() {
    let locked = |pins: [String; 4]| pack(&[MODEL, ("requirements.lock", &pins.concat())]).unwrap();
    let old = locked([pin("a==1", 'a'), pin("b==1", 'a'), pin("c==1", 'a'), pin("same==1", 'a')]);
    let new = locked([pin("a==2", 'a'), pin("b==1", 'b'), pin("d==1", 'a'), pin("same==1", 'a')]);
    assert_eq!(
        new.review(Some(&old)).dependencies.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["changed: a from 1 to 2", "changed: b 1, with other hashes", "removed: c 1", "added: d 1"]
    );
}

#[test]
fn a_first_review_is_complete_and_invisible_changes_are_named() {
    let long = "x = 1\n".repeat(100_000) + &" ".repeat(10_000) + "last()";
    let first = pack(&[("model.py", &long), ("empty.py", "")]).unwrap();
    let review = first.review(None);
    assert!(review.files.iter().all(|file| file.change == Change::Added));
    assert_eq!(review.summary(), "2 files added (+100001 -0), 0 dependencies added");
    assert!(
        review.to_string().contains("added empty.py (empty file)")
            && review.to_string().ends_with("last()\n")
    );
    let windows = pack(&[("model.py", "print('hello')\r\n")]).unwrap();
    let review = windows.review(Some(&pack(&[MODEL]).unwrap()));
    assert_eq!(review.files[0].note.as_deref(), Some("only line endings differ"));
    assert_eq!(bundle::escape("a\tb\u{1b}[2K\u{202e}\n"), "a\tb\\u{1b}[2K\\u{202e}\\u{a}");
}
