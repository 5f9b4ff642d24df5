//! Image references and digests, and what the cluster knows about the images of its nodes.

pub mod collection;
pub mod digest;
pub mod inventory;
pub mod reference;
pub mod tag_record;
