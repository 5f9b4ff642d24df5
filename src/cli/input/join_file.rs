//! `join @FILE`: reads the join arguments from a file, for OS images that join automatically on
//! first boot.
//!
//! The file contains the arguments of `skep join`, on any number of lines and with `#` comments.
//! The output of `join-token` is also accepted.
//!
//! The file may be UTF-8 or UTF-16, with any line ends.

use argh::{ArgsInfo, FromArgs};

use super::text_file as text_input;
use super::text_file::{ContentError, is_blank};
use crate::args::argv;
use crate::args::argv::EarlyExit;
use crate::args::help::explain;
use crate::args::swarm::{Join, Swarm, SwarmCommand};
use crate::args::{Command, Skep};
use crate::error::{CliError, plain};
use crate::parse;

/// Wrap width for error messages.
const WRAP_COLUMNS: usize = 80;

/// Maximum file size.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The start of every join token.
const TOKEN_PREFIX: &str = "SWMTKN-";

/// What word processors put in place of `--` and quotes.
const TYPOGRAPHIC: [char; 7] = ['–', '—', '“', '”', '„', '‘', '’'];

const REMEDY: &str = "save the output of 'skep join-token worker' in the file";

/// If the manager argument is `@FILE`, fills in the arguments from that file. Command-line flags
/// take precedence.
pub(crate) fn expand(command: &mut Command) -> Result<(), CliError> {
    let (Command::Join(join) | Command::Swarm(Swarm { command: SwarmCommand::Join(join) })) =
        command
    else {
        return Ok(());
    };
    let Some(path) = join.manager.strip_prefix('@') else { return Ok(()) };
    let text = text_input::read(path, FILE_BYTES_MAX)?;
    let from_file = parse_join(&text).map_err(|problem| problem.in_file(path))?;
    // `--token` or `--token-file` on the command line overrides both in the file.
    if join.token.is_none() && join.token_file.is_none() {
        if from_file.token.is_none() && from_file.token_file.is_none() {
            return Err(plain(format!("{path}: no token; pass --token, or {REMEDY}")));
        }
        (join.token, join.token_file) = (from_file.token, from_file.token_file);
    }
    join.advertise_addr = join.advertise_addr.take().or(from_file.advertise_addr);
    join.availability = join.availability.take().or(from_file.availability);
    join.data_root = join.data_root.take().or(from_file.data_root);
    join.exec_root = join.exec_root.take().or(from_file.exec_root);
    join.listen_addr = join.listen_addr.take().or(from_file.listen_addr);
    join.retry |= from_file.retry;
    join.manager = from_file.manager;
    Ok(())
}

/// The text after `skep join`, if the line is that command. A prompt, `sudo` and a path may
/// precede it.
fn after_command(line: &str) -> Option<&str> {
    let mut rest = line;
    let mut words = std::iter::from_fn(|| {
        let word;
        (word, rest) = rest.trim_start().split_once(' ').unwrap_or((rest.trim_start(), ""));
        Some(word).filter(|word| !word.is_empty())
    });
    let is_prefix = |word: &str| word == "sudo" || word.starts_with('-') || word.ends_with('$');
    let program = words.find(|word| !is_prefix(word))?.rsplit('/').next()?;
    let command = words.find(|word| *word != "swarm")?;
    (matches!(program, "skep" | "docker") && command == "join").then_some(rest)
}

/// The arguments with their line numbers. If the file has a `skep join` command, the text around
/// the command is ignored, but lines with further flags or a single word continue it.
fn arguments(text: &str) -> Result<Vec<(usize, String)>, ContentError> {
    let text = text.replace(|c| is_blank(c) && c != '\n', " ");
    let mut lines: Vec<(usize, &str)> = (1..).zip(text.lines()).collect();
    let command =
        lines.iter().enumerate().find_map(|(index, it)| Some((index, after_command(it.1)?)));
    if let Some((index, rest)) = command {
        let continues = |(_, line): &&(usize, &str)| {
            let mut words =
                line.split_whitespace().take_while(|word| !word.starts_with(['#', '\\']));
            words.next().is_none_or(|first| first.starts_with('-')) || words.next().is_none()
        };
        let following = lines[index + 1..].iter().take_while(continues).copied();
        lines = std::iter::once((index + 1, rest)).chain(following).collect();
    }
    let mut all = Vec::new();
    for (number, line) in lines {
        let line = line.trim_end().trim_end_matches('\\');
        let words = parse::words::parse(line).map_err(|reason| ContentError::at(number, reason))?;
        if words.iter().any(|word| word.starts_with(TYPOGRAPHIC) || word.ends_with(TYPOGRAPHIC)) {
            let cause = "a typographic dash or quote; replace it with -- or \"";
            return Err(ContentError::at(number, cause));
        }
        all.extend(words.into_iter().map(|word| (number, word)));
    }
    Ok(all)
}

