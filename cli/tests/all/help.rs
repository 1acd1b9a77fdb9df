//! Tests the help texts, the `--json` output of local commands, and the generated reference pages.

use clap::{Arg, Command};
use serde_json::Value;
use std::{collections::BTreeMap, fmt::Write, fs, path::Path, process};

/// Returns every command with its path, such as `starling run list`, parents first.
fn commands() -> Vec<(String, Command)> {
    fn visit(path: &str, command: &Command, all: &mut Vec<(String, Command)>) {
        all.push((path.to_owned(), command.clone()));
        for child in
            command.get_subcommands().filter(|child| child.get_name() != "help" && !child.is_hide_set())
        {
            visit(&format!("{path} {}", child.get_name()), child, all);
        }
    }
    let mut root = starling::command();
    root.build();
    let mut all = Vec::new();
    visit("starling", &root, &mut all);
    all
}

fn examples(command: &Command) -> Vec<String> {
    let text = command.get_after_help().map_or_default(ToString::to_string);
    // The steps of a first federation start with who runs them.
    let lines =
        text.strip_prefix("Examples:\n").unwrap_or_default().lines().filter(|line| line.starts_with(' '));
    lines.map(|line| line[line.find("starling ").unwrap_or(0)..].trim().to_owned()).collect()
}

fn description(command: &Command) -> String {
    command.get_long_about().or(command.get_about()).map_or_default(ToString::to_string)
}

