//! Help in Docker's layout: usage line, description, aliases, commands, options in two columns.

use argh::{CommandInfoWithArgs, FlagInfo, FlagInfoKind};

use super::argv::{self, CommandContext, EarlyExit, full_command};
use super::docker;
use crate::manual;
use crate::text::capitalize;

/// The top-level commands by task.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Get started", &["init", "join", "compose", "service", "demo"]),
    ("Run applications", &["stack", "container", "exec", "volume", "network", "secret", "config"]),
    ("Manage images", &["image", "pull", "load", "login", "logout"]),
    ("See what happens", &["check", "dashboard", "events", "inspect", "info", "version"]),
    ("Back up and recover", &["backup", "restore", "takeover"]),
    (
        "Manage the cluster",
        &[
            "node",
            "join-token",
            "site-key",
            "leave",
            "upgrade",
            "update",
            "ca",
            "unlock",
            "unlock-key",
            "swarm",
        ],
    ),
    ("Manage this machine", &["system", "daemon", "completion", "uninstall"]),
];

/// The text and exit code for `early_exit`. With code 0, the text is the requested output.
pub(crate) fn explain(early_exit: &EarlyExit, columns: usize) -> (String, u8) {
    match early_exit {
        EarlyExit::Help(context) | EarlyExit::MissingSubcommand(context) => {
            (render(context, columns), 0)
        }
        EarlyExit::Topic(page) => (page.source.text().to_owned(), 0),
        EarlyExit::UnknownTopic(name, suggestion) => {
            let suggestion = suggestion
                .map(|suggestion| format!("Did you mean '{suggestion}'?\n"))
                .unwrap_or_default();
            (format!("skep: unknown command or topic: {name}\n{suggestion}See 'skep --help'."), 1)
        }
        EarlyExit::Version => (format!("skep version {}\n", env!("CARGO_PKG_VERSION")), 0),
        EarlyExit::InvalidFlag(context, reason, suggestion) => {
            let suggestion =
                suggestion.as_ref().map(|suggestion| format!("Did you mean {suggestion}?\n"));
            let suggestion = suggestion.unwrap_or_default();
            let code = if context.path.starts_with("compose") { 1 } else { 125 };
            (format!("{reason}\n{suggestion}See '{} --help'.", full_command(context)), code)
        }
        EarlyExit::InvalidUsage(reason) => (reason.clone(), 1),
        EarlyExit::Unsupported(command) => (docker::command_error(command), 1),
        EarlyExit::WrongArgCount(context, reason) => {
            let (command, usage) = (full_command(context), usage(context));
            let description = context.info.description;
            (format!("{reason}\nSee '{command} --help'.\n\n{usage}\n\n{description}"), 1)
        }
        EarlyExit::UnknownCommand(context, name, suggestion) => {
            let command = full_command(context);
            let suggestion =
                suggestion.as_ref().map(|suggestion| format!("Did you mean '{suggestion}'?\n"));
            let suggestion = suggestion.unwrap_or_default();
            (
                format!(
                    "skep: unknown command: {command} {name}\n{suggestion}See '{command} --help'."
                ),
                1,
            )
        }
    }
}

/// The help of one command, wrapped for a terminal of `columns`.
pub(crate) fn render(context: &CommandContext, columns: usize) -> String {
    let info = &context.info;
    let mut out = format!("{}\n\n{}\n", usage(context), info.description);
    let aliases = aliases(context);
    if !aliases.is_empty() {
        out += &format!("\nAliases:\n  {aliases}\n");
    }
    if context.path.is_empty() {
        GROUPS.iter().for_each(|(title, names)| out += &commands(info, title, names));
    } else if !info.commands.is_empty() {
        let mut names = Vec::from_iter(info.commands.iter().map(|sub| sub.name));
        names.sort_unstable();
        out += &commands(info, "Commands", &names);
    }
    if context.path.is_empty() {
        out.push_str("\nContainer shortcuts:\n");
        let mut names: Vec<&str> = argv::container_shortcuts().collect();
        names.sort_unstable();
        let lines: Vec<_> = names.chunks(9).map(|line| line.join(", ")).collect();
        out += &format!("  {}\n", lines.join(",\n  "));
        let name_width = manual::pages().map(|page| page.topic.len()).max().unwrap_or(0);
        for section in &manual::SECTIONS {
            out += &format!("\n{}:\n", section.heading);
            for page in section.pages {
                out += &format!("  {:name_width$}  {}\n", page.topic, page.title());
            }
        }
    }
    let options = options(info, columns);
    if !options.is_empty() {
        out += &format!("\nOptions:\n{options}");
    }
    if !info.commands.is_empty() {
        let name = full_command(context);
        out += &format!("\nRun '{name} COMMAND --help' for more information on a command.\n");
    }
    if context.path.is_empty() {
        out.push_str("Run 'skep help TOPIC' to read a page of the manual.\n");
    }
    out
}

