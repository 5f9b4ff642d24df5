//! Normalizes Docker-style command lines into the syntax that argh accepts.
//!
//! No I/O: takes the arguments and the command tree, and returns rewritten arguments or a reason to
//! stop. Handles `--flag=value`, `--bool=false`, `-p80:80`, `-it`, `-eA=b`, `--` and aliases
//! (`images`, `ls`/`list`), and passes everything after IMAGE to the container. Values are
//! validated here so that errors name the flag as Docker does; argh only sees valid input.

use std::collections::BTreeMap;

use argh::{CommandInfoWithArgs, FlagInfo, FlagInfoKind, Optionality};
use skep_base::nearest;

use super::docker::{self, Rule};
use crate::manual;
use crate::parse;

/// A command line that argh understands.
#[derive(Debug, PartialEq, Eq)]
pub struct Invocation {
    /// The canonical subcommand names: `["service", "ls"]`.
    pub path: Vec<&'static str>,
    /// What argh is given: the path, flags with their values, `--`, the positionals.
    pub args: Vec<String>,
}

/// Why parsing ended without a command to run.
#[derive(Debug)]
pub enum EarlyExit {
    /// `--help` was requested.
    Help(Box<CommandContext>),
    /// A command group without a subcommand. Its help goes to stderr; exit code 0.
    MissingSubcommand(Box<CommandContext>),
    /// `help TOPIC`; exit code 0.
    Topic(&'static manual::Page),
    /// `help` with a word that is neither command nor topic, and the nearest one; exit code 1.
    UnknownTopic(String, Option<&'static str>),
    /// `--version`.
    Version,
    /// An invalid flag; exit code 125.
    InvalidFlag(Box<CommandContext>, String, Option<String>),
    /// Conflicting flags or an empty name; exit code 1.
    InvalidUsage(String),
    /// Too few or too many arguments; exit code 1.
    WrongArgCount(Box<CommandContext>, String),
    /// A Docker command that skep lacks; exit code 1.
    Unsupported(String),
    /// No such command.
    UnknownCommand(Box<CommandContext>, String, Option<String>),
}

/// The position in the command tree at which parsing stopped.
#[derive(Debug)]
pub struct CommandContext {
    /// `service create`; empty at the top.
    pub path: String,
    pub info: CommandInfoWithArgs,
}

/// `skep service create`.
pub(crate) fn full_command(context: &CommandContext) -> String {
    format!("skep {}", context.path).trim_end().to_owned()
}

/// Command aliases: the group, the alias, and the path below that group that it expands to.
pub(crate) const ALIASES: &[(&str, &str, &[&str])] = &[
    ("", "ps", &["container", "ls"]),
    ("", "cp", &["container", "cp"]),
    ("", "logs", &["container", "logs"]),
    ("", "kill", &["container", "kill"]),
    ("", "restart", &["container", "restart"]),
    ("", "stats", &["container", "stats"]),
    ("", "stop", &["container", "stop"]),
    ("", "top", &["container", "top"]),
    ("", "attach", &["container", "attach"]),
    ("", "create", &["container", "create"]),
    ("", "pause", &["container", "pause"]),
    ("", "port", &["container", "port"]),
    ("", "rm", &["container", "rm"]),
    ("", "run", &["container", "run"]),
    ("", "start", &["container", "start"]),
    ("", "unpause", &["container", "unpause"]),
    ("", "wait", &["container", "wait"]),
    ("container", "remove", &["rm"]),
    ("container", "list", &["ls"]),
    ("container", "ps", &["ls"]),
    ("", "images", &["image", "ls"]),
    ("", "history", &["image", "history"]),
    ("", "rmi", &["image", "rm"]),
    ("", "save", &["image", "save"]),
    ("", "tag", &["image", "tag"]),
    ("compose", "convert", &["config"]),
    ("config", "list", &["ls"]),
    ("config", "remove", &["rm"]),
    ("image", "list", &["ls"]),
    ("image", "remove", &["rm"]),
    ("network", "list", &["ls"]),
    ("network", "remove", &["rm"]),
    ("node", "list", &["ls"]),
    ("node", "remove", &["rm"]),
    ("secret", "list", &["ls"]),
    ("secret", "remove", &["rm"]),
    ("service", "list", &["ls"]),
    ("service", "remove", &["rm"]),
    ("stack", "down", &["rm"]),
    ("stack", "list", &["ls"]),
    ("stack", "remove", &["rm"]),
    ("stack", "up", &["deploy"]),
    ("volume", "list", &["ls"]),
    ("volume", "remove", &["rm"]),
    ("", "services", &["service", "ls"]),
    ("", "nodes", &["node", "ls"]),
    ("", "volumes", &["volume", "ls"]),
    ("", "networks", &["network", "ls"]),
];

/// The top-level aliases of container commands, such as `ps`.
pub(crate) fn container_shortcuts() -> impl Iterator<Item = &'static str> {
    let shortcuts = ALIASES.iter().filter(|(_, _, target)| target.starts_with(&["container"]));
    shortcuts.map(|(_, name, _)| *name)
}

/// Rewrites `args`, which exclude the program name.
pub fn normalise(tree: CommandInfoWithArgs, args: &[String]) -> Result<Invocation, EarlyExit> {
    let mut command = CommandContext { path: String::new(), info: tree };
    let mut path = Vec::new();
    let mut out = Vec::new();
    let mut rest = args;
    while !command.info.commands.is_empty() {
        let mut flags = Flags::default();
        let (positionals, after) = flags.parse(&command, rest, true)?;
        let Some(arg) = positionals.first() else {
            return Err(EarlyExit::MissingSubcommand(Box::new(command)));
        };
        if arg == "help" {
            return Err(resolve_help(command, after));
        }
        out.extend(flags.into_args());
        rest = after;
        let alias = ALIASES.iter().find(|(group, name, _)| *group == command.path && name == arg);
        let names =
            alias.map_or(std::slice::from_ref(&arg.as_str()), |(.., names)| *names).to_vec();
        for name in names {
            command = descend(command, name)?;
            path.push(command.info.name);
            out.push(command.info.name.to_owned());
        }
    }
    let synopsis = synopsis(&command.info);
    if command.path == "daemon" {
        out.push("--".to_owned());
        out.extend_from_slice(rest);
        return Ok(Invocation { path, args: out });
    }
    let mut flags = Flags::default();
    let stop_at_positional = synopsis.contains("COMMAND") || synopsis.contains("PS_OPTION");
    let (mut positionals, after) = flags.parse(&command, rest, stop_at_positional)?;
    positionals.extend_from_slice(after);
    if let Err(reason) = check_count(&command, synopsis, positionals.len()) {
        return Err(EarlyExit::WrongArgCount(Box::new(command), reason));
    }
    check_rollback(&command, &flags)?;
    check_names(synopsis, &positionals)?;
    out.extend(flags.into_args());
    out.push("--".to_owned());
    out.extend(positionals);
    Ok(Invocation { path, args: out })
}

/// `help service create`, or `help TOPIC` at the top level.
fn resolve_help(command: CommandContext, positionals: &[String]) -> EarlyExit {
    let arg = positionals.first().filter(|_| command.path.is_empty());
    let page = arg.and_then(|arg| manual::pages().find(|page| page.topic == arg));
    match (positionals.iter().try_fold(command, |command, name| descend(command, name)), page) {
        // A topic may have the name of a command, whose own help remains available with `--help`.
        (_, Some(page)) if positionals.len() == 1 => EarlyExit::Topic(page),
        (Ok(command), _) => EarlyExit::Help(Box::new(command)),
        (Err(EarlyExit::UnknownCommand(top, arg, _)), Some(_)) if top.path.is_empty() => {
            EarlyExit::InvalidUsage(format!("\"skep help {arg}\" accepts no arguments."))
        }
        (Err(EarlyExit::UnknownCommand(top, arg, _)), None) if top.path.is_empty() => {
            let topics = manual::pages().map(|page| page.topic);
            let commands = top.info.commands.iter().map(|sub| sub.name);
            let suggestion = nearest::nearest(&arg, topics.chain(commands));
            EarlyExit::UnknownTopic(arg, suggestion)
        }
        (Err(stop), _) => stop,
    }
}

fn descend(command: CommandContext, name: &str) -> Result<CommandContext, EarlyExit> {
    match command.info.commands.iter().position(|sub| sub.name == name) {
        Some(index) => {
            let mut info = command.info;
            let info = info.commands.swap_remove(index).command;
            let path = format!("{} {}", command.path, info.name).trim_start().to_owned();
            Ok(CommandContext { path, info })
        }
        None if docker::is_unsupported_command(&command.path, name) => {
            Err(EarlyExit::Unsupported(format!("{} {name}", full_command(&command))))
        }
        None => {
            let candidates = command.info.commands.iter().map(|sub| sub.name);
            let is_compose = command.path.is_empty() && matches!(name, "up" | "down");
            let suggestion = is_compose.then(|| format!("compose {name}"));
            let suggestion =
                suggestion.or_else(|| nearest::nearest(name, candidates).map(str::to_owned));
            Err(EarlyExit::UnknownCommand(Box::new(command), name.to_owned(), suggestion))
        }
    }
}

/// A command's own flags, without argh's `--help`.
pub(crate) fn flags(
    info: &CommandInfoWithArgs,
) -> impl Iterator<Item = &'static FlagInfo<'static>> + Clone + use<> {
    info.flags.iter().filter(|flag| long_name(flag) != "help")
}

/// The form of a command's arguments, as its usage line shows it.
pub(crate) fn synopsis(info: &CommandInfoWithArgs) -> &'static str {
    info.notes.first().copied().unwrap_or("")
}