/// Splits an example into arguments as a shell would, with sample values for its variables.
fn arguments(example: &str) -> Vec<String> {
    let token = identity::Token::create(identity::Fingerprint::from_certificate(b"an authority")).text();
    let line = example.split(" >").next().unwrap();
    let line = line.replace("$TOKEN", &token).replace("$DIGEST", &"ab".repeat(32));
    let mut words = Vec::new();
    for (index, part) in line.split('\'').enumerate() {
        if index % 2 == 1 {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    words
}

/// Runs the binary in `folder` and returns its standard output.
fn run(folder: &Path, line: &str) -> String {
    let mut command = process::Command::new(env!("CARGO_BIN_EXE_starling"));
    let output = command.args(line.split(' ')).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command with `--json`, and checks that its help names every field of the output.
fn run_json(folder: &Path, name: &str, flags: &str) -> Vec<Value> {
    let (_, command) = commands().into_iter().find(|(path, _)| *path == format!("starling {name}")).unwrap();
    let help = description(&command);
    let (_, fields) = help.split_once("JSON fields").unwrap();
    let fields: Vec<&str> = fields.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
    let printed = run(folder, format!("{name} --json {flags}").trim_end());
    let objects: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(!objects.is_empty(), "{name} printed nothing");
    for key in objects.iter().flat_map(|object| object.as_object().unwrap().keys()) {
        assert!(fields.contains(&key.as_str()), "`{name} --help` does not list `{key}`");
    }
    objects
}

#[test]
fn every_example_parses() {
    for (path, command) in commands() {
        let lines = examples(&command);
        assert!(lines.iter().all(|line| line.len() < 100), "clap would wrap one of {lines:?}");
        for example in lines.join("\n").replace("\\\n", "").lines() {
            assert!(example.starts_with(&path), "`{example}` is not an example of `{path}`");
            if let Err(error) = starling::command().try_get_matches_from(arguments(example)) {
                panic!("{example}: {error}");
            }
        }
    }
}

#[test]
fn the_help_lists_a_first_federation_in_order() {
    let help = starling::command().render_help().to_string();
    let mut rest = help.split_once("A first federation").unwrap().1;
    let steps =
        ["init federation", "coordinator", "init site", "login", "run submit", "worker approve", "predict"];
    for step in steps {
        rest = rest.split_once(&format!("starling {step}")).unwrap_or_else(|| panic!("{step}: {help}")).1;
    }
}

#[test]
fn common_commands_have_examples() {
    for (path, mut command) in commands() {
        let help = command.render_long_help().to_string();
        assert!(help.contains("Examples:\n  starling"), "add `{path}` to cli/src/reference/help.rs");
    }
}

#[test]
fn out_and_to_are_interchangeable() {
    let mut seen = 0;
    for (path, command) in commands() {
        for arg in command.get_arguments() {
            let names = arg.get_long_and_visible_aliases().unwrap_or_default();
            assert_eq!(names.contains(&"out"), names.contains(&"to"), "{path}: {names:?}");
            seen += usize::from(names.contains(&"out"));
        }
    }
    assert!(seen >= 15, "{seen} output flags");
}

#[test]
fn commands_that_print_a_result_have_json_and_list_its_fields() {
    // Daemons, and commands whose output is code or a set of files.
    let exempt = [
        "coordinator",
        "relay",
        "provider",
        "service",
        "completions",
        "json-schema",
        "man",
        "algorithm rust",
    ];
    for (path, command) in commands().into_iter().filter(|(_, command)| !command.has_subcommands()) {
        if !exempt.contains(&path.trim_start_matches("starling ")) {
            assert!(command.get_arguments().any(|arg| arg.get_long() == Some("json")), "{path}: no --json");
            assert!(description(&command).contains("JSON fields"), "{path}: no list of JSON fields");
        }
    }
}

#[test]
fn local_commands_print_the_json_fields_in_their_help() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let secret = run_json(folder, "worker secret", "").remove(0)["secret"].clone();
    let config = format!("name = \"w1\"\nstate_dir = \"state\"\n[secure]\nsecret = {secret}\n");
    fs::write(folder.join("worker.toml"), config).unwrap();
    for (flags, kind) in [("--config worker.toml", "key"), ("--config worker.toml --secret", "secret")] {
        let found = run_json(folder, "worker fingerprint", flags).remove(0);
        assert_eq!(found["kind"], kind);
        assert_eq!(found["fingerprint"], run(folder, &format!("worker fingerprint {flags}")).trim());
    }
    let allow = format!("{} --config worker.toml", "ab".repeat(32));
    assert_eq!(run_json(folder, "algorithm allow", &allow)[0]["changed"], true);
    assert_eq!(run_json(folder, "algorithm allow", &allow)[0]["changed"], false);
    run_json(folder, "algorithm list", "");
    run_json(folder, "topology list", "");
    run_json(folder, "bench aggregate", "--parameters 1k --repeats 1");
    run_json(folder, "ca init", "--dir ca");
    run_json(folder, "ca peer", "--dir ca --name p --out p.pem");
    run_json(folder, "identity show", "p.pem");
    run_json(folder, "privacy epsilon", "--noise-multiplier 5 --rounds 2 --delta 1e-5");
}

#[test]
fn json_predictions_match_the_table() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let mut table = "x,label\n".to_owned();
    for row in 0..60 {
        writeln!(table, "{row}.5,{}", if row < 30 { "low" } else { "high" }).unwrap();
    }
    fs::write(folder.join("rows.csv"), table).unwrap();
    run(folder, "demo --data rows.csv --workers 2 --rounds 1 --partition iid --to demo --json");
    let flags = "demo/model.safetensors --data rows.csv";
    let objects = run_json(folder, "predict", flags);
    let printed = run(folder, &format!("predict {flags}"));
    let rows: Vec<Vec<&str>> = printed.lines().map(|line| line.split(',').collect()).collect();
    assert_eq!((objects.len(), rows.len()), (60, 61));
    let column = |name: &str| rows[0].iter().position(|cell| *cell == name).unwrap();
    for (index, (object, row)) in objects.iter().zip(&rows[1..]).enumerate() {
        assert_eq!(object["row"], index);
        assert_eq!(object["prediction"], row[column("prediction")]);
        let probability = object["probabilities"]["low"].as_f64().unwrap();
        assert_eq!(format!("{probability:.6}"), row[column("p(low)")]);
    }
    run(folder, &format!("predict {flags} --json --to out.jsonl"));
    assert_eq!(fs::read_to_string(folder.join("out.jsonl")).unwrap().lines().count(), 60);
}

/// Checks that a page equals `generate` of its current text, or rewrites it if `STARLING_UPDATE_DOCS` is set.
pub(crate) fn check_page(page: &str, generate: impl FnOnce(&str) -> String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page);
    let current = fs::read_to_string(&path).unwrap_or_default();
    let expected = generate(&current);
    if std::env::var_os("STARLING_UPDATE_DOCS").is_some() {
        fs::write(path, expected).unwrap();
    } else {
        assert!(
            current == expected,
            "{page} is stale; run `STARLING_UPDATE_DOCS=1 .ci/cargo test reference`"
        );
    }
}

/// Escapes Markdown syntax outside code spans.
fn escape(text: &str) -> String {
    let escape_part = |(index, part): (usize, &str)| {
        if index % 2 == 1 { part.to_owned() } else { part.replace('*', "\\*").replace('<', "&lt;") }
    };
    text.split('`').enumerate().map(escape_part).collect::<Vec<_>>().join("`")
}

