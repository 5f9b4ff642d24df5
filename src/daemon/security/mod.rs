//! Join admission, certificates, key rotation and autolock.

pub(super) mod admission;
pub(super) mod autolock;
pub(super) mod credentials;
pub(super) mod locked;
pub(super) mod rotation;
