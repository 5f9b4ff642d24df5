//! Errors and warnings that point at a key of a file.

use std::fmt;

use skep_model::problem::Problem;

use super::node::Location;

/// The file name of a document that was made from flags.
pub(super) const COMMAND_LINE: &str = "command line";

/// Printed as `compose.yaml:12: services.web.ports: MESSAGE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Diagnostic {
    pub location: Location,
    /// The path of the key, such as `services.web.ports`. May be empty.
    pub key: String,
    pub message: Problem,
}

impl Diagnostic {
    /// The message after its location and its key.
    #[must_use]
    pub fn problem(&self) -> Problem {
        let Location { file, line, .. } = &self.location;
        if &**file == COMMAND_LINE {
            // The user has typed no section and no service name.
            let key = self.key.splitn(3, '.').nth(2).map(|key| format!("{key}: "));
            return self.message.clone().prefixed(key.unwrap_or_default());
        }
        let line = if *line > 0 { format!(":{line}") } else { String::new() };
        let key = if self.key.is_empty() { String::new() } else { format!(": {}", self.key) };
        self.message.clone().prefixed(format!("{file}{line}{key}: ")).about(file)
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.problem().fmt(f)
    }
}

/// The errors and warnings found so far.
#[derive(Debug, Default)]
pub struct Diagnostics {
    pub errors: Vec<Diagnostic>,
    pub warnings: Vec<Diagnostic>,
    /// One of the errors is that the search for a default file found none.
    pub found_no_file: bool,
}

impl Diagnostics {
    /// Records a problem that prevents a deploy.
    pub(crate) fn error(&mut self, location: &Location, key: &str, message: impl Into<Problem>) {
        let (location, key) = (location.clone(), key.to_owned());
        self.errors.push(Diagnostic { location, key, message: message.into() });
    }

    /// Records a problem that the user should know of.
    pub(crate) fn warning(&mut self, location: &Location, key: &str, message: impl Into<Problem>) {
        let (location, key) = (location.clone(), key.to_owned());
        self.warnings.push(Diagnostic { location, key, message: message.into() });
    }
}
