//! Decisions about node identity and keys. Cryptography and files are in `host`.

pub mod admission;
pub mod autolock;
pub(crate) mod rotation;
