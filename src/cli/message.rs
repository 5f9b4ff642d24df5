//! Prepares a [`Problem`] for the user: it gets the names in the Compose file, and an error gets
//! its remedy on a line of its own.
//!
//! Only the fields of a problem decide this, so a message without fields is printed as it is.
//! Commands and indented lines never change, because the user pastes them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::OnceLock;

use skep_model::problem::{Phrase, Problem};

use super::text::capitalize;

/// The separators after which a remedy moves to the next line. Any other continues the sentence.
const LINE_BREAKS: [&str; 3] = [": ", "; ", ". "];

static NAMES: OnceLock<Names> = OnceLock::new();

/// What the command's project calls its objects.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The keys of services and volumes, by their names in the cluster.
    pub keys: BTreeMap<String, String>,
    /// The project's directory with a final slash, if the user works in it.
    pub directory: Option<String>,
}

impl Names {
    /// Applies them to all later messages. A command has only one project.
    pub(crate) fn install(self) {
        NAMES.get_or_init(|| self);
    }

    /// Replaces the names that the problem has recorded, everywhere except in its commands.
    fn apply(&self, mut problem: Problem) -> Problem {
        let fields = &mut *problem;
        let words = fields.remedy.iter_mut().map(|phrase| &mut phrase.text);
        for text in [&mut fields.cause].into_iter().chain(words) {
            let lines = text.split('\n').enumerate().map(|(number, line)| {
                let is_indented = number > 0 && line.starts_with(' ');
                // Quoted text may be a command that no field marks, as in the stored error of a task.
                let unchanged = if is_indented { Some(0) } else { line.find(" '") };
                let (words, rest) = line.split_at(unchanged.unwrap_or(line.len()));
                self.replace(words, &fields.names) + rest
            });
            *text = Vec::from_iter(lines).join("\n");
        }
        problem
    }

    /// Replaces each of `names` where it is no part of a longer name, a path or an image reference.
    fn replace(&self, line: &str, names: &[String]) -> String {
        let (mut output, mut at) = (String::new(), 0);
        while let Some(first) = line[at..].chars().next() {
            let rest = &line[at..];
            let is_start = !line[..at].ends_with(|c| is_in_name(c) || "/.:".contains(c));
            let mut found = names.iter().filter(|name| is_start && starts_with_name(rest, name));
            if let Some((old, new)) = found.find_map(|name| self.replacement(name, rest)) {
                output.push_str(new);
                at += old.len();
            } else {
                output.push(first);
                at += first.len_utf8();
            }
        }
        output
    }

    /// The start of `text` that the project writes differently, and how it writes it. `text` starts
    /// with `name`, and may continue with a path below it.
    fn replacement(&self, name: &str, text: &str) -> Option<(&str, &str)> {
        if let Some((full_name, key)) = self.keys.get_key_value(name) {
            return Some((full_name, key));
        }
        let directory = self.directory.as_deref().filter(|path| text.starts_with(path))?;
        Some((directory, "./"))
    }
}

fn is_in_name(character: char) -> bool {
    character.is_alphanumeric() || "_-".contains(character)
}

fn starts_with_name(text: &str, name: &str) -> bool {
    !name.is_empty() && text.strip_prefix(name).is_some_and(|rest| !rest.starts_with(is_in_name))
}

fn renamed(problem: &Problem) -> Problem {
    NAMES.get().map_or_else(|| problem.clone(), |names| names.apply(problem.clone()))
}

/// The text of a problem as a warning shows it: with the project's names, and without a new line.
pub(crate) fn with_own_names(problem: &Problem) -> String {
    renamed(problem).to_string()
}

/// A service, a volume or a host path as the Compose file names it.
pub(crate) fn own_name(name: impl Display) -> String {
    with_own_names(&Problem::new(name.to_string()).about(name))
}

/// The [`own_name`] of each, as a list with commas.
pub(crate) fn own_names(names: impl IntoIterator<Item = impl Display>) -> String {
    Vec::from_iter(names.into_iter().map(own_name)).join(", ")
}

/// The indented line for a command to paste.
pub(crate) fn command_line(command: &str) -> String {
    let needs_sudo = command.starts_with("skep ") && std::env::var_os("SUDO_USER").is_some();
    format!("  {}{command}", if needs_sudo { "sudo " } else { "" })
}

/// The text of a problem as an error shows it: with the project's names, and with each remedy that
/// has a command below its cause.
pub(crate) fn lay_out(problem: &Problem) -> String {
    lay_out_with(&renamed(problem), &command_line)
}

fn lay_out_with(problem: &Problem, command_line: &dyn Fn(&str) -> String) -> String {
    let lines = Lines::of(problem);
    Vec::from_iter(lines.iter().map(|line| lay_out_line(line, command_line))).join("\n")
}

