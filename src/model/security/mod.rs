//! Certificates, tokens, keys and registry credentials, as plain data.

pub mod cluster_trust;
pub mod join_token;
pub mod pem;
pub mod registry_auth;
pub mod unlock_key;
pub mod validity;
