//! Reads interactive input and the files that users name on the command line.

pub(crate) mod environment;
pub(crate) mod join_file;
pub(crate) mod prompt;
pub(crate) mod text_file;
