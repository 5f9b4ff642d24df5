//! Reads Compose files and translates them into the specs of a stack. This crate performs no I/O.

#[macro_use]
extern crate skep_base;

pub mod diagnostic;
pub mod load;
pub mod node;
pub mod print;
pub mod project;
mod references;
pub mod stack;
pub mod translate;