fn commands(info: &CommandInfoWithArgs, title: &str, names: &[&str]) -> String {
    let width = info.commands.iter().map(|sub| sub.name.len()).max().unwrap_or(0).max(11);
    let found = names.iter().filter_map(|name| info.commands.iter().find(|sub| sub.name == *name));
    let lines = found.map(|sub| format!("  {:width$} {}\n", sub.name, sub.command.description));
    format!("\n{title}:\n{}", String::from_iter(lines))
}

/// `Usage:  skep service create [OPTIONS] IMAGE [COMMAND] [ARG...]`.
fn usage(context: &CommandContext) -> String {
    let mut line = format!("Usage:  {}", full_command(context));
    if argv::flags(&context.info).next().is_some() {
        line.push_str(" [OPTIONS]");
    }
    if !context.info.commands.is_empty() {
        line.push_str(" COMMAND");
    }
    let synopsis = argv::synopsis(&context.info);
    if !synopsis.is_empty() {
        line.push(' ');
        line.push_str(synopsis);
    }
    line
}

/// Every spelling of a command that has more than one.
fn aliases(context: &CommandContext) -> String {
    let mut names = vec![full_command(context)];
    for (group, alias, target) in argv::ALIASES {
        let full = format!("{group} {}", target.join(" "));
        if full.trim_start() == context.path {
            names.push(format!("skep {group} {alias}").replace("  ", " "));
        }
    }
    for (short, long) in [
        ("init", "swarm init"),
        ("leave", "swarm leave"),
        ("info", "system info"),
        ("pull", "image pull"),
        ("load", "image load"),
    ] {
        if context.path == short || context.path == long {
            names = vec![format!("skep {long}"), format!("skep {short}")];
        }
    }
    if names.len() > 1 { names.join(", ") } else { String::new() }
}

fn options(info: &CommandInfoWithArgs, columns: usize) -> String {
    let mut flags: Vec<&FlagInfo<'_>> = argv::flags(info).filter(|flag| !flag.hidden).collect();
    flags.sort_by_key(|flag| flag.long);
    let names: Vec<String> = flags.iter().map(|flag| flag_column(flag)).collect();
    let name_width = names.iter().map(String::len).max().unwrap_or(0);
    let mut out = String::new();
    for (flag, names) in flags.iter().zip(&names) {
        let description =
            wrap(name_width + 3, columns.saturating_sub(1), &capitalize(flag.description));
        out += &format!("{names:name_width$}   {description}\n");
    }
    out
}

fn flag_column(flag: &FlagInfo<'_>) -> String {
    let short = flag.short.map_or_else(|| "    ".to_owned(), |short| format!("-{short}, "));
    match flag.kind {
        FlagInfoKind::Option { arg_name } if arg_name != "bool" => {
            format!("  {short}{} {arg_name}", flag.long)
        }
        _ => format!("  {short}{}", flag.long),
    }
}

/// Minimum width at which wrapping is useful.
const WRAP_MIN: usize = 24;

/// Characters by which a line may overflow to avoid a short last line.
const SLOP: usize = 5;

/// Wraps to `width` columns as pflag does, indenting every line after the first.
fn wrap(indent: usize, width: usize, content: &str) -> String {
    let (indent, mut out) = if width < indent + WRAP_MIN {
        (16, format!("\n{}", " ".repeat(16)))
    } else {
        (indent, String::new())
    };
    if width < indent + WRAP_MIN {
        return content.to_owned();
    }
    let available = width - indent - SLOP;
    let mut rest = content;
    loop {
        let (line, after) = split_line(available, rest);
        out.push_str(line);
        if after.is_empty() {
            return out;
        }
        out += &format!("\n{}", " ".repeat(indent));
        rest = after;
    }
}

fn split_line(available: usize, content: &str) -> (&str, &str) {
    if available + SLOP > content.len() {
        return (content, "");
    }
    let end = (0..=available).rev().find(|index| content.is_char_boundary(*index)).unwrap_or(0);
    match content[..end].rfind(' ') {
        Some(index) if index > 0 => (&content[..index], &content[index + 1..]),
        _ => (content, ""),
    }
}

#[cfg(test)]
mod tests {
    use argh::ArgsInfo;

    use super::*;
    use crate::args::Skep;

    #[test]
    fn each_command_is_in_one_group() {
        let mut grouped = GROUPS.map(|group| group.1).concat();
        let mut all = Vec::from_iter(Skep::get_args_info().commands.iter().map(|sub| sub.name));
        grouped.sort_unstable();
        all.sort_unstable();
        assert_eq!(grouped, all);
    }
}
