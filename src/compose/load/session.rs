//! The state that all loading steps share: the diagnostics, and the size of the project so far.

use std::collections::BTreeSet;

use skep_base::nearest::nearest;
use skep_model::problem::Problem;

use super::limits;
use crate::diagnostic::Diagnostics;
use crate::node::{Location, Node, Value};

/// Longer names get no suggestion, because computing one takes quadratic time.
const SUGGESTION_BYTES_MAX: usize = 64;

/// Only this many known names are searched for a suggestion.
const SUGGESTION_CANDIDATES_MAX: usize = 500;

/// An amount of data, as [`limits::VALUES_MAX`] and [`limits::TEXT_BYTES_MAX`] count it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    pub(super) values: usize,
    pub(super) bytes: usize,
}

impl Size {
    /// One value with this many bytes of text.
    pub(super) fn value(bytes: usize) -> Self {
        Self { values: 1, bytes }
    }

    /// Text that adds no value.
    pub(super) fn text(bytes: usize) -> Self {
        Self { values: 0, bytes }
    }

    pub(super) fn of(node: &Node) -> Self {
        let mut size = Self::value(node.as_str().map_or(0, str::len));
        match &node.value {
            Value::List(items) => items.iter().for_each(|item| size.add(Self::of(item))),
            Value::Map(map) => {
                for (key, entry) in map {
                    size.bytes += key.len();
                    size.add(Self::of(entry));
                }
            }
            _ => {}
        }
        size
    }

    pub(super) fn add(&mut self, other: Self) {
        self.values += other.values;
        self.bytes += other.bytes;
    }
}

/// One run of the loader.
#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) skip_interpolation: bool,
    needs_all_variables: bool,
    /// Whether a file or an extended service is missing from the result. Checks of the whole project
    /// would then only report consequences of that.
    pub(super) is_incomplete: bool,
    /// The unset variables for which a diagnostic exists.
    unset_variables: BTreeSet<String>,
    pub(super) diagnostics: Diagnostics,
    size: Size,
    is_stopped: bool,
}

impl Session {
    pub(super) fn new(skip_interpolation: bool, needs_all_variables: bool) -> Self {
        Self { skip_interpolation, needs_all_variables, ..Self::default() }
    }

    /// Reports the first use of a variable that has neither a value nor a default.
    pub(super) fn report_unset(&mut self, location: &Location, key: &str, name: &str) {
        // A file that could not be read may have the value.
        if !self.unset_variables.insert(name.to_owned()) || self.is_incomplete {
            return;
        }
        if self.needs_all_variables {
            let message = format!(
                "the folder has no value for the variable {name}: set it in .env, write ${{{name}-}} \
                 for an empty default, or finish copying the folder"
            );
            self.error(location, key, message);
        } else {
            let message = format!(
                "variable {name} is not set and is replaced by an empty string; set it in the \
                 environment or in .env, or write $$ for a literal $"
            );
            self.warning(location, key, message);
        }
    }

    pub(super) fn error(&mut self, location: &Location, key: &str, message: impl Into<Problem>) {
        if self.accepts_errors() {
            self.diagnostics.error(location, key, message);
        }
    }

    /// Whether an error is recorded for this key.
    pub(super) fn has_error(&self, location: &Location, key: &str) -> bool {
        self.accepts_errors()
            && self.diagnostics.errors.iter().any(|old| old.key == key && old.location == *location)
    }

    pub(super) fn warning(&mut self, location: &Location, key: &str, message: impl Into<Problem>) {
        if self.diagnostics.warnings.len() < limits::DIAGNOSTICS_MAX {
            self.diagnostics.warning(location, key, message);
        }
    }

    fn accepts_errors(&self) -> bool {
        !self.is_stopped && self.diagnostics.errors.len() < limits::DIAGNOSTICS_MAX
    }

    /// Records an error that leaves a part of the project unread.
    pub(super) fn fail(&mut self, location: &Location, key: &str, message: impl Into<Problem>) {
        self.error(location, key, message);
        self.is_incomplete = true;
    }

    /// Records that a limit was exceeded. Every later [`Self::charge`] fails.
    pub(super) fn stop(&mut self, location: &Location, key: &str, message: impl Into<Problem>) {
        self.fail(location, key, message);
        self.is_stopped = true;
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Adds `size` to the project's size. Returns `None` if the project is then too large.
    pub(super) fn charge(&mut self, size: Size, location: &Location) -> Option<()> {
        if self.is_stopped {
            return None;
        }
        self.size.add(size);
        let limit = if self.size.values > limits::VALUES_MAX {
            format!("{} values", limits::VALUES_MAX)
        } else if self.size.bytes > limits::TEXT_BYTES_MAX {
            format!("{} MiB of text", limits::TEXT_BYTES_MAX >> 20)
        } else {
            return Some(());
        };
        let message = format!(
            "the project exceeds the limit of {limit} once aliases, variables, port ranges and \
             other files are expanded; reduce the repetition or split the stack"
        );
        self.stop(location, "", message);
        None
    }

    /// Returns `did you mean "NAME"?` for the known name that is nearest to `typed`.
    pub(super) fn suggestion<'a>(
        &self,
        typed: &str,
        known: impl Iterator<Item = &'a str> + Clone,
    ) -> Option<String> {
        if !self.accepts_errors() || typed.len() > SUGGESTION_BYTES_MAX {
            return None;
        }
        let known = known.take(SUGGESTION_CANDIDATES_MAX);
        let known = known.filter(|name| name.len() <= SUGGESTION_BYTES_MAX);
        nearest(&typed.to_lowercase(), known).map(|name| format!("did you mean \"{name}\"?"))
    }

    /// The diagnostics in the order of files and lines.
    pub(super) fn into_diagnostics(mut self) -> Diagnostics {
        for list in [&mut self.diagnostics.errors, &mut self.diagnostics.warnings] {
            list.sort();
            list.dedup();
        }
        self.diagnostics
    }
}

/// The path of the key that a recursive walk is at, such as `services.web.ports[0]`.
#[derive(Debug, Default)]
pub(super) struct KeyPath {
    text: String,
    lengths: Vec<usize>,
}

impl KeyPath {
    pub(super) fn push_key(&mut self, key: &str) {
        self.lengths.push(self.text.len());
        if !self.text.is_empty() {
            self.text.push('.');
        }
        self.text.push_str(&key[..key.floor_char_boundary(limits::NAME_BYTES_MAX)]);
    }

    pub(super) fn push_index(&mut self, index: usize) {
        self.lengths.push(self.text.len());
        self.text.push_str(&format!("[{index}]"));
    }

    pub(super) fn pop(&mut self) {
        self.text.truncate(self.lengths.pop().unwrap_or(0));
    }

    pub(super) fn as_str(&self) -> &str {
        &self.text
    }
}
