//! Connects the two session state machines to their connections: the leader's dispatcher, and each
//! other node's worker session.

pub(crate) mod leader;
pub(crate) mod worker;