fn lay_out_line(line: &Problem, command_line: &dyn Fn(&str) -> String) -> String {
    if line.commands().next().is_none() {
        return line.to_string();
    }
    let remedy = match split_pasteable(&line.remedy) {
        Some((words, command)) => format!("{words}:\n{}", command_line(command)),
        None => line.remedy.iter().map(Phrase::to_string).collect(),
    };
    if line.separator.is_empty() {
        return format!("{}{remedy}", line.cause);
    }
    let full_stop = if line.separator == ". " { "." } else { "" };
    format!("{}{full_stop}\n{}", line.cause, capitalize(&remedy))
}

/// The words and the command of a remedy that ends with its only command, if that can be pasted.
fn split_pasteable(remedy: &[Phrase]) -> Option<(String, &str)> {
    let at = remedy.iter().position(|phrase| !phrase.command.is_empty())?;
    let words = String::from_iter(remedy[..=at].iter().map(|phrase| phrase.text.as_str()));
    let rest = String::from_iter(remedy[at + 1..].iter().map(Phrase::to_string));
    let is_last = matches!(rest.as_str(), "" | ".");
    (remedy[at].is_pasteable && is_last && !words.is_empty())
        .then(|| (words.trim_end().to_owned(), remedy[at].command.as_str()))
}

/// Splits a problem into one for each line, because it may consist of several that were joined.
/// The separator of a line is one of [`LINE_BREAKS`], or empty.
#[derive(Default)]
struct Lines {
    complete: Vec<Problem>,
    current: Problem,
}

impl Lines {
    fn of(problem: &Problem) -> Vec<Problem> {
        let mut lines = Self::default();
        lines.push_words(&problem.cause);
        lines.push_separator(&problem.separator);
        for phrase in &problem.remedy {
            if phrase.command.is_empty() {
                // The separator of a later problem is a phrase of its own.
                lines.push_separator(&phrase.text);
            } else {
                lines.push_command(phrase);
            }
        }
        lines.complete.push(lines.current);
        lines.complete
    }

    fn push_words(&mut self, words: &str) {
        for (number, part) in words.split('\n').enumerate() {
            if number > 0 {
                self.complete.push(std::mem::take(&mut self.current));
            }
            if self.current.separator.is_empty() && self.current.remedy.is_empty() {
                self.current.cause.push_str(part);
            } else {
                self.current.remedy.push(Phrase { text: part.to_owned(), ..Phrase::default() });
            }
        }
    }

    /// Starts the line's remedy at the last separator before its first command. Any other text
    /// counts as words.
    fn push_separator(&mut self, text: &str) {
        if LINE_BREAKS.contains(&text) && self.current.commands().next().is_none() {
            self.current = Problem::new(self.current.to_string()).separated_by(text);
        } else {
            self.push_words(text);
        }
    }

