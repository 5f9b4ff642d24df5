//! Prepares a message for the user: it gets the names in the Compose file, and an error gets its
//! remedy on a line of its own.
//!
//! Messages have the form `cause: remedy`, and quote each command as `'skep …'`. Quoted text and
//! indented lines never change, because the user pastes them.

use std::ops::Range;
use std::sync::OnceLock;

use skep_base::collections::BTreeMap;

use super::text::capitalize;

/// The words with which a remedy starts.
const REMEDY_WORDS: &str = "add bring change check choose copy correct create deploy first fix free \
    give if import mount move name remove rename repeat restore run scale see set start stop to try \
    upgrade use wait";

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

    fn apply(&self, line: &str) -> String {
        let is_name = |c: char| c.is_alphanumeric() || "_-".contains(c);
        let (quotes, mut out, mut at) = (quotes(line), String::new(), 0);
        while let Some(first) = line[at..].chars().next() {
            let rest = &line[at..];
            let is_free = quotes.iter().all(|it| !it.contains(&at))
                && !line[..at].ends_with(|c| is_name(c) || "/.:".contains(c));
            let word = &rest[..rest.find(|c| !is_name(c)).unwrap_or(rest.len())];
            let directory = self.directory.as_deref().filter(|it| rest.starts_with(it));
            let (old, new) = match (self.keys.get(word), directory) {
                (Some(key), _) if is_free => (word, key.as_str()),
                (_, Some(directory)) if is_free => (directory, "./"),
                _ => (&rest[..first.len_utf8()], &rest[..first.len_utf8()]),
            };
            out.push_str(new);
            at += old.len();
        }
        out
    }
}

/// The spans in single quotes, with the quotes. An apostrophe starts or ends none.
fn quotes(line: &str) -> Vec<Range<usize>> {
    let (mut spans, mut start) = (Vec::new(), None);
    let is_end = |at: usize| {
        let mut rest = line[at + 1..].chars();
        let is_punctuation = |c: char| ",.;:)".contains(c);
        let is_space = |c: Option<char>| c.is_none_or(|c| c == ' ');
        is_space(rest.clone().next())
            || (rest.next().is_some_and(is_punctuation) && is_space(rest.next()))
    };
    let mut depth = 0;
    for (at, _) in line.match_indices('\'') {
        // An argument of a command may have quotes of its own.
        if at == 0 || line[..at].ends_with([' ', '(']) {
            start.get_or_insert(at);
            depth += 1;
        } else if depth > 0 && (depth > 1 || is_end(at)) {
            depth -= 1;
            spans.extend(start.take_if(|_| depth == 0).map(|start| start..at + 1));
        }
    }
    spans.extend(start.map(|start| start..line.len()));
    spans
}