/// Checks the argument count against the synopsis, with Docker's error messages.
fn check_count(command: &CommandContext, synopsis: &str, count: usize) -> Result<(), String> {
    let required = synopsis.split(' ').filter(|w| !w.is_empty() && !w.starts_with('[')).count();
    let optional = synopsis.split(' ').filter(|w| w.starts_with('[')).count();
    let is_variadic = synopsis.contains("...");
    let arguments = |count: usize| match count {
        1 => "1 argument.".to_owned(),
        _ => format!("{count} arguments."),
    };
    let requirement = if required + optional == 0 && count > 0 {
        "accepts no arguments.".to_owned()
    } else if !is_variadic
        && required > 0
        && optional > 0
        && !(required..=required + optional).contains(&count)
    {
        format!("requires at least {required} and at most {}", arguments(required + optional))
    } else if count < required && (is_variadic || optional > 0) {
        format!("requires at least {}", arguments(required))
    } else if !is_variadic && required == 0 && count > optional {
        format!("requires at most {}", arguments(optional))
    } else if !is_variadic && optional == 0 && count != required {
        format!("requires exactly {}", arguments(required))
    } else {
        return Ok(());
    };
    Err(format!("\"skep {}\" {requirement}", command.path))
}

/// Rejects empty names, which would turn the request path into that of the list endpoint.
fn check_names(synopsis: &str, positionals: &[String]) -> Result<(), EarlyExit> {
    let kind = match synopsis.split(' ').next().unwrap_or("").trim_matches(['[', ']', '.']) {
        "SERVICE" | "SERVICE|TASK" => "service",
        "CONTAINER" => "container",
        "NAME|ID" => "object",
        "SECRET" => "secret",
        "CONFIG" => "config",
        "NODE" | "self|NODE" => "node",
        // `volume create ''` generates a name.
        "VOLUME" if synopsis != "[VOLUME]" => "volume",
        "IMAGE" if !synopsis.contains("[COMMAND]") => "image",
        "SOURCE_IMAGE[:TAG" => "image",
        _ => return Ok(()),
    };
    if positionals.iter().all(|arg| !arg.trim().is_empty()) {
        return Ok(());
    }
    Err(EarlyExit::InvalidUsage(format!("invalid {kind} name or ID: value is empty")))
}

