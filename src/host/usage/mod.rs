//! Reads the resource usage of the node and its containers from cgroups, `/proc` and `/sys`.
//!
//! Nothing is cached or sampled in the background. A counter that the kernel does not provide reads
//! as zero, because controllers are optional and a container can exit between two reads.

mod cgroup;
mod container;
mod kernel_file;
pub mod memory;
mod network;
pub mod node;
pub(crate) mod process;

pub use container::ContainerReader;
