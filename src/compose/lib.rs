//! Reads Compose files and translates them into the specs of a stack. This module performs no I/O.

pub mod diagnostic;
pub mod load;
pub mod node;
pub mod print;
pub mod project;
pub mod stack;
pub mod translate;
