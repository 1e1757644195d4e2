//! Makes `docs/command.md` from the definitions of the options and from the help texts, and tests that it is current.

use std::collections::HashSet;

use clap::{Arg, Command, CommandFactory};

use crate::args::Cli;

const REWRITE: &str = "TENURE_WRITE_DOCS=1 cargo test --bin tenure reference";

#[test]
fn the_reference_of_the_command_is_current() {
    let (path, page) = (concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/command.md"), page());
    if std::env::var_os("TENURE_WRITE_DOCS").is_some() {
        std::fs::write(path, &page).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == page, "docs/command.md is out of date: run `{REWRITE}`");
}

fn page() -> String {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    let mut blocks = vec![
        format!("<!-- Generated from the command's options and help texts by `{REWRITE}`. -->"),
        "# The command and its configuration".to_owned(),
    ];
    describe(&root, &mut blocks, &mut HashSet::new());
    blocks.join("\n\n") + "\n"
}

/// Adds a command and its subcommands. Help texts share some paragraphs, so those in `written` are left out.
fn describe(command: &Command, blocks: &mut Vec<String>, written: &mut HashSet<String>) {
    let subcommands = || command.get_subcommands().filter(|command| !command.is_hide_set());
    let usage = command.clone().render_usage().to_string();
    blocks.push(format!("## {}", name(command)));
    blocks.push(format!("{}.", about(command)));
    blocks.push(format!("```text\n{usage}\n```"));
    let link = |to: &Command| format!("[`{}`](#{})", to.get_name(), name(to).replace(' ', "-"));
    blocks.extend(table("subcommand", subcommands().map(|command| [link(command), about(command)])));
    let options = command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help");
    let options = options.filter(|arg| !arg.is_global_set() || written.insert(arg.to_string()));
    blocks.extend(table("option", options.map(option)));
    let help = command.get_after_long_help().or(command.get_after_help()).map(ToString::to_string).unwrap_or_default();
    for text in help.split("\n\n").map(|text| text.trim_matches('\n')) {
        if !text.is_empty() && written.insert(text.to_owned()) {
            blocks.push(paragraph(text));
        }
    }
    subcommands().for_each(|command| describe(command, blocks, written));
}

fn name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

fn option(arg: &Arg) -> [String; 2] {
    let short = arg.get_long().and(arg.get_short()).map(|short| format!("`-{short}`, ")).unwrap_or_default();
    let aliases = arg.get_visible_aliases().unwrap_or_default();
    let aliases = aliases.iter().map(|alias| format!(", `--{alias}`")).collect::<Vec<_>>().concat();
    let mut meaning = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    if arg.get_action().takes_values() {
        let values: Vec<_> = arg.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
        if !values.is_empty() {
            meaning += &format!(": {}", values.join(", "));
        }
        for default in arg.get_default_values() {
            meaning += &format!(" [default: `{}`]", default.to_string_lossy());
        }
    }
    [format!("{short}`{arg}`{aliases}"), meaning]
}

fn table(heading: &str, rows: impl Iterator<Item = [String; 2]>) -> Option<String> {
    let rows = rows.map(|row| row.map(|cell| cell.replace('|', "\\|").replace('\n', " ")));
    let rows: Vec<String> = rows.map(|[name, meaning]| format!("| {name} | {meaning} |")).collect();
    (!rows.is_empty()).then(|| format!("| {heading} | meaning |\n| --- | --- |\n{}", rows.join("\n")))
}

/// A paragraph of a help text may begin with a heading. Prose is one line, and everything else keeps its layout.
fn paragraph(text: &str) -> String {
    match text.split_once(":\n") {
        Some((heading, rest)) if !heading.contains('\n') && !heading.starts_with(' ') => {
            format!("### {heading}\n\n{}", paragraph(rest))
        }
        _ if !text.contains('\n') && text.ends_with(['.', ':']) => text.trim().replace(" ~", " \\~"),
        _ => format!("```text\n{text}\n```"),
    }
}
