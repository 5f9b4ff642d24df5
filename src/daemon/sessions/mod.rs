//! The connections of sessions, at the leader's end and at the worker's.

pub(crate) mod leader;
pub(crate) mod worker;
