//! The node's image store. Images are pulled from a registry, loaded from an archive, or built from
//! the skep binary itself. Each layer is stored once, unpacked for overlayfs.
//!
//! On disk, below the root given to [`ImageStore::open`] (mode 0700: layers hold setuid files and
//! devices that only containers may reach):
//!
//! - `blobs/sha256/<hex>`: manifests and configurations, and for a while layers (`layer_blobs`);
//! - `layers/<diff id>/fs`: unpacked layers, each next to its `recipe`, a small state file `layer`,
//!   and the damaged files that `repair` has replaced;
//! - `records/<image id>`, `names` and `roots` (with previous versions `*.prev`): state files;
//! - `partial/<hex>`: unfinished downloads, unverified, kept for the next pull;
//! - `tmp/`: files being created or removed; emptied at startup.
//!
//! **Invariant:** everything outside `tmp` and `partial` is complete and durable, because it is
//! synced before it is renamed into place. **Invariant:** anything reachable from a record or a
//! root, or pinned by a running operation, is never removed. Only `gc` removes images.
//!
//! Threads: every call blocks the calling thread, and a pull spawns at most nine more. One lock
//! guards names, records, leases and pins. It is never held while downloading or unpacking.

mod active_pulls;
mod auth;
mod blobs;
mod compare;
mod copy;
mod distribution;
mod document_cache;
mod documents;
mod download;
mod error;
mod fetch_layers;
mod gc;
mod hello;
mod history;
mod inventory;
mod layer_blobs;
mod layers;
mod layout;
mod limits;
mod load;
mod loaded_platforms;
mod manifest;
mod partial;
mod patches;
mod pipe;
mod pressure;
mod pull;
mod receive;
mod recipes;
mod record;
mod recover;
mod registry;
mod repair;
mod room;
mod roots;
mod save;
mod service_tags;
mod siblings;
mod sources;
mod staging;
mod store;
mod tag_times;
mod tail;
#[cfg(test)]
mod tests;
mod throughput;
mod unpack;
mod unresponsive;
mod variants;
mod writeback;

pub use auth::Credentials;
pub use error::ImageError;
pub use gc::InUse;
pub use inventory::Holding;
pub use limits::Limits;
pub use pressure::Trigger;
pub use pull::PullRequest;
pub use registry::certificates;
pub use registry::{Mirror, ProxyConfig, RegistryConfig};
use skep_model::image::platform::Platform;
pub use sources::{Peer, PeerCopies};
pub use store::{ImageStore, Lease};
pub use throughput::ThroughputLimits;

/// The platform that this binary can run on this host.
#[must_use]
pub fn host_platform() -> Platform {
    let (built, name) = (std::env::consts::ARCH, nix::sys::utsname::uname().ok());
    Platform::for_binary(built, name.as_ref().and_then(|it| it.machine().to_str()).unwrap_or(built))
}
