//! The rules for standby copies. The orchestrator checks commands against them, and the leader's
//! [coordinator](crate::standby) derives its work from them.

pub(crate) mod candidates;
mod jobs;
pub mod lease;
pub(crate) mod plan;
pub mod request;
pub(crate) mod rollback;
