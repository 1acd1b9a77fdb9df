//! Lists the subcommands of a large command by task, because clap supports only one heading for them.

use super::help::MAX_WIDTH;
use clap::Command;
use std::fmt::Write;

/// Headings, each with the names of its subcommands.
type Groups = &'static [(&'static str, &'static [&'static str])];

const ROOT: Groups = &[
    ("Get started", &["demo", "init", "data", "schema"]),
    ("Train and analyse", &["run", "simulate", "compare", "algorithm", "topology", "privacy"]),
    ("Use a model", &["evaluate", "predict", "convert", "provider"]),
    ("Fine-tune a pretrained model", &["preview", "generate", "adapter"]),
    ("Start a federation", &["coordinator", "worker", "relay", "peer", "service"]),
    ("Manage access", &["ca", "token", "identity", "login", "logout", "project", "catalogue"]),
    ("Operate", &["doctor", "health", "audit", "backup", "store", "bench"]),
    ("Set up your tools", &["json-schema", "completions", "man"]),
];

const RUN: Groups = &[
    ("Submit", &["check", "submit", "code", "copy", "sign", "key"]),
    ("Monitor", &["list", "show", "watch"]),
    ("Control", &["pause", "resume", "cancel", "extend", "unlearn", "delete"]),
    ("Get results", &["export", "report", "plot"]),
];

const WORKER: Groups = &[
    ("Site owner: approve runs", &["console", "pending", "approve", "refuse", "code"]),
    ("Site owner: see results", &["results", "export", "compare", "history"]),
    ("Site owner: set up", &["catalogue", "secret", "fingerprint", "trust", "devices"]),
    ("Operator", &["list", "release"]),
];

/// The released names of renamed subcommands, which the lists keep.
const RENAMED: [&str; 2] = ["rule", "forget"];

const GROUPS: [(&str, Groups); 3] = [("", ROOT), ("run", RUN), ("worker", WORKER)];

/// Groups the subcommands in the help of `command`, if it has groups. `path` is empty for the root.
pub(crate) fn apply(command: Command, path: &str) -> Command {
    let Some((_, groups)) = GROUPS.iter().find(|(grouped, _)| *grouped == path) else { return command };
    let header = *command.get_styles().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}",
        list(&command, groups)
    );
    command.help_template(template)
}

/// Renders the groups. Clap aligns and wraps all entries together, and the headings are inserted afterwards.
fn list(command: &Command, groups: Groups) -> String {
    let entry = |name: &'static str, about: String| Command::new(name).about(about);
    let names = groups.iter().flat_map(|(_, names)| names.iter().copied());
    let subcommands = names.filter_map(|name| Some((name, command.find_subcommand(name)?)));
    let about = |subcommand: &Command| subcommand.get_about().map_or_default(ToString::to_string);
    let entries = subcommands.map(|(name, subcommand)| entry(name, about(subcommand)));
    let help = entry("help", "Prints this message or the help of a subcommand".to_owned());
    let renamed = RENAMED.iter().filter_map(|alias| {
        Some(entry(alias, format!("Another name for `{}`", command.find_subcommand(alias)?.get_name())))
    });
    let rendered = Command::new("list")
        .disable_help_subcommand(true)
        .max_term_width(MAX_WIDTH)
        .help_template("Commands:\n{subcommands}")
        .subcommands(entries.chain([help]).chain(renamed))
        .render_help();
    let header = command.get_styles().get_header();
    let headings = || groups.iter().map(|(heading, names)| (*heading, names[0])).chain([("Other", "help")]);
    let mut text = String::new();
    for (plain, styled) in rendered.to_string().lines().zip(rendered.ansi().to_string().lines()).skip(1) {
        if let Some((heading, _)) = headings().find(|(_, first)| plain.starts_with(&format!("  {first} "))) {
            // Scripts read the list up to the first empty line, so the line between two groups holds a space.
            let gap = if text.is_empty() { "" } else { " \n" };
            let _ = writeln!(text, "{gap} {header}{heading}{header:#}");
        }
        let _ = writeln!(text, "{styled}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = crate::command();
        for (path, groups) in GROUPS {
            let command = root.find_subcommand(path).unwrap_or(&root);
            let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
            let mut expected: Vec<&str> = visible.map(Command::get_name).collect();
            let mut grouped: Vec<&str> = groups.iter().flat_map(|(_, names)| names.iter().copied()).collect();
            expected.sort_unstable();
            grouped.sort_unstable();
            assert_eq!(grouped, expected, "update cli/src/reference/help_groups.rs");
        }
    }

    #[test]
    fn short_and_long_help_list_every_name_under_a_heading() {
        for (path, groups) in GROUPS {
            for flag in ["-h", "--help"] {
                let line = format!("starling {path} {flag}");
                let help = crate::command().try_get_matches_from(line.split_whitespace()).unwrap_err();
                let help = help.to_string();
                let list = help.split_once("\nCommands:\n").unwrap().1.split("\n\n").next().unwrap();
                for (heading, names) in groups {
                    assert!(list.contains(&format!(" {heading}\n  {} ", names[0])), "{help}");
                }
                let root = crate::command();
                let command = root.find_subcommand(path).unwrap_or(&root);
                let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
                for name in visible.flat_map(Command::get_name_and_visible_aliases) {
                    assert_eq!(list.matches(&format!("\n  {name} ")).count(), 1, "{name}: {help}");
                }
                assert!(help.contains("\nOptions:\n") && help.contains("\nExamples:\n"), "{help}");
            }
        }
    }
}
