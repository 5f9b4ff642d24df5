//! Errors and warnings that point at a key of a file.

use std::fmt;

use super::node::Location;

/// The file name of a document that was made from flags.
pub(super) const COMMAND_LINE: &str = "command line";

/// Printed as `compose.yaml:12: services.web.ports: MESSAGE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Diagnostic {
    pub location: Location,
    /// The path of the key, such as `services.web.ports`. May be empty.
    pub key: String,
    /// The cause and the remedy.
    pub message: String,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if &*self.location.file == COMMAND_LINE {
            // The user has typed no section and no service name.
            self.key.splitn(3, '.').skip(2).try_for_each(|key| write!(f, "{key}: "))?;
            return f.write_str(&self.message);
        }
        f.write_str(&self.location.file)?;
        if self.location.line > 0 {
            write!(f, ":{}", self.location.line)?;
        }
        if !self.key.is_empty() {
            write!(f, ": {}", self.key)?;
        }
        write!(f, ": {}", self.message)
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
    pub(crate) fn error(&mut self, location: &Location, key: &str, message: impl Into<String>) {
        let (location, key) = (location.clone(), key.to_owned());
        self.errors.push(Diagnostic { location, key, message: message.into() });
    }

    /// Records a problem that the user should know of.
    pub(crate) fn warning(&mut self, location: &Location, key: &str, message: impl Into<String>) {
        let (location, key) = (location.clone(), key.to_owned());
        self.warnings.push(Diagnostic { location, key, message: message.into() });
    }
}
