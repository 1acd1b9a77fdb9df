//! The lock files that tools and editors write, and the lines that a site must never pass to uv.

use crate::{MODEL, assert_refused, folder, pack, pin};
use bundle::Bundle;

#[test]
fn a_lock_file_is_read_in_each_encoding_and_layout() {
    let (a, b) = ("a".repeat(64), "b".repeat(64));
    let text = format!(
        "# generated\n\nTyping_Extensions[x] == 4.1 ; python_version < '3.13' \\\n\t--hash=sha256:{b} \\  \n  \
         --hash sha256:{a}  # via torch\n    # via numpy\n"
    );
    let expected =
        format!("typing-extensions==4.1 ; python_version < '3.13' --hash=sha256:{a} --hash=sha256:{b}");
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let wide = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.into_bytes(), windows.into_bytes(), wide] {
        for name in ["requirements.lock", "requirements.txt"] {
            let project = folder(&[MODEL]);
            std::fs::write(project.path().join(name), &bytes).unwrap();
            let bundle = Bundle::pack(project.path()).unwrap().bundle;
            assert_eq!(
                bundle.requirements().iter().map(bundle::Requirement::to_line).collect::<Vec<_>>(),
                [&*expected]
            );
        }
    }
}

#[test]
fn anything_but_a_hashed_pin_is_refused_with_its_line() {
    for (line, problem) in [
        ("--index-url https://example.test".to_owned(), "is an option"),
        ("-e .".to_owned(), "is an option"),
        ("-r other.txt".to_owned(), "is an option"),
        (pin("a @ https://example.test/a.whl?b==1", 'a'), "is not of the form"),
        (pin("./a==1", 'a'), "is not of the form"),
        (pin("a>=1", 'a'), "is not of the form"),
        (pin("a==1.*", 'a'), "is not of the form"),
        (pin("a==${VERSION}", 'a'), "is not of the form"),
        (pin("a==1 ; os_name == 'posix' -f .", 'a'), "unsupported environment marker"),
        (pin("a==1 --no-binary=a", 'a'), "option other than"),
        ("a==1 --hash=md5:00".to_owned(), "option other than"),
        ("a==1".to_owned(), "has no `--hash"),
        (pin("First==2", 'a'), "second time"),
    ] {
        let result = pack(&[MODEL, ("requirements.lock", &(pin("first==1", 'a') + &line))]);
        assert_refused(result.clone(), "requirements.lock, line 2");
        assert_refused(result, problem);
    }
    assert_refused(pack(&[MODEL, ("requirements.txt", "torch\n")]), "needs `torch` but has no lock file");
    let poetry = ("pyproject.toml", "[tool.poetry.dependencies]\ntorch = '^2'");
    assert_refused(pack(&[MODEL, poetry]), "`[tool.poetry]`, and it has no lock file");
}
