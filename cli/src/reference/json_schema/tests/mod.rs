//! Makes mistakes in every key of every JSON Schema, and checks that each error names that key and its line.

mod cases;

use super::{FileKind, generate};
use crate::{
    daemons::{coordinator::CoordinatorSettings, relay::RelaySettings},
    inputs::run_file::read_spec,
    runtime::config::ConfigLayers,
};
use cases::{Case, Completion};
use simulation::experiments::{custom_algorithm::CustomAlgorithmLoader, sweep::Sweep};
use spec::aliases::{CONFIGURATION, RUN_FILE};
use std::path::Path;
use toml::Table;

/// `read` returns the error for a file. `quote` is the character around a key in that error.
fn check_every_key(kind: FileKind, complete: Completion, quote: &str, read: fn(&Path) -> Option<String>) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file.toml");
    let cases = cases::for_every_key(&generate(kind), complete);
    assert!(cases.len() > 100, "only {} cases", cases.len());
    let check = |Case { text, key, line, meant }: &Case| {
        std::fs::write(&file, text).unwrap();
        let error = read(&file).map(|error| error.replace(&format!("{}: ", file.display()), ""));
        let is_right = error.as_ref().is_some_and(|error| {
            error.starts_with(&format!("line {line}: {quote}{key}{quote}: "))
                && meant.as_ref().is_none_or(|meant| error.contains(&format!("did you mean `{meant}`?")))
        });
        (!is_right).then(|| format!("{text}-> {key}, line {line}: {error:?}\n"))
    };
    let wrong: Vec<String> = cases.iter().filter(|case| !is_exempt(&case.text)).filter_map(check).collect();
    assert!(wrong.is_empty(), "{} of {} errors are wrong:\n{}", wrong.len(), cases.len(), wrong.join("\n"));
}

/// Returns whether the file sets a limit that has always accepted `inf`, or is a custom algorithm with a hyperparameter.
/// Only Python can tell which hyperparameters exist.
fn is_exempt(text: &str) -> bool {
    let keys = [
        ".max_norm = inf",
        ".until = inf",
        ".weights.max = inf",
        "provider.entry.range = [inf",
        "algorithm.entry = true",
    ];
    keys.iter().any(|key| text.contains(key))
}

/// Adds what a run needs beyond the keys that its schema requires, so that validation reaches the key at `path`.
fn complete_run(file: &mut Table, path: &[String]) {
    let kind = file.get("algorithm").and_then(|algorithm| algorithm.get("kind")?.as_str());
    let is_gossip = kind.is_some_and(|kind| gossip::rules::RULES.iter().any(|rule| rule.name == kind));
    let section = path[0].as_str();
    if section.ends_with("analyses") {
        file.remove("analysis");
    }
    if is_gossip || section.ends_with("topology") || section.ends_with("member") {
        let gossip =
            "mode = 'decentralised'\nalgorithm.kind = 'dpsgd'\ntopology = { kind = 'ring', nodes = 4 }";
        for (key, value) in gossip.parse::<Table>().unwrap() {
            if !section.ends_with(&key) {
                file.entry(key).or_insert(value);
            }
        }
    }
    if !section.ends_with("data") {
        file.insert("data".to_owned(), Table::from_iter([("name".to_owned(), "x".into())]).into());
    }
}

#[test]
#[ignore = "slow: parses over 3,000 files"]
fn run_file() {
    check_every_key(FileKind::Run, complete_run, "", |file| {
        // The model file of an `evaluate` analysis is read before any key is checked.
        std::fs::write(file.with_file_name("x"), "{}").unwrap();
        let text = std::fs::read_to_string(file).unwrap();
        if text.lines().any(|line| line.starts_with("simulation") || line.starts_with("sweep")) {
            Sweep::read(&text, &[], None, None, &mut CustomAlgorithmLoader::for_run_file(file))
                .err()
                .map(|error| error.message)
        } else {
            read_spec(file).err().map(|error| error.message)
        }
    });
}

#[test]
fn worker() {
    check_every_key(
        FileKind::Worker,
        |_, _| {},
        "`",
        |file| {
            let settings: Result<::site::Config, _> = ConfigLayers::read(file).unwrap().extract();
            settings.err().map(|error| error.message)
        },
    );
}

#[test]
fn peer() {
    check_every_key(
        FileKind::Peer,
        |_, _| {},
        "`",
        |file| {
            let settings: Result<::peer::Config, _> = ConfigLayers::read(file).unwrap().extract();
            settings.err().map(|error| error.message)
        },
    );
}

#[test]
fn coordinator() {
    check_every_key(
        FileKind::Coordinator,
        |_, _| {},
        "`",
        |file| {
            ConfigLayers::read(file)
                .unwrap()
                .extract_server::<CoordinatorSettings>()
                .err()
                .map(|error| error.message)
        },
    );
}

#[test]
fn relay() {
    check_every_key(
        FileKind::Relay,
        |_, _| {},
        "`",
        |file| {
            ConfigLayers::read(file)
                .unwrap()
                .extract_server::<RelaySettings>()
                .err()
                .map(|error| error.message)
        },
    );
}

#[test]
fn every_alias_is_in_a_schema() {
    let configurations = [FileKind::Worker, FileKind::Coordinator].map(|kind| generate(kind).to_string());
    for (aliases, schemas) in
        [(RUN_FILE, generate(FileKind::Run).to_string()), (CONFIGURATION, configurations.concat())]
    {
        for alias in aliases.all() {
            assert!(schemas.contains(&format!("\"x-alias\":\"{}\"", alias.released())), "{alias:?}");
        }
    }
}
