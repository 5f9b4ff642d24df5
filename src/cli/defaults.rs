//! Where a daemon without flags listens and keeps its state.

/// The daemon's default socket.
pub(crate) const DEFAULT_HOST: &str = "unix:///run/skep/skep.sock";

/// The daemon's default state directory.
pub(crate) const DATA_ROOT_DEFAULT: &str = "/var/lib/skep";
