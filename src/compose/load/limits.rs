//! The limits on input. Past any of them, loading fails with an error that names the limit.

/// Bytes in one file, and in one value after interpolation.
pub const FILE_BYTES_MAX: usize = 4 << 20;

/// Different files that one project reads.
pub(crate) const FILES_MAX: usize = 1000;

/// Levels of nested mappings and lists, including those that an alias adds.
pub(crate) const NESTING_MAX: usize = 64;

/// Levels of `${A:-${B}}`, of `extends` and of `include`, each.
pub(crate) const REFERENCE_DEPTH_MAX: usize = 32;

/// Values in a project, counting each copy that an alias, `extends`, `include`, `env_file` or port
/// range makes.
pub(crate) const VALUES_MAX: usize = 250_000;

/// Bytes of text in a project, counted like [`VALUES_MAX`] and including interpolated text.
pub(crate) const TEXT_BYTES_MAX: usize = 32 << 20;

/// Ports in one range.
pub(crate) const PORT_RANGE_MAX: usize = 16_384;

/// Bytes in the name of a project, service, network, volume, secret or config.
pub(crate) const NAME_BYTES_MAX: usize = 255;

/// Errors, and warnings, that are recorded. Loading continues, but further ones are discarded.
pub(crate) const DIAGNOSTICS_MAX: usize = 200;
