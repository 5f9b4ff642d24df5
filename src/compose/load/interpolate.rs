//! Substitutes variables: `$NAME`, `${NAME}`, and the default, required and alternative forms.

use super::limits;
use super::session::{Session, Size};
use crate::node::Location;

/// Returns the value of a variable.
pub(super) type Lookup<'a> = &'a dyn Fn(&str) -> Option<&'a str>;

/// The result of a substitution.
#[derive(Debug, Default)]
pub(super) struct Interpolated<'a> {
    pub(super) text: String,
    /// The variables without a default that were not set.
    pub(super) unset: Vec<&'a str>,
}

#[derive(Debug)]
enum Failure<'a> {
    Syntax,
    Required { name: &'a str, reason: &'a str },
    TooDeep,
    TooLong,
}

/// Substitutes the variables in `text`. Returns `None` after reporting an error.
pub(super) fn interpolate<'a>(
    text: &'a str,
    lookup: Lookup<'_>,
    (location, key): (&Location, &str),
    session: &mut Session,
) -> Option<Interpolated<'a>> {
    session.charge(Size::default(), location)?;
    let mut scanner = Scanner { rest: text, lookup, output: Interpolated::default() };
    let result = scanner.text(true, 0);
    session.charge(Size::text(scanner.output.text.len()), location)?;
    let message = match result {
        Ok(()) => return Some(scanner.output),
        Err(Failure::Syntax) => {
            "invalid interpolation; write ${NAME} or ${NAME:-default}, or $$ for a literal $".into()
        }
        Err(Failure::Required { name, reason: "" }) => {
            format!("required variable {name} has no value; set it in the environment or in .env")
        }
        Err(Failure::Required { name, reason }) => {
            format!("required variable {name} has no value: {reason}")
        }
        Err(Failure::TooDeep) => {
            format!(
                "variables exceed the limit of {} levels of nesting",
                limits::REFERENCE_DEPTH_MAX
            )
        }
        Err(Failure::TooLong) => {
            format!(
                "the interpolated value exceeds the limit of {} MiB",
                limits::FILE_BYTES_MAX >> 20
            )
        }
    };
    session.error(location, key, message);
    None
}

struct Scanner<'a, 'b> {
    rest: &'a str,
    lookup: Lookup<'b>,
    output: Interpolated<'a>,
}

impl<'a> Scanner<'a, '_> {
    fn eat(&mut self, c: char) -> bool {
        self.rest.strip_prefix(c).map(|rest| self.rest = rest).is_some()
    }

    fn take(&mut self, length: usize) -> &'a str {
        let taken;
        (taken, self.rest) = self.rest.split_at(length);
        taken
    }

    fn emit(&mut self, is_used: bool, text: &str) -> Result<(), Failure<'a>> {
        if is_used {
            self.output.text.push_str(text);
        }
        if self.output.text.len() > limits::FILE_BYTES_MAX { Err(Failure::TooLong) } else { Ok(()) }
    }

    /// Scans to the end, or past the closing brace if `depth` is not zero. Text that is not used,
    /// such as the default of a variable that is set, is only checked for its syntax.
    fn text(&mut self, is_used: bool, depth: usize) -> Result<(), Failure<'a>> {
        if depth > limits::REFERENCE_DEPTH_MAX {
            return Err(Failure::TooDeep);
        }
        let mut open_braces = 0usize;
        loop {
            let literal = self.take(self.rest.find(['$', '{', '}']).unwrap_or(self.rest.len()));
            self.emit(is_used, literal)?;
            if self.eat('$') {
                self.reference(is_used, depth)?;
            } else if self.eat('{') {
                open_braces += 1;
                self.emit(is_used, "{")?;
            } else if !self.eat('}') {
                return if depth == 0 { Ok(()) } else { Err(Failure::Syntax) };
            } else if depth > 0 && open_braces == 0 {
                return Ok(());
            } else {
                open_braces = open_braces.saturating_sub(1);
                self.emit(is_used, "}")?;
            }
        }
    }

    fn name(&mut self) -> &'a str {
        if self.rest.starts_with(|c: char| c.is_ascii_digit()) {
            return "";
        }
        let end = self.rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        self.take(end.unwrap_or(self.rest.len()))
    }

    /// Scans what follows a `$`.
    fn reference(&mut self, is_used: bool, depth: usize) -> Result<(), Failure<'a>> {
        if self.eat('$') {
            return self.emit(is_used, "$");
        }
        let is_braced = self.eat('{');
        let name = self.name();
        if name.is_empty() {
            return if is_braced { Err(Failure::Syntax) } else { self.emit(is_used, "$") };
        }
        let value = (self.lookup)(name);
        if !is_braced || self.eat('}') {
            if is_used && value.is_none() {
                self.output.unset.push(name);
            }
            return self.emit(is_used, value.unwrap_or(""));
        }
        let empty_is_unset = self.eat(':');
        let value = value.filter(|value| !(empty_is_unset && value.is_empty()));
        if self.eat('+') {
            return self.text(is_used && value.is_some(), depth + 1);
        }
        self.emit(is_used, value.unwrap_or(""))?;
        if self.eat('-') {
            return self.text(is_used && value.is_none(), depth + 1);
        }
        if !self.eat('?') {
            return Err(Failure::Syntax);
        }
        // The reason is reported as written, so that it cannot reveal the value of a variable.
        let start = self.rest;
        self.text(false, depth + 1)?;
        let reason = &start[..start.len() - self.rest.len() - 1];
        if is_used && value.is_none() { Err(Failure::Required { name, reason }) } else { Ok(()) }
    }
}
