//! An error or a warning for the user: its cause, its remedy and the names that it mentions.
//!
//! `Display` gives the one-line text that logs and Docker's clients get, in which
//! each command is in single quotes. The CLI lays out the fields instead. A text that arrives without
//! fields becomes a problem that has only a cause, so the CLI prints it as it is.

use std::error::Error;
use std::ops::{Deref, DerefMut};
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use skep_base::{error_chain, escape};

use crate::engine::reflect::{Reflect, Shape};

/// Dereferences to its [`Fields`], which are boxed so that a `Result` with a problem stays small.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem(Box<Fields>);

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fields {
    /// What is wrong. It has no command.
    pub cause: String,
    /// The punctuation between the cause and the remedy in the one-line text.
    pub separator: String,
    /// What the user can do about it.
    pub remedy: Vec<Phrase>,
    /// The services, volumes and host paths that the cause and the remedy mention. The CLI shows
    /// them as the user's Compose file names them, except in commands.
    pub names: Vec<String>,
}

/// A part of a remedy: some words, and the command that follows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Phrase {
    pub text: String,
    /// Empty if the phrase has none.
    pub command: String,
    /// The user can paste the command as it is, so the CLI gives it a line of its own.
    pub is_pasteable: bool,
}

crate::json_keys!(@reflect Phrase { text, command, is_pasteable });

impl Problem {
    #[must_use]
    pub fn new(cause: impl Into<String>) -> Self {
        Self(Box::new(Fields { cause: cause.into(), ..Fields::default() }))
    }

    /// An error with its chain of causes. If the chain ends in a problem, the result has its remedy
    /// and its names.
    #[must_use]
    pub fn from_error(error: &(dyn Error + 'static)) -> Self {
        let text = error_chain::format(error);
        let mut next = Some(error);
        while let Some(error) = next {
            if let Some(problem) = error.downcast_ref::<Self>()
                && let Some(context) = text.strip_suffix(&problem.to_string())
            {
                return problem.clone().prefixed(context);
            }
            // The `source` of an I/O error skips the error that it wraps.
            next = match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
                Some(wrapped) => Some(wrapped),
                None => error.source(),
            };
        }
        Self::new(text)
    }

    /// The problems one after the other, with `separator` between them.
    #[must_use]
    pub fn join(problems: impl IntoIterator<Item = Self>, separator: &str) -> Self {
        let joined = problems.into_iter().reduce(|all, next| all.followed_by(separator, next));
        joined.unwrap_or_default()
    }

    /// Records a service, a volume or a host path that the problem mentions.
    #[must_use]
    pub fn about(mut self, name: impl fmt::Display) -> Self {
        let name = name.to_string();
        if !name.is_empty() && !self.names.contains(&name) {
            self.names.push(name);
        }
        self
    }

    #[must_use]
    pub fn about_all<T: fmt::Display>(self, names: impl IntoIterator<Item = T>) -> Self {
        names.into_iter().fold(self, Self::about)
    }

    /// Sets the punctuation before the remedy, which is otherwise a colon and a space.
    #[must_use]
    pub fn separated_by(mut self, separator: &str) -> Self {
        separator.clone_into(&mut self.separator);
        self
    }

    /// Starts a remedy after `separator`, whether or not the problem already has one.
    #[must_use]
    pub fn next_remedy(self, separator: &str) -> Self {
        if self.remedy.is_empty() { self.separated_by(separator) } else { self.advise(separator) }
    }

    /// Appends words without a command to the remedy.
    #[must_use]
    pub fn advise(self, text: impl Into<String>) -> Self {
        self.with_phrase(Phrase { text: text.into(), ..Phrase::default() })
    }

    /// Appends words and the likeliest command, which has no placeholder.
    #[must_use]
    pub fn run(self, text: impl Into<String>, command: impl Into<String>) -> Self {
        self.with_phrase(Phrase { text: text.into(), command: command.into(), is_pasteable: true })
    }

    /// Appends words and a command that stays within its sentence: one of several choices, or one
    /// with a placeholder.
    #[must_use]
    pub fn mention(self, text: impl Into<String>, command: impl Into<String>) -> Self {
        self.with_phrase(Phrase { text: text.into(), command: command.into(), is_pasteable: false })
    }

    fn with_phrase(mut self, phrase: Phrase) -> Self {
        if self.remedy.is_empty() && self.separator.is_empty() && !self.cause.is_empty() {
            self.separator = ": ".to_owned();
        }
        self.remedy.push(phrase);
        self
    }

    /// Puts `prefix`, with its own punctuation, in front of the cause.
    #[must_use]
    pub fn prefixed(mut self, prefix: impl fmt::Display) -> Self {
        self.cause = format!("{prefix}{}", self.cause);
        self
    }

    /// Appends `text`, with its own punctuation, to the end of the whole message.
    #[must_use]
    pub fn suffixed(mut self, text: &str) -> Self {
        if self.remedy.is_empty() {
            self.cause.push_str(text);
            self
        } else {
            self.advise(text)
        }
    }

    /// Appends another problem after `separator`, and keeps the commands and names of both.
    #[must_use]
    pub fn followed_by(self, separator: &str, next: Self) -> Self {
        let next = *next.0;
        let mut joined = self.suffixed(&[separator, &next.cause].concat()).about_all(next.names);
        if joined.remedy.is_empty() {
            joined.separator = next.separator;
        } else {
            joined = joined.advise(next.separator);
        }
        joined.remedy.extend(next.remedy);
        joined
    }

