//! Image references and digests, and what the cluster knows about the images of its nodes.

pub mod collection;
pub mod digest;
pub mod inventory;
pub mod platform;
pub mod record;
pub mod reference;
pub mod report;
pub mod tag_record;
pub mod variant;
