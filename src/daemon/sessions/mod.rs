//! Both ends of the session between a worker and the leader.

pub mod addresses;
pub(super) mod clones;
pub(super) mod leader;
pub(super) mod worker;