fn map_lines(text: &str, change: &dyn Fn(&str) -> String) -> String {
    let line = |line: &str| if line.starts_with(' ') { line.to_owned() } else { change(line) };
    text.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

pub(crate) fn with_own_names(text: &str) -> String {
    NAMES.get().map_or_else(|| text.to_owned(), |names| map_lines(text, &|it| names.apply(it)))
}

/// The indented line for a command to paste.
pub(crate) fn command_line(command: &str) -> String {
    let needs_sudo = command.starts_with("skep ") && std::env::var_os("SUDO_USER").is_some();
    format!("  {}{command}", if needs_sudo { "sudo " } else { "" })
}

/// Breaks each line before a remedy that has a command.
pub(crate) fn lay_out(text: &str) -> String {
    map_lines(text, &|line| split_remedy(line, &command_line).unwrap_or_else(|| line.to_owned()))
}

fn split_remedy(line: &str, command_line: &dyn Fn(&str) -> String) -> Option<String> {
    let quotes = quotes(line);
    let mut commands = quotes.iter().filter(|it| line[it.start..].starts_with("'skep "));
    let command = commands.next()?;
    let is_remedy = |at: &usize| {
        let word = line[*at..].split(' ').next().unwrap_or_default().to_lowercase();
        // Docker's texts start with an operation, as in `remove NAME: cause`.
        let has_later_clause = line[*at..command.start].contains(": ");
        !has_later_clause
            && [": ", ". ", "; "].iter().any(|it| line[..*at].ends_with(it))
            && quotes.iter().all(|it| !it.contains(&(at - 1)))
            && (*at == command.start || REMEDY_WORDS.split_whitespace().any(|it| it == word))
    };
    let at = (2..=command.start).filter(|at| line.is_char_boundary(*at)).find(is_remedy)?;
    let cause = line[..at].trim_end_matches([':', ';', ' ']);
    let (lead, quoted) = (line[at..command.start].trim_end(), &line[command.clone()]);
    // After "or", the command is not the likeliest remedy. One with a placeholder cannot be pasted.
    let is_only_remedy = matches!(&line[command.end..], "" | ".")
        && quoted.ends_with('\'')
        && !quoted
            .split([' ', '\''])
            .any(|it| it.len() > 2 && it.bytes().all(|it| it.is_ascii_uppercase()))
        && !lead.is_empty()
        && !lead.contains(" or ");
    Some(match is_only_remedy {
        true => format!(
            "{cause}\n{}:\n{}",
            capitalize(lead),
            command_line(&quoted[1..quoted.len() - 1])
        ),
        false => format!("{cause}\n{}", capitalize(&line[at..])),
    })
}

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz {
    use super::*;

    /// A message contains the user's names and paths. Its layout may change only the punctuation.
    pub fn message(bytes: &[u8]) {
        let Ok(text) = str::from_utf8(bytes) else { return };
        let letters = |text: &str| text.to_uppercase().replace(|c: char| !c.is_alphanumeric(), "");
        if let Some(laid_out) = split_remedy(text, &str::to_owned) {
            assert_eq!(letters(&laid_out), letters(text));
        }
        let keys = [("shop_db".to_owned(), "shop_db".to_owned())].into();
        assert_eq!(Names { keys, directory: Some("./".to_owned()) }.apply(text), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_change_only_outside_commands_and_longer_names() {
        let keys = [("shop_db", "db"), ("shop_data", "data")].map(|it| (it.0.into(), it.1.into()));
        let names = Names { keys: keys.into(), directory: Some("/srv/shop/".to_owned()) };
        for (text, expected) in [
            ("task shop_db.1 of shop_db's node", "task db.1 of db's node"),
            ("volume \"shop_data\" is in /srv/shop/data", "volume \"data\" is in ./data"),
            (
                "shop_db: run 'skep service rm shop_db', or shop_db",
                "db: run 'skep service rm shop_db', or db",
            ),
            (
                "run 'skep volume move '/srv/shop/a b' shop_db' for shop_db",
                "run 'skep volume move '/srv/shop/a b' shop_db' for db",
            ),
            (
                "run 'skep volume release '/srv/shop/é b'' for shop_db",
                "run 'skep volume release '/srv/shop/é b'' for db",
            ),
        ] {
            assert_eq!(names.apply(text), expected);
        }
        for text in
            ["shop_db_var_1 a-shop_db /v/shop_data", "/srv/shop /old/srv/shop/a /srv/shop2/a"]
        {
            assert_eq!(names.apply(text), text);
        }
    }

    #[test]
    fn a_remedy_follows_its_cause() {
        for (text, expected) in [
            (
                "web has no container: run 'skep compose up -d'",
                "web has no container\nRun:\n  skep compose up -d",
            ),
            (
                "f.yaml:3: volumes.a: no node has it: create it with 'skep volume create a'",
                "f.yaml:3: volumes.a: no node has it\nCreate it with:\n  skep volume create a",
            ),
            (
                "/a starts empty: correct the name, or run 'skep service rm a'",
                "/a starts empty\nCorrect the name, or run 'skep service rm a'",
            ),
            (
                "No leader. Down: pi2. Bring it back. If not, run 'skep takeover' here.",
                "No leader. Down: pi2.\nBring it back. If not, run 'skep takeover' here.",
            ),
            (
                "Error: remove a: it is used: first run 'skep a'",
                "Error: remove a: it is used\nFirst run:\n  skep a",
            ),
            ("two copies: choose with 'skep a NODE'", "two copies\nChoose with 'skep a NODE'"),
            (
                "it is away: 'skep compose move' brings it",
                "it is away\n'skep compose move' brings it",
            ),
        ] {
            assert_eq!(split_remedy(text, &|it| format!("  {it}")).as_deref(), Some(expected));
        }
        for text in ["no such service: start", "See 'skep --help'.", "é: run 'skep ", "'skep '", ""]
        {
            assert_eq!(lay_out(text).replace('\n', ": ").to_lowercase(), text.to_lowercase());
        }
    }
}