/// Renders an argument as a Markdown list item.
fn render_argument(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help()).map_or_default(ToString::to_string);
    let paragraphs: Vec<&str> = help.split("\n\n").map(|text| text.trim_end_matches('.')).collect();
    let mut item = format!("* `{arg}`: {}.", escape(&paragraphs.join(". ")));
    for alias in arg.get_visible_aliases().unwrap_or_default() {
        write!(item, " Alias: `--{alias}`.").unwrap();
    }
    if !arg.get_action().takes_values() {
        return item;
    }
    let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    if !defaults.concat().is_empty() {
        write!(item, " Default: `{}`.", defaults.join(",")).unwrap();
    }
    if let Some(variable) = arg.get_env() {
        write!(item, " Environment: `{}`.", variable.display()).unwrap();
    }
    for value in arg.get_possible_values() {
        let help = value.get_help().map(|help| format!(": {}", escape(&help.to_string())));
        write!(item, "\n  * `{}`{}", value.get_name(), help.unwrap_or_default()).unwrap();
    }
    item
}

/// The groups of flags that the reference describes once: the heading, a command that takes them, and their names.
const FLAG_GROUPS: &[(&str, &str, &[&str])] = &[
    ("Connection flags", "run list", &["coordinator", "identity", "insecure"]),
    ("Paging flags", "run list", &["limit", "after", "reverse"]),
    ("Signature flags", "run submit", &["valid", "single-use", "sign-weights"]),
    ("Logging flags", "coordinator", &["log-format", "log"]),
    ("Local worker flags", "worker pending", &["config", "state-dir"]),
    ("Worker record flags", "worker history", &["config", "state-dir"]),
    ("Worker catalogue flags", "worker catalogue list", &["config", "state-dir"]),
    ("Peer connection flags", "peer status", &["peer", "identity", "members", "config"]),
    ("Certificate flags", "ca peer", &["dir", "name", "to", "request", "days"]),
    (
        "Privacy mechanism flags",
        "privacy epsilon",
        &["unit", "adjacency", "mechanism", "sampling-rate", "sample-size", "population"],
    ),
    ("Provider flags", "evaluate", &["provider", "provider-run", "worker-config"]),
    ("Reading data", "data", &["read"]),
    ("Base model", "evaluate", &["base"]),
    ("JSON output", "demo", &["json"]),
    ("JSON Lines output", "run list", &["json"]),
    ("Overwriting files", "run export", &["force"]),
    ("Failing on warnings", "run export", &["strict"]),
];

/// A repeated flag outside the groups stays in place if its entry is shorter, because a link would save little.
const LINKED_WORDS_MIN: usize = 13;

/// Flags that several commands take with the same help, defaults and values.
struct FlagGroup {
    heading: &'static str,
    link: String,
    items: Vec<String>,
}

fn flag_groups(commands: &[(String, Command)]) -> Vec<FlagGroup> {
    let group = |&(heading, source, names): &(&'static str, &str, &[&str])| {
        let (_, command) = commands.iter().find(|(path, _)| *path == format!("starling {source}")).unwrap();
        let item = |name: &&str| {
            let arg = shown_arguments(command).find(|arg| arg.get_long() == Some(name));
            render_argument(arg.unwrap_or_else(|| panic!("`{source}` has no --{name}; update FLAG_GROUPS")))
        };
        let text = match names {
            [name] => format!("`--{name}`"),
            _ => heading.trim_end_matches(" flags").to_lowercase(),
        };
        let link = format!("[{text}](#{})", anchor(heading));
        FlagGroup { heading, link, items: names.iter().map(item).collect() }
    };
    FLAG_GROUPS.iter().map(group).collect()
}

fn anchor(heading: &str) -> String {
    heading.to_lowercase().replace(' ', "-")
}

fn shown_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help")
}

/// Renders a command's own arguments, and then links to the groups whose flags it all takes.
///
/// `described` holds the first command with each entry. Later commands link to that one.
fn render_arguments(
    path: &str,
    command: &Command,
    groups: &[FlagGroup],
    described: &mut BTreeMap<String, String>,
) -> Vec<String> {
    let mut own: Vec<_> = shown_arguments(command).map(|arg| (arg, render_argument(arg))).collect();
    let mut links = Vec::new();
    for group in groups {
        if group.items.iter().all(|shared| own.iter().any(|(_, item)| item == shared)) {
            own.retain(|(_, item)| !group.items.contains(item));
            links.push(group.link.as_str());
        }
    }
    let (mut items, mut repeated) = (Vec::new(), BTreeMap::<String, Vec<String>>::new());
    for (arg, item) in own {
        let first = described.entry(item.clone()).or_insert_with(|| path.to_owned());
        if first == path || arg.is_positional() || item.split_whitespace().count() < LINKED_WORDS_MIN {
            items.push(item);
        } else {
            repeated.entry(first.clone()).or_default().push(format!("`{arg}`"));
        }
    }
    for (first, flags) in repeated {
        let name = first.trim_start_matches("starling ");
        items.push(format!("* {}: As for [`{name}`](#{}).", flags.join(", "), anchor(&first)));
    }
    if !links.is_empty() {
        items.push(format!("* Shared flags: {}.", links.join(", ")));
    }
    items
}