fn parse_join(text: &str) -> Result<Join, ContentError> {
    let arguments = arguments(text)?;
    let mut words = vec!["join".to_owned()];
    for (_, word) in &arguments {
        if word.starts_with(TOKEN_PREFIX) && words.last().is_some_and(|it| it != "--token") {
            words.push("--token".to_owned());
        }
        words.push(word.clone());
    }
    let whole_file = |cause: &str| ContentError { line: None, cause: format!("{cause}; {REMEDY}") };
    let invocation = match argv::normalise(Skep::get_args_info(), &words) {
        Ok(invocation) => invocation,
        Err(_) if arguments.is_empty() => {
            return Err(whole_file("no token and no manager address"));
        }
        Err(EarlyExit::WrongArgCount(..)) => {
            return Err(whole_file("expected exactly one manager address"));
        }
        Err(stop) => {
            let cause = explain(&stop, WRAP_COLUMNS).0;
            let is_mentioned = |word: &str| cause.lines().take(1).any(|it| it.contains(word));
            let flag =
                arguments.iter().find(|(_, word)| word.starts_with('-') && is_mentioned(word));
            return Err(ContentError { line: flag.map(|(line, _)| *line), cause });
        }
    };
    let words: Vec<&str> = invocation.args.iter().map(String::as_str).collect();
    match Skep::from_args(&["skep"], &words).map(|skep| skep.command) {
        Ok(Command::Join(join)) if join.manager.starts_with('@') => {
            Err(whole_file("it names another file"))
        }
        Ok(Command::Join(join)) => Ok(join),
        Ok(_) => Err(whole_file("it contains no join arguments")),
        Err(exit) => Err(whole_file(exit.output.trim_end())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_pasted_and_typed_files_give_the_same_arguments() {
        for text in [
            "$ skep join-token worker\nTo add a worker, run:\n\n    skep join --retry --token \
             SWMTKN-1 pi:2377\n\nTo add a manager, run 'skep join-token manager'.\n",
            "sudo skep join --retry --token SWMTKN-1 pi:2377",
            "pi@pi:~$ sudo -E /usr/bin/skep  swarm join --token=SWMTKN-1 pi:2377\n--retry\n",
            "#!/bin/sh\n# skep join old\ndocker swarm join \\\n --token SWMTKN-1 \\ \n pi:2377 \\\n --retry",
            "\u{a0}skep\u{a0}join\t--token\u{202f}SWMTKN-1\u{200b} pi:2377 --retry",
            "# Bob's board\n--retry # for now\n--token\n'SWMTKN-1'\npi:2377\n",
            "SWMTKN-1\npi:2377\n--retry",
        ] {
            let join = parse_join(text).unwrap_or_else(|problem| panic!("{text:?}: {problem:?}"));
            let found = (join.token.as_deref(), join.manager.as_str(), join.retry);
            assert_eq!(found, (Some("SWMTKN-1"), "pi:2377", true), "{text:?}");
        }
    }

    #[test]
    fn an_error_names_the_line_and_the_cause() {
        for (text, line, cause) in [
            ("", None, "no token and no manager address"),
            ("# later\n", None, "no token and no manager address"),
            ("skep join --token t", None, "exactly one manager address"),
            ("a b", None, "exactly one manager address"),
            ("@other", None, "names another file"),
            ("pi\n--nope", Some(2), "unknown flag: --nope"),
            ("pi\n\n--token", Some(3), "needs an argument"),
            ("#\nskep join –token t pi", Some(2), "typographic dash"),
            ("pi\n--token 't", Some(2), "closing quote"),
        ] {
            let problem = parse_join(text).unwrap_err();
            assert!(problem.line == line && problem.cause.contains(cause), "{text:?}: {problem:?}");
        }
    }
}
