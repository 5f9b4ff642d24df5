//! Performs the cryptography and file operations for the decisions in `logic::security`.

pub(crate) mod authority;
pub(crate) mod autolock;
pub(crate) mod certificates;
