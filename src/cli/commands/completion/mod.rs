//! Shell completion.
//!
//! `skep completion SHELL` prints a script that runs `skep __complete WORD...` on each Tab. The
//! candidates come from the command tree of the installed binary, so the scripts never go stale
//! and can be packaged without running a binary of another architecture.
//!
//! The names of services and other objects are not completed. The zsh script must be loaded after
//! `compinit`.

use argh::CommandInfoWithArgs;

use crate::args::argv;
use crate::args::argv::ALIASES;
use crate::error::{CliError, plain};
use crate::manual;
use crate::text::capitalize;

/// The hidden command that the scripts run.
pub(crate) const COMPLETE_COMMAND: &str = "__complete";

/// The completion script for `shell`.
pub(crate) fn script(shell: &str) -> Result<&'static str, CliError> {
    match shell {
        "bash" => Ok(include_str!("skep.bash")),
        "zsh" => Ok(include_str!("skep.zsh")),
        "fish" => Ok(include_str!("skep.fish")),
        _ => Err(plain(format!("unsupported shell {shell:?}: use bash, zsh or fish"))),
    }
}

/// Completes the last of `words`, as one `CANDIDATE<tab>DESCRIPTION` line per match. The scripts
/// fall back to file names if there is none.
pub(crate) fn complete(tree: &CommandInfoWithArgs, words: &[String]) -> String {
    let Some((prefix, before)) = words.split_last() else { return String::new() };
    let Some(position) = Position::after(tree, before) else { return String::new() };
    let mut candidates =
        if prefix.starts_with('-') { position.flags() } else { position.arguments() };
    candidates.retain(|(name, _)| name.starts_with(prefix));
    candidates.sort_unstable();
    candidates
        .iter()
        .map(|(name, description)| format!("{name}\t{}\n", capitalize(description)))
        .collect()
}

/// A word and its description.
type Candidate = (&'static str, &'static str);

/// The command that the cursor is in.
struct Position<'a> {
    path: Vec<&'static str>,
    command: &'a CommandInfoWithArgs,
    has_argument: bool,
    is_help: bool,
}

impl<'a> Position<'a> {
    /// `None` if the next word is free text, such as a flag's value or a container's command.
    fn after(tree: &'a CommandInfoWithArgs, words: &[String]) -> Option<Self> {
        let mut position =
            Self { path: Vec::new(), command: tree, has_argument: false, is_help: false };
        let mut words = words.iter().map(String::as_str);
        while let Some(word) = words.next() {
            if word == "--" {
                return None;
            } else if word.starts_with('-') {
                if position.expects_value(word) {
                    words.next()?;
                }
            } else if argv::synopsis(position.command).contains("COMMAND") {
                return None;
            } else if position.command.commands.is_empty() {
                position.has_argument = true;
            } else if word == "help" {
                position.is_help = true;
            } else {
                position.descend(word)?;
            }
        }
        Some(position)
    }

    fn descend(&mut self, word: &str) -> Option<()> {
        let path = self.path.join(" ");
        let alias = ALIASES.iter().find(|(parent, name, _)| *parent == path && *name == word);
        for name in alias.map_or(&[word][..], |(.., target)| target) {
            let child = self.command.commands.iter().find(|child| child.name == *name)?;
            self.path.push(child.name);
            self.command = &child.command;
        }
        Some(())
    }

    /// Whether the word after this flag is its value: true for `-qp`, false for `-p80:80`.
    fn expects_value(&self, word: &str) -> bool {
        let options = || argv::flags(self.command).filter(|flag| !argv::is_boolean(flag));
        if word.starts_with("--") {
            return options().any(|flag| flag.long == word);
        }
        let is_option = |short| options().any(|flag| flag.short == Some(short));
        word.split_once(is_option).is_some_and(|(_, value)| value.is_empty())
    }

    fn flags(&self) -> Vec<Candidate> {
        let visible = argv::flags(self.command).filter(|flag| !flag.hidden);
        let mut candidates: Vec<_> = visible.map(|flag| (flag.long, flag.description)).collect();
        candidates.push(("--help", "Print usage"));
        if self.path.is_empty() {
            candidates.push(("--version", "Print the version"));
        }
        candidates
    }

    /// Subcommands, or the choices of a synopsis such as `(worker|manager)`.
    fn arguments(&self) -> Vec<Candidate> {
        let children = self.command.commands.iter();
        let mut candidates: Vec<_> = children.map(|it| (it.name, it.command.description)).collect();
        if self.path.is_empty() && self.is_help {
            candidates.extend(manual::pages().map(|page| (page.topic, page.title())));
        } else if self.path.is_empty() {
            candidates.extend(argv::container_shortcuts().map(|name| (name, "")));
            candidates.push(("help", "Print help for a command or topic"));
        }
        if let Some(choices) = argv::synopsis(self.command).strip_prefix('(')
            && !self.has_argument
        {
            candidates.extend(choices.trim_end_matches(')').split('|').map(|choice| (choice, "")));
        }
        candidates
    }
}

#[cfg(test)]
mod tests {
    use argh::ArgsInfo as _;

    use super::*;
    use crate::args::Skep;

    fn candidates(line: &str) -> String {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let output = complete(&Skep::get_args_info(), &words);
        let names: Vec<_> = output.lines().map(|line| line.split_once('\t').unwrap().0).collect();
        names.join(" ")
    }

    #[test]
    fn completes_commands_flags_and_choices() {
        for (line, expected) in [
            ("ser", "service"),
            ("ps", "ps"),
            ("-H unix:///a service cr", "create"),
            ("--host=unix:///a service cr", "create"),
            ("help trouble", "troubleshooting"),
            ("help service cr", "create"),
            ("service create --detach --nam", "--name"),
            ("service create -qp 80:80 -eA=p --nam", "--name"),
            ("service update web --ima", "--image"),
            ("images --qu", "--quiet"),
            ("service list --qu", "--quiet"),
            ("swarm join-token ", "manager worker"),
            ("completion ", "bash fish zsh"),
        ] {
            assert_eq!(candidates(line), expected, "{line}");
        }
    }

    #[test]
    fn offers_nothing_for_free_text() {
        for line in ["-H ", "service create nginx --", "image ls -- -", "nope ", "completion zsh "]
        {
            assert_eq!(candidates(line), "", "{line}");
        }
    }
}
