//! Splits a `command` or `entrypoint` string into words as Compose does.
//!
//! The rules differ from those of `--entrypoint`: there are no comments, `\n` and `\t` are escapes,
//! and the command ends at a shell operator.

/// The words of a command.
#[derive(Debug, Default)]
pub(super) struct Split {
    pub(super) words: Vec<String>,
    /// Whether the rest of the string was discarded at an unquoted `;`, `&`, `|`, `<` or `>`.
    pub(super) is_truncated: bool,
}

pub(super) fn split(text: &str) -> Result<Split, &'static str> {
    let mut split = Split::default();
    let mut word: Option<String> = None;
    // The character that ends the current quotation or command substitution.
    let mut closing = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (closing, c) {
            (Some('\'' | '"'), _) if closing == Some(c) => closing = None,
            (Some('\''), _) => word.get_or_insert_default().push(c),
            (_, '\\') => word.get_or_insert_default().push(match chars.next() {
                Some('n') => '\n',
                Some('t') => '\t',
                Some(escaped) => escaped,
                None => return Err("the command ends with a backslash; remove or double it"),
            }),
            (None, ' ' | '\t' | '\r' | '\n') => split.words.extend(word.take()),
            (None, '\'' | '"') => {
                closing = Some(c);
                word.get_or_insert_default();
            }
            (None, ';' | '&' | '|' | '<' | '>') => {
                // The 2 of `2>` belongs to the operator.
                word.take_if(|word| c == '>' && word.parse::<u8>().is_ok());
                split.is_truncated = true;
                break;
            }
            _ => {
                let word = word.get_or_insert_default();
                closing = match (closing, c) {
                    (None, '`') => Some('`'),
                    (None, '(') if word.ends_with('$') => Some(')'),
                    _ => closing.filter(|closing| *closing != c),
                };
                word.push(c);
            }
        }
    }
    if closing.is_some() {
        return Err("the command has an unclosed quote; close it, or write the command as a list");
    }
    split.words.extend(word);
    Ok(split)
}
