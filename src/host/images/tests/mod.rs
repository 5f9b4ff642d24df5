//! Unit tests of the parent module.

mod limits;