    fn push_command(&mut self, phrase: &Phrase) {
        let last_line = phrase.text.rfind('\n').map_or(0, |at| at + 1);
        let (earlier, words) = phrase.text.split_at(last_line);
        self.push_words(earlier);
        self.current.remedy.push(Phrase { text: words.to_owned(), ..phrase.clone() });
    }
}

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz {
    use super::*;

    /// A problem comes from the network, and contains the user's names and paths. Its layout may
    /// change only the punctuation, and its names never change a command.
    ///
    /// The input is the texts of the problem with `|` between them: the cause, the separator, a
    /// name, and then the words and the command of each phrase.
    pub fn message(bytes: &[u8]) {
        let Ok(text) = str::from_utf8(bytes) else { return };
        let mut fields = text.split('|').map(str::to_owned);
        let [cause, separator, name] = std::array::from_fn(|_| fields.next().unwrap_or_default());
        let mut problem = Problem::new(cause).separated_by(&separator).about(&name);
        while let Some(text) = fields.next() {
            let command = fields.next().unwrap_or_default();
            problem.remedy.push(Phrase { text, is_pasteable: command.len() % 2 == 0, command });
        }
        let letters = |text: &str| text.to_uppercase().replace(|c: char| !c.is_alphanumeric(), "");
        assert_eq!(letters(&lay_out_with(&problem, &str::to_owned)), letters(&problem.to_string()));

        let names = |key: &str, directory: &str| Names {
            keys: [(name.clone(), key.to_owned())].into(),
            directory: Some(directory.to_owned()),
        };
        assert_eq!(names(&name, "./").apply(problem.clone()), problem);
        assert!(names("db", "/srv/").apply(problem.clone()).commands().eq(problem.commands()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_shop(problem: Problem) -> String {
        let keys = [("shop_db", "db"), ("shop_data", "data")];
        let keys = keys.map(|(name, key)| (name.to_owned(), key.to_owned())).into();
        Names { keys, directory: Some("/srv/shop/".to_owned()) }.apply(problem).to_string()
    }

    fn laid_out(problem: &Problem) -> String {
        lay_out_with(problem, &|command| format!("  {command}"))
    }

    #[test]
    fn names_change_only_outside_commands_and_longer_names() {
        let names = ["shop_db", "shop_data", "/srv/shop/data", "/srv/shop"];
        for (text, expected) in [
            ("task shop_db.1 of shop_db's node", "task db.1 of db's node"),
            ("volume \"shop_data\" is in /srv/shop/data", "volume \"data\" is in ./data"),
            ("/srv/shop/a and /srv/shop/data/b differ", "./a and ./data/b differ"),
            ("shop_db:\n  skep logs shop_db\nor shop_db", "db:\n  skep logs shop_db\nor db"),
        ] {
            assert_eq!(in_shop(Problem::new(text).about_all(names)), expected);
        }
        for text in
            ["shop_db_var_1 a-shop_db /v/shop_data", "/srv/shop /old/srv/shop/a /srv/shop2/a"]
        {
            assert_eq!(in_shop(Problem::new(text).about_all(names)), text);
        }
        let problem = Problem::new("shop_db").about("shop_db");
        assert_eq!(
            in_shop(problem.mention("run", "skep service rm shop_db").advise(", or stop shop_db")),
            "db: run 'skep service rm shop_db', or stop db"
        );
    }

    #[test]
    fn a_command_that_no_field_marks_stays_valid() {
        for (text, expected) in [
            ("shop_db is newer: run 'skep a shop_db'", "db is newer: run 'skep a shop_db'"),
            ("/srv/shop/a: run 'mount /srv/shop/a'", "./a: run 'mount /srv/shop/a'"),
        ] {
            assert_eq!(in_shop(Problem::new(text).about_all(["shop_db", "/srv/shop/a"])), expected);
        }
    }

    #[test]
    fn only_recorded_names_change() {
        let problem = Problem::new("shop_db runs the image shop_data from /srv/shop/a");
        assert_eq!(in_shop(problem.clone()), problem.cause);
        assert_eq!(
            in_shop(problem.about("shop_db")),
            "db runs the image shop_data from /srv/shop/a"
        );
    }

    #[test]
    fn a_remedy_follows_its_cause() {
        for (problem, expected) in [
            (
                Problem::new("web has no container").run("run", "skep compose up -d"),
                "web has no container\nRun:\n  skep compose up -d",
            ),
            (
                Problem::new("no node has it")
                    .run("create it with", "skep volume create a")
                    .prefixed("f.yaml:3: volumes.a: "),
                "f.yaml:3: volumes.a: no node has it\nCreate it with:\n  skep volume create a",
            ),
            (
                Problem::new("/a starts empty")
                    .mention("correct the name, or run", "skep service rm a"),
                "/a starts empty\nCorrect the name, or run 'skep service rm a'",
            ),
            (
                Problem::new("No leader. Down: pi2")
                    .separated_by(". ")
                    .mention("Bring it back. If not, run", "skep takeover")
                    .advise(" here."),
                "No leader. Down: pi2.\nBring it back. If not, run 'skep takeover' here.",
            ),
            (
                Problem::new("it is used")
                    .separated_by("; ")
                    .run("first run", "skep a")
                    .suffixed("."),
                "it is used\nFirst run:\n  skep a",
            ),
            (
                Problem::new("it is used").run("run", "skep a").suffixed(", or add --force"),
                "it is used\nRun 'skep a', or add --force",
            ),
            (
                Problem::new("it is away").mention("", "skep compose move").advise(" brings it"),
                "it is away\n'skep compose move' brings it",
            ),
        ] {
            assert_eq!(laid_out(&problem), expected);
        }
    }

    #[test]
    fn a_message_stays_whole_without_a_separate_remedy_that_has_a_command() {
        for problem in [
            Problem::default(),
            Problem::new("web has no container: run 'skep compose up -d'"),
            Problem::new("the disk is full").advise("free some space"),
            Problem::new("no such node")
                .separated_by(" ")
                .mention("(see", "skep node ls")
                .advise(")"),
            Problem::new("it failed").separated_by("\n").mention("If so, run", "skep takeover"),
        ] {
            assert_eq!(laid_out(&problem), problem.to_string());
        }
    }

    #[test]
    fn each_line_of_joined_problems_has_its_own_layout() {
        let missing = |name| Problem::new(format!("no {name}")).run("run", format!("skep {name}"));
        let lines = [missing("a"), Problem::new("b: it failed"), missing("c")];
        assert_eq!(
            laid_out(&Problem::join(lines, "\n").suffixed("\nNothing was changed.")),
            "no a\nRun:\n  skep a\nb: it failed\nno c\nRun:\n  skep c\nNothing was changed."
        );
        assert_eq!(
            laid_out(&missing("a").followed_by("; ", missing("b"))),
            "no a\nRun 'skep a'; no b: run 'skep b'"
        );
    }

    #[test]
    fn the_fuzz_target_accepts_odd_problems() {
        for input in ["", "|: ||é|", "a\n|. |a|\n|b|: ||ß\nx|cd|.", "/srv/a|; |/srv/a|to|/srv/a"]
        {
            fuzz::message(input.as_bytes());
        }
    }
}