    /// Escapes each of its texts with `change`, including the commands and the names.
    #[must_use]
    pub fn escaped(mut self, change: impl Fn(&str) -> String) -> Self {
        let Fields { cause, separator, remedy, names } = &mut *self;
        let phrases = remedy.iter_mut().flat_map(|phrase| [&mut phrase.text, &mut phrase.command]);
        for text in [cause, separator].into_iter().chain(phrases).chain(names) {
            *text = change(text);
        }
        self
    }

    /// Escapes all control characters, so that the problem fits one line.
    #[must_use]
    pub fn single_line(self) -> Self {
        self.escaped(|text| escape::single_line(text).into_owned())
    }

    /// Limits the text to `bytes_max`, and the names and the number of phrases to as much again. A
    /// problem that exceeds a limit keeps only the start of its text.
    #[must_use]
    pub fn truncated(self, bytes_max: usize) -> Self {
        let mut text = self.to_string();
        let name_bytes: usize = self.names.iter().map(|name| name.len() + 1).sum();
        if text.len() <= bytes_max && name_bytes + self.remedy.len() <= bytes_max {
            return self;
        }
        text.truncate(text.floor_char_boundary(bytes_max));
        Self::new(text)
    }

    /// The commands that the remedy suggests, the likeliest one first.
    pub fn commands(&self) -> impl Iterator<Item = &str> {
        self.remedy.iter().map(|phrase| phrase.command.as_str()).filter(|text| !text.is_empty())
    }

    /// Whether its text is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.cause.is_empty() && self.remedy.is_empty()
    }

    /// Whether it has more than its text.
    #[must_use]
    pub fn has_fields(&self) -> bool {
        !self.remedy.is_empty() || !self.names.is_empty()
    }
}

impl Deref for Problem {
    type Target = Fields;

    fn deref(&self) -> &Fields {
        &self.0
    }
}

impl DerefMut for Problem {
    fn deref_mut(&mut self) -> &mut Fields {
        &mut self.0
    }
}

/// The API has a problem's text in its place.
impl Reflect for Problem {
    fn reset(&mut self) -> Shape<'_> {
        *self = Self::default();
        self.cause.reset()
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.cause, self.separator)?;
        self.remedy.iter().try_for_each(|phrase| write!(f, "{phrase}"))
    }
}

/// A space separates the command from words that end with neither a space nor a bracket.
impl fmt::Display for Phrase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { text, command, is_pasteable: _ } = self;
        if command.is_empty() {
            f.write_str(text)
        } else if text.is_empty() || text.ends_with([' ', '(', '\n']) {
            write!(f, "{text}'{command}'")
        } else {
            write!(f, "{text} '{command}'")
        }
    }
}

impl Error for Problem {}

impl From<String> for Problem {
    fn from(cause: String) -> Self {
        Self::new(cause)
    }
}

impl From<&str> for Problem {
    fn from(cause: &str) -> Self {
        Self::new(cause)
    }
}

impl From<Fields> for Problem {
    fn from(fields: Fields) -> Self {
        Self(Box::new(fields))
    }
}

/// `text` as an argument of a command that a message suggests.
#[must_use]
pub fn argument(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if !character.is_alphanumeric() && !"/._-+@:,=".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing() -> Problem {
        Problem::new("no node has a").about("a").run("create it with", "skep volume create a")
    }

    #[test]
    fn the_text_quotes_each_command() {
        let choice = Problem::new("b is away")
            .separated_by(". ")
            .mention("Bring it back, or run", "skep node rm b")
            .advise(" first.");
        for (problem, expected) in [
            (Problem::new("a cause"), "a cause"),
            (missing(), "no node has a: create it with 'skep volume create a'"),
            (choice.clone(), "b is away. Bring it back, or run 'skep node rm b' first."),
            (
                missing().prefixed("db: ").suffixed("."),
                "db: no node has a: create it with 'skep volume create a'.",
            ),
        ] {
            assert_eq!(problem.to_string(), expected);
        }
        for first in [Problem::new("a cause"), missing()] {
            let joined = first.clone().followed_by("; ", choice.clone());
            assert_eq!(joined.to_string(), format!("{first}; {choice}"));
            assert!(joined.remedy.iter().any(|phrase| phrase.command == "skep node rm b"));
        }
    }

    #[test]
    fn a_further_remedy_follows_a_cause_or_a_remedy() {
        for first in [Problem::new("a cause"), missing()] {
            let both = first.clone().next_remedy(". ").mention("", "skep b").advise(" helps");
            assert_eq!(both.to_string(), format!("{first}. 'skep b' helps"));
            assert_eq!(both.cause, first.cause);
        }
    }

    #[test]
    fn a_problem_above_its_limit_keeps_only_text() {
        assert_eq!(missing().truncated(100), missing());
        assert_eq!(missing().truncated(7), Problem::new("no node"));
        let with_long_name = missing().about("n".repeat(100));
        assert_eq!(with_long_name.truncated(100), Problem::new(missing().to_string()));
    }

    #[test]
    fn an_error_chain_keeps_the_remedy_of_its_last_cause() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot mount")]
        struct Outer(#[source] io::Error);

        let error = Outer(io::Error::other(missing()));
        assert_eq!(Problem::from_error(&error), missing().prefixed("cannot mount: "));
        let error = Outer(io::Error::other("it failed"));
        assert_eq!(Problem::from_error(&error), Problem::new("cannot mount: it failed"));
    }
}
