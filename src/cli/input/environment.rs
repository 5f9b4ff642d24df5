//! Builds a container's environment from `--env` and `--env-file`.
//!
//! A file may be UTF-8 or UTF-16, and up to 16 MiB long. `#` starts a comment line, and a leading
//! `export` is ignored. A value that is quoted, ends in white space or seems to have a comment gets
//! a warning.

use std::collections::BTreeSet;

use super::text_file as text_input;
use super::text_file::{ContentError, is_blank};
use crate::error::CliError;

/// Maximum size of an env file.
const ENV_FILE_BYTES_MAX: u64 = 16 << 20;

/// Characters of an invalid name that an error shows.
const ERROR_NAME_CHARS_MAX: usize = 60;

/// Merges the variables from files, then flags. For a repeated name, the last value wins.
pub(crate) fn merge(files: &[String], flags: &[String]) -> Result<Vec<String>, CliError> {
    let mut all = Vec::new();
    for path in files {
        let text = text_input::read(path, ENV_FILE_BYTES_MAX)?;
        let variables = parse_env_file(&text, |name| std::env::var(name).ok());
        all.extend(variables.map_err(|problem| problem.in_file(path))?);
    }
    for flag in flags {
        let inherit = || std::env::var(flag).ok().map(|value| format!("{flag}={value}"));
        let variable = if flag.contains('=') { None } else { inherit() };
        all.push(variable.unwrap_or_else(|| flag.clone()));
    }
    let mut seen = BTreeSet::new();
    let mut last: Vec<_> = all.iter().rev().filter(|it| seen.insert(name(it))).cloned().collect();
    last.reverse();
    Ok(last)
}

/// Warns about the values from files that a shell would read differently. `variables` is the
/// result of [`merge`]. Values can be secret, so a warning does not show them.
pub(crate) fn warnings(variables: &[String], flags: &[String]) -> Vec<String> {
    let from_files =
        variables.iter().filter(|variable| flags.iter().all(|flag| name(flag) != name(variable)));
    let warning = |(name, value): (&str, &str)| {
        let is_quoted = |quote| value.strip_prefix(quote).is_some_and(|it| it.ends_with(quote));
        let part = if is_quoted('"') || is_quoted('\'') {
            "its quotes"
        } else if value.contains(" #") {
            "the text after '#'"
        } else if value.ends_with(is_blank) {
            "its trailing whitespace"
        } else {
            return None;
        };
        Some(format!("--env-file takes values literally: the value of {name:?} includes {part}"))
    };
    from_files.filter_map(|variable| warning(variable.split_once('=')?)).collect()
}

/// Replaces the variable of the same name in place, or appends it.
pub(crate) fn upsert(variables: &mut Vec<String>, new: String) {
    let name = name(&new).to_owned();
    let mut new = Some(new);
    variables.retain_mut(|old| {
        if self::name(old) == name {
            // Drop duplicates, because the last one would win.
            let Some(new) = new.take() else { return false };
            *old = new;
        }
        true
    });
    variables.extend(new);
}

/// The part before `=`.
pub(crate) fn name(variable: &str) -> &str {
    variable.split('=').next().unwrap_or(variable)
}

fn is_comment(line: &str) -> bool {
    line.trim_start_matches(is_blank).starts_with('#')
}

/// Parses an env file: `K=V`, `K` alone to inherit the caller's value, and `#` comments. As in
/// Docker, values are literal, including quotes.
fn parse_env_file(
    text: &str,
    inherit: impl Fn(&str) -> Option<String>,
) -> Result<Vec<String>, ContentError> {
    let mut out = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim_start_matches(is_blank);
        if line.is_empty() || is_comment(line) {
            continue;
        }
        let exported = line.strip_prefix("export").filter(|rest| rest.starts_with(is_blank));
        let line = exported.unwrap_or(line).trim_start_matches(is_blank);
        let (key, value) = match line.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned())),
            None => (line.trim_end_matches(is_blank), None),
        };
        let invalid = |reason: &str| {
            ContentError::at(
                number,
                format!("poorly formatted environment: {reason}; write NAME=VALUE"),
            )
        };
        if key.is_empty() {
            return Err(invalid("no variable name"));
        }
        if key.contains(is_blank) {
            let truncated: String = key.chars().take(ERROR_NAME_CHARS_MAX).collect();
            return Err(invalid(&format!("variable {truncated:?} contains whitespace")));
        }
        out.extend(value.or_else(|| inherit(key)).map(|value| format!("{key}={value}")));
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_an_env_file() {
        let inherit = |name: &str| (name == "HOME").then(|| "/root".to_owned());
        for (text, variables) in [
            ("", &[][..]),
            (
                "# comment\n\n A=1\nB=a b=c \nHOME\nNONE\nC=\n",
                &["A=1", "B=a b=c ", "HOME=/root", "C="],
            ),
            (
                "export A=1\nexport\u{a0} HOME \nexport=2\nexports=3",
                &["A=1", "HOME=/root", "export=2", "exports=3"],
            ),
            ("\u{a0}A='\u{a0}'\n\u{feff}# second file\n\u{200b}B=1", &["A='\u{a0}'", "B=1"]),
        ] {
            assert_eq!(parse_env_file(text, inherit).unwrap(), variables, "{text:?}");
        }
        for (text, reason) in [
            ("#\na b=c", "variable \"a b\" contains whitespace"),
            ("\na\u{a0}=c", "variable \"a\\u{a0}\" contains whitespace"),
            ("A=1\n=secret", "no variable name"),
        ] {
            let cause = format!("poorly formatted environment: {reason}; write NAME=VALUE");
            assert_eq!(parse_env_file(text, inherit), Err(ContentError::at(2, cause)));
        }
    }

    #[test]
    fn shell_syntax_in_a_value_gets_a_warning() {
        for (variable, part) in [
            ("A=\"b\"", Some("its quotes")),
            ("A=''", Some("its quotes")),
            ("A=b # c", Some("the text after '#'")),
            ("A=b ", Some("its trailing whitespace")),
            ("A=say \"b\"", None),
            ("A=#b c#", None),
            ("A='", None),
        ] {
            let variables = [variable.to_owned()];
            let start = "--env-file takes values literally: the value of \"A\" includes";
            let expected = Vec::from_iter(part.map(|part| format!("{start} {part}")));
            assert_eq!(warnings(&variables, &[]), expected);
            assert_eq!(warnings(&variables, &variables), [""; 0], "a flag needs no warning");
        }
    }

    #[test]
    fn last_value_of_a_name_wins() {
        let flags = ["A=1", "B=2", "A=3", "AB=4"].map(str::to_owned);
        assert_eq!(merge(&[], &flags).unwrap(), ["B=2", "A=3", "AB=4"]);
    }
}
