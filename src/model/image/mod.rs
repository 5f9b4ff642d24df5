//! Image references and digests.

pub mod digest;
pub mod reference;
