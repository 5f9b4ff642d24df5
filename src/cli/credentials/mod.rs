//! Registry logins, as Docker stores and sends them.

pub(crate) mod docker_config;
pub(crate) mod helper;
pub(crate) mod registry_auth;