/// Rejects other flags with `--rollback`, which restores a whole spec and would discard them.
fn check_rollback(command: &CommandContext, flags: &Flags) -> Result<(), EarlyExit> {
    let rollback = flags.values_by_flag.get("--rollback").and_then(|(_, values)| values.last());
    let rollback = rollback.is_some_and(|value| parse::value::boolean(value) == Ok(true));
    let has_no_other_flags = || {
        flags
            .values_by_flag
            .keys()
            .all(|name| matches!(*name, "--rollback" | "--detach" | "--quiet"))
    };
    if command.path == "service update" && rollback && !has_no_other_flags() {
        return Err(EarlyExit::InvalidUsage(
            "other flags may not be combined with --rollback".to_owned(),
        ));
    }
    Ok(())
}

/// The flags parsed so far for one command. For a non-repeating flag, the last value wins.
#[derive(Default)]
struct Flags {
    values_by_flag: BTreeMap<&'static str, (bool, Vec<String>)>,
    /// The subcommand that the last flag stands for.
    subcommand: Option<String>,
}

impl Flags {
    /// Parses flags up to the first positional (if `stop_at_positional`) or to the end. Returns the positionals
    /// found and the unparsed rest.
    fn parse<'a>(
        &mut self,
        command: &CommandContext,
        args: &'a [String],
        stop_at_positional: bool,
    ) -> Result<(Vec<String>, &'a [String]), EarlyExit> {
        let mut positionals = Vec::new();
        let mut rest = args;
        while let Some((arg, after)) = rest.split_first() {
            rest = after;
            if arg == "--" {
                positionals.extend_from_slice(rest);
                return Ok((positionals, &[]));
            } else if let Some(long) = arg.strip_prefix("--") {
                rest = self.parse_long(command, long, rest)?;
            } else if let Some(shorts) = arg.strip_prefix('-').filter(|s| !s.is_empty()) {
                rest = self.parse_shorts(command, shorts, rest)?;
            } else {
                positionals.push(arg.clone());
            }
            positionals.extend(self.subcommand.take());
            if stop_at_positional && !positionals.is_empty() {
                break;
            }
        }
        Ok((positionals, rest))
    }

    fn parse_long<'a>(
        &mut self,
        command: &CommandContext,
        text: &str,
        rest: &'a [String],
    ) -> Result<&'a [String], EarlyExit> {
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (text, None),
        };
        let flags = || flags(&command.info);
        let Some(flag) = flags().find(|flag| long_name(flag) == name) else {
            if name == "help" {
                return Err(EarlyExit::Help(boxed_context(command)));
            }
            if name == "version" && command.path.is_empty() {
                return Err(EarlyExit::Version);
            }
            if let Some(rule) = docker::flag_rule(&command.path, name) {
                return self.apply(command, rule, (&format!("--{name}"), value), rest);
            }
            let suggestion = nearest::nearest(name, flags().map(long_name));
            let suggestion = suggestion.map(|name| format!("--{name}"));
            return Err(EarlyExit::InvalidFlag(
                boxed_context(command),
                format!("unknown flag: --{name}"),
                suggestion,
            ));
        };
        match (value, is_boolean(flag), rest.split_first()) {
            (Some(value), ..) => self.set(command, flag, value)?,
            (None, true, _) => self.set(command, flag, "true")?,
            (None, false, Some((value, after))) => {
                self.set(command, flag, value)?;
                return Ok(after);
            }
            (None, false, None) => {
                let reason = format!("flag needs an argument: --{name}");
                return Err(EarlyExit::InvalidFlag(boxed_context(command), reason, None));
            }
        }
        Ok(rest)
    }

    /// Handles a flag that only Docker declares. `value` is the one that is attached to it.
    fn apply<'a>(
        &mut self,
        command: &CommandContext,
        rule: Rule,
        (flag, value): (&str, Option<&str>),
        rest: &'a [String],
    ) -> Result<&'a [String], EarlyExit> {
        let invalid = |reason| EarlyExit::InvalidFlag(boxed_context(command), reason, None);
        match rule {
            Rule::Renamed(name) => {
                let value = value.map(|value| format!("={value}")).unwrap_or_default();
                return self.parse_long(command, &format!("{name}{value}"), rest);
            }
            Rule::Means(text) => return self.parse_long(command, text, rest),
            Rule::Subcommand(name) => self.subcommand = Some(name.to_owned()),
            Rule::IgnoredWithValue if value.is_none() => {
                return rest
                    .get(1..)
                    .ok_or_else(|| invalid(format!("flag needs an argument: {flag}")));
            }
            Rule::Disables(advice)
                if value.is_some_and(|text| parse::value::boolean(text) != Ok(true)) =>
            {
                return Err(invalid(format!("{flag} cannot be turned off: {advice}")));
            }
            Rule::Ignored | Rule::IgnoredWithValue | Rule::Disables(_) => {}
            Rule::Unsupported => {
                return Err(invalid(format!(
                    "{flag} is a Docker flag that skep does not support yet"
                )));
            }
        }
        Ok(rest)
    }

    fn parse_shorts<'a>(
        &mut self,
        command: &CommandContext,
        cluster: &str,
        rest: &'a [String],
    ) -> Result<&'a [String], EarlyExit> {
        for (offset, short) in cluster.char_indices() {
            let tail = &cluster[offset + short.len_utf8()..];
            let Some(flag) = command.info.flags.iter().find(|flag| flag.short == Some(short))
            else {
                if short == 'h' {
                    return Err(EarlyExit::Help(boxed_context(command)));
                }
                if short == 'v' && command.path.is_empty() {
                    return Err(EarlyExit::Version);
                }
                match docker::flag_rule(&command.path, &short.to_string()) {
                    Some(Rule::Ignored) => continue,
                    Some(rule) => {
                        let value = Some(tail).filter(|it| !it.is_empty());
                        return self.apply(command, rule, (&format!("-{short}"), value), rest);
                    }
                    None => {}
                }
                let reason = format!("unknown shorthand flag: '{short}' in -{cluster}");
                return Err(EarlyExit::InvalidFlag(boxed_context(command), reason, None));
            };
            if is_boolean(flag) {
                if let Some(value) = tail.strip_prefix('=') {
                    self.set(command, flag, value)?;
                    return Ok(rest);
                }
                self.set(command, flag, "true")?;
                continue;
            }
            if !tail.is_empty() {
                self.set(command, flag, tail.trim_prefix('='))?;
                return Ok(rest);
            }
            let Some((value, after)) = rest.split_first() else {
                let reason = format!("flag needs an argument: '{short}' in -{cluster}");
                return Err(EarlyExit::InvalidFlag(boxed_context(command), reason, None));
            };
            self.set(command, flag, value)?;
            return Ok(after);
        }
        Ok(rest)
    }

    fn set(
        &mut self,
        command: &CommandContext,
        flag: &FlagInfo<'static>,
        value: &str,
    ) -> Result<(), EarlyExit> {
        if let Err(error) = parse::check(flag, value) {
            let reason =
                format!("invalid argument {value:?} for \"{}\" flag: {error}", display_name(flag));
            return Err(EarlyExit::InvalidFlag(boxed_context(command), reason, None));
        }
        let switch = flag.kind == FlagInfoKind::Switch;
        let (_, values) = self.values_by_flag.entry(flag.long).or_insert((switch, Vec::new()));
        if flag.optionality != Optionality::Repeating {
            values.clear();
        }
        values.push(value.to_owned());
        Ok(())
    }

    /// The flags as argh reads them.
    fn into_args(self) -> Vec<String> {
        let mut out = Vec::new();
        for (long, (switch, values)) in self.values_by_flag {
            for value in values {
                if switch {
                    if parse::value::boolean(&value) == Ok(true) {
                        out.push(long.to_owned());
                    }
                } else {
                    out.push(long.to_owned());
                    out.push(value);
                }
            }
        }
        out
    }
}

/// A flag's long name without its dashes.
pub(crate) fn long_name(flag: &FlagInfo<'static>) -> &'static str {
    flag.long.trim_start_matches('-')
}

/// Whether a flag is boolean and needs no value.
pub(crate) fn is_boolean(flag: &FlagInfo<'_>) -> bool {
    matches!(flag.kind, FlagInfoKind::Switch | FlagInfoKind::Option { arg_name: "bool" })
}

/// `-p, --publish`, as errors name it.
fn display_name(flag: &FlagInfo<'static>) -> String {
    let long = long_name(flag);
    flag.short.map_or_else(|| format!("--{long}"), |short| format!("-{short}, --{long}"))
}

fn boxed_context(command: &CommandContext) -> Box<CommandContext> {
    Box::new(CommandContext { path: command.path.clone(), info: command.info.clone() })
}