/// Renders a command as a section of the reference.
fn render_command(path: &str, command: &mut Command, arguments: &[String]) -> String {
    let level = if path.split(' ').count() > 2 { "###" } else { "##" };
    let mut blocks = vec![
        format!("{level} {path}"),
        format!("{}.", escape(description(command).trim_end_matches('.'))),
        format!("```text\n{}\n```", command.render_usage()),
    ];
    blocks.extend(command.get_visible_aliases().map(|alias| format!("Also accepted as `{alias}`.")));
    let link = |child: &Command| format!("[`{0}`](#{1}-{0})", child.get_name(), anchor(path));
    let summary = |child: &Command| escape(&child.get_about().map_or_default(ToString::to_string));
    let children =
        command.get_subcommands().filter(|child| child.get_name() != "help" && !child.is_hide_set());
    // Only the root repeats the summaries, as the index of the page.
    if path == "starling" {
        let items: Vec<_> = children.map(|child| format!("* {}: {}.", link(child), summary(child))).collect();
        blocks.push(format!("Commands:\n\n{}", items.join("\n")));
    } else {
        let links: Vec<_> = children.map(link).collect();
        blocks.extend((!links.is_empty()).then(|| format!("Commands: {}.", links.join(", "))));
    }
    if !arguments.is_empty() {
        blocks.push(format!("Arguments:\n\n{}", arguments.join("\n")));
    }
    let examples = examples(command);
    if !examples.is_empty() {
        blocks.push(format!("Examples:\n\n```bash\n{}\n```", examples.join("\n")));
    }
    let footer = command.get_after_long_help().map_or_default(ToString::to_string);
    if let Some((_, codes)) = footer.split_once("Exit codes:\n") {
        blocks.push(format!("Exit codes:\n\n```text\n{codes}\n```"));
    }
    blocks.join("\n\n")
}

fn cli_reference() -> String {
    let mut page = "# Command-line reference\n\nFlags that several commands take are described once. Each command \
        links to its groups of [shared flags](#shared-flags).\n\nThis page is generated from the `--help` texts. \
        To update it, run `STARLING_UPDATE_DOCS=1 .ci/cargo test reference`.\n"
        .to_owned();
    let commands = commands();
    let groups = flag_groups(&commands);
    let mut described = BTreeMap::new();
    for (path, mut command) in commands {
        let arguments = render_arguments(&path, &command, &groups, &mut described);
        writeln!(page, "\n{}", render_command(&path, &mut command, &arguments)).unwrap();
    }
    page += "\n## Shared flags\n\nA command that links to a group takes every flag in it.\n";
    for FlagGroup { heading, link, items } in groups {
        assert!(page.matches(&link).count() > 1, "only one command takes `{heading}`; update FLAG_GROUPS");
        writeln!(page, "\n### {heading}\n\n{}", items.join("\n")).unwrap();
    }
    page
}

#[test]
fn cli_reference_is_up_to_date() {
    check_page("docs/reference/cli.md", |_| cli_reference());
}

#[test]
fn cli_reference_describes_every_argument_under_its_command_or_one_link_away() {
    let page = cli_reference();
    let sections: BTreeMap<String, &str> = page
        .split("\n##")
        .filter_map(|section| section.trim_start_matches(['#', ' ']).split_once('\n'))
        .map(|(heading, body)| (anchor(heading), body))
        .collect();
    for (path, command) in commands() {
        let section = sections[&anchor(&path)];
        for arg in shown_arguments(&command) {
            let names_it =
                |line: &&str| line.starts_with("* Shared flags:") || line.contains(&format!("`{arg}`"));
            let links = section.lines().filter(names_it).flat_map(|line| line.split("](#").skip(1));
            let mut places = links.map(|link| sections[link.split(')').next().unwrap()]).chain([section]);
            let item = render_argument(arg) + "\n";
            assert!(places.any(|place| place.contains(&item)), "`{arg}` of `{path}` is not described");
        }
    }
}

#[test]
fn algorithm_reference_is_up_to_date() {
    const BEGIN: &str = "<!-- begin generated table -->\n";
    const END: &str = "<!-- end generated table -->\n";
    let table = run(Path::new("."), "rule list --markdown");
    assert!(table.lines().count() > algorithms::rules::RULES.len());
    check_page("docs/reference/algorithms.md", |page| {
        let (before, rest) = page.split_once(BEGIN).unwrap();
        let (_, after) = rest.split_once(END).unwrap();
        format!("{before}{BEGIN}\n{table}\n{END}{after}")
    });
}
