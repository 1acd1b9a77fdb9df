//! Checks the documentation against the binary: documented commands must parse, and tables that list a
//! registry must be complete. `python/tests/docs/test_tutorials.py` runs the tutorials and checks the links.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const STARLING: &str = env!("CARGO_BIN_EXE_starling");

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns a `PATH` in which the binary under test comes first.
fn path() -> String {
    let programs = Path::new(STARLING).parent().unwrap().display();
    format!("{programs}:{}", std::env::var("PATH").unwrap_or_default())
}

/// Returns the path and text of the README and of every page under `docs/`, including subfolders.
fn pages() -> Vec<(String, String)> {
    let mut pages = vec![("README.md".to_owned(), read("README.md"))];
    let mut folders = vec!["docs".to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root().join(&folder)).unwrap() {
            let entry = entry.unwrap();
            let name = format!("{folder}/{}", entry.file_name().to_string_lossy());
            if entry.path().is_dir() {
                folders.push(name);
            } else if entry.path().extension().is_some_and(|extension| extension == "md") {
                let text = read(&name);
                pages.push((name, text));
            }
        }
    }
    pages
}

/// Returns the shell blocks of a page, with continuation lines joined.
fn scripts(page: &str) -> Vec<String> {
    let blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.map(|block| block.replace("\\\n", " ")).collect()
}

/// Returns the first cell of every table row on a page.
fn first_cells(page: &str) -> Vec<&str> {
    page.lines().filter_map(|line| line.strip_prefix("| ")?.split(" |").next()).collect()
}

#[test]
fn every_command_in_the_manual_parses() {
    let mut seen = 0;
    let path = path();
    for (name, page) in pages() {
        for line in scripts(&page).iter().flat_map(|script| script.lines()) {
            let Some(at) = line.find("starling ").filter(|_| !line.starts_with('#')) else { continue };
            // The command ends at a comment, a redirection or the start of another command.
            let ends = [" #", " &", " >", " < ", " 2>", " |", ";", ")"]
                .iter()
                .filter_map(|end| line[at..].find(end));
            let command = &line[at..ends.min().map_or(line.len(), |end| at + end)];
            let script = format!("{command} --help");
            let output = Command::new("bash").args(["-c", &script]).env("PATH", &path).output().unwrap();
            let text = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{name}: `{line}`: {text}");
            seen += 1;
        }
    }
    assert!(seen > 30, "{seen} commands");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: GNU timeout")]
fn a_newcomer_can_copy_the_manual_setup() {
    let mut blocks = scripts(&read("docs/tutorials/manual-setup.md"));
    blocks.retain(|block| !block.starts_with("cargo install"));
    let script = blocks.concat();
    // Run the tutorial's commands on a free port, with fewer rounds.
    let port = starling::loopback::free_addresses(1).unwrap()[0].port();
    let url = format!("https://127.0.0.1:{port}");
    let script = script
        .replace("starling coordinator", "starling coordinator --page 127.0.0.1:0 --listen \"$LISTEN\"")
        .replace(
            "starling worker --config",
            "starling worker --coordinator \"$STARLING_COORDINATOR\" --config",
        );
    let folder = tempfile::tempdir().unwrap();
    let samples = folder.path().join("deploy/samples");
    fs::create_dir_all(&samples).unwrap();
    let tables = ["ward-1.csv", "ward-2.csv", "ward-3.csv", "ward-new.csv"];
    for sample in ["coordinator.toml", "worker-ward.toml", "run-ward.toml"].into_iter().chain(tables) {
        let text = read(&format!("deploy/samples/{sample}"));
        fs::write(samples.join(sample), text.replace("rounds = 10", "rounds = 2")).unwrap();
    }
    let path = path();
    let output = Command::new("timeout")
        .args(["300", "bash", "-euc", &script])
        .current_dir(folder.path())
        .envs([("PATH", &path), ("STARLING_COORDINATOR", &url), ("LISTEN", &format!("127.0.0.1:{port}"))])
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}\n{}", text(&output.stdout), text(&output.stderr));
    assert!(folder.path().join("model.safetensors").is_file());
}

#[test]
fn the_algorithm_table_matches_the_command_output() {
    let printed = Command::new(STARLING).args(["rule", "list", "--markdown"]).output().unwrap().stdout;
    let printed = String::from_utf8(printed).unwrap();
    assert!(printed.lines().count() > algorithms::rules::RULES.len());
    assert!(
        read("docs/reference/algorithms.md").contains(&printed),
        "docs/reference/algorithms.md must have:\n{printed}"
    );
}

#[test]
fn every_peer_algorithm_is_documented() {
    let page = read("docs/guides/decentralised.md");
    let cells = first_cells(&page).join(", ");
    for row in gossip::rules::RULES {
        assert!(
            cells.contains(&format!("`{}`", row.name)),
            "docs/guides/decentralised.md has no `{}`",
            row.name
        );
    }
}

#[test]
fn documented_exit_codes_match_the_binary() {
    let page = read("docs/reference/scripting.md");
    let help = Command::new(STARLING).arg("--help").output().unwrap().stdout;
    let help = String::from_utf8(help).unwrap();
    let codes: Vec<&str> = help.split_once("Exit codes:").unwrap().1.lines().map(str::trim).collect();
    for line in codes.into_iter().filter(|line| !line.is_empty()) {
        let (code, _) = line.split_once("  ").unwrap();
        assert!(first_cells(&page).contains(&code), "docs/reference/scripting.md lacks `{line}`");
    }
}
