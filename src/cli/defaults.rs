//! Where a daemon without flags listens and keeps its state.

/// The daemon's default socket.
pub(crate) const DEFAULT_HOST: &str = "unix:///run/skep/skep.sock";

/// The daemon's default state directory.
pub(crate) const DATA_ROOT_DEFAULT: &str = "/var/lib/skep";

/// The default socket of Docker's CLI, which is where a container mounts skep's.
pub(crate) const DOCKER_HOST: &str = "unix:///var/run/docker.sock";
