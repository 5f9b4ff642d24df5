//! The state files with which a restarted node finds its cluster: manager addresses, gossip keys
//! and peers, the host's own subnets, and the virtual IPs of services.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_base::id::NodeId;
use skep_host::pki::Credentials;
use skep_host::secrets::vault;
use skep_logic::mesh::MeshRecord;
use skep_model::network::Subnet;
use skep_model::protocol::peer::{MANAGERS_MAX, ManagerAddress};
use skep_os::disk::layout::DataRoot;
use skep_os::disk::state_file::{self, StateFileError};

/// Format version of the manager addresses file.
const MANAGERS_VERSION: u16 = 1;

/// Format version of [`StoredJoin`].
const JOIN_VERSION: u16 = 1;

/// Format version of the gossip file.
const GOSSIP_KEYS_VERSION: u16 = 1;

/// Format version of the virtual IPs file.
const VIRTUAL_IPS_VERSION: u16 = 1;

/// Format version of the subnets file.
const SUBNETS_VERSION: u16 = 1;

/// The persisted gossip state, used to find peers after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredGossip {
    /// The most recently received keys, primary first.
    pub(crate) keys: Vec<[u8; 32]>,
    /// Last known peer addresses. Managers use their store instead.
    pub(crate) peers: BTreeMap<NodeId, SocketAddr>,
}

fn managers_path(data: &DataRoot) -> PathBuf {
    data.node().join("managers")
}

/// Reads the last known manager addresses. Empty on a node that created its cluster and is alone in
/// it.
pub(crate) fn read_managers(data: &DataRoot) -> Result<Vec<ManagerAddress>, StateFileError> {
    let stored = state_file::read(&managers_path(data), Kind::MANAGERS, MANAGERS_VERSION)?;
    Ok(stored.unwrap_or_default())
}

/// Persists up to [`MANAGERS_MAX`] manager addresses.
pub(crate) fn write_managers(
    data: &DataRoot,
    managers: &[ManagerAddress],
) -> Result<(), StateFileError> {
    let managers = &managers[..managers.len().min(MANAGERS_MAX)];
    state_file::write(&managers_path(data), Kind::MANAGERS, MANAGERS_VERSION, managers)
}

/// Removes the manager addresses.
pub(crate) fn remove_managers(data: &DataRoot) -> Result<(), StateFileError> {
    state_file::remove(&managers_path(data))
}

/// How this node has joined its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredJoin {
    /// The root digest in the token. A rotation may have replaced that root since.
    pub(crate) root: [u8; 32],
    /// The managers that the request has given as `NAME[:PORT]`, and not by their addresses.
    pub(crate) names: Vec<String>,
}

fn join_path(data: &DataRoot) -> PathBuf {
    data.node().join("join")
}

/// `None` if this node has created its cluster, has joined with an older release, or has lost the
/// file. The node works without it.
pub(crate) fn read_join(data: &DataRoot) -> Option<StoredJoin> {
    state_file::read(&join_path(data), Kind::JOIN, JOIN_VERSION).unwrap_or_else(|err| {
        log_chain!(warn, err, "this node no longer knows the name by which it has joined");
        None
    })
}

pub(crate) fn write_join(data: &DataRoot, join: &StoredJoin) -> Result<(), StateFileError> {
    state_file::write(&join_path(data), Kind::JOIN, JOIN_VERSION, join)
}

fn gossip_path(data: &DataRoot) -> PathBuf {
    data.node().join("gossip")
}

/// Reads the persisted gossip state.
pub(crate) fn read_gossip(data: &DataRoot) -> Result<StoredGossip, StateFileError> {
    let stored = state_file::read(&gossip_path(data), Kind::GOSSIP_KEYS, GOSSIP_KEYS_VERSION)?;
    Ok(stored.unwrap_or_default())
}

/// Persists the gossip keys and peer addresses.
/// `sync` may be false if only addresses have changed.
pub(crate) fn write_gossip(
    data: &DataRoot,
    stored: &StoredGossip,
    sync: bool,
) -> Result<(), StateFileError> {
    let write = if sync { state_file::write } else { state_file::write_unsynced };
    write(&gossip_path(data), Kind::GOSSIP_KEYS, GOSSIP_KEYS_VERSION, stored)
}

fn subnets_path(data: &DataRoot) -> PathBuf {
    data.node().join("subnets")
}

/// Reads the subnets that the host has been on, oldest first.
pub(crate) fn read_subnets(data: &DataRoot) -> Result<Vec<Subnet>, StateFileError> {
    let stored = state_file::read(&subnets_path(data), Kind::HOST_SUBNETS, SUBNETS_VERSION)?;
    Ok(stored.unwrap_or_default())
}

pub(crate) fn write_subnets(data: &DataRoot, subnets: &[Subnet]) -> Result<(), StateFileError> {
    state_file::write(&subnets_path(data), Kind::HOST_SUBNETS, SUBNETS_VERSION, subnets)
}

fn virtual_ips_path(data: &DataRoot) -> PathBuf {
    data.node().join("virtual-ips")
}

/// Reads the records that [`write_virtual_ips`] wrote.
pub(crate) fn read_virtual_ips(data: &DataRoot) -> Result<Vec<MeshRecord>, StateFileError> {
    let stored = state_file::read(&virtual_ips_path(data), Kind::VIRTUAL_IPS, VIRTUAL_IPS_VERSION)?;
    Ok(stored.unwrap_or_default())
}

/// Writes the records of the floating IP and of the services that have a virtual IP.
pub(crate) fn write_virtual_ips(
    data: &DataRoot,
    records: &[MeshRecord],
    sync: bool,
) -> Result<(), StateFileError> {
    let write = if sync { state_file::write } else { state_file::write_unsynced };
    write(&virtual_ips_path(data), Kind::VIRTUAL_IPS, VIRTUAL_IPS_VERSION, records)
}

/// An empty file beside the Raft log, so that it is deleted with the log.
fn retired_path(data: &DataRoot) -> PathBuf {
    data.raft().join("retired")
}

/// Records that this manager was removed. It gets no worker's certificate, so after a restart it
/// would otherwise lead its old cluster again.
pub(crate) fn retire_log(data: &DataRoot) -> Result<(), StateFileError> {
    state_file::replace_bytes(&retired_path(data), &[])
}

pub(crate) fn is_log_retired(data: &DataRoot) -> bool {
    retired_path(data).exists()
}

/// Whether this node's cluster has existed, which is not so during an unfinished `init`. These
/// files come from a join or from committed state, so even a damaged one proves it.
pub(crate) fn has_seen_cluster(data: &DataRoot) -> bool {
    [gossip_path(data), managers_path(data), virtual_ips_path(data)].iter().any(|it| it.exists())
}

/// Removes the credentials, keys and addresses.
pub(crate) fn remove(data: &DataRoot) -> Result<(), StateFileError> {
    state_file::remove(&gossip_path(data))?;
    remove_managers(data)?;
    state_file::remove(&join_path(data))?;
    state_file::remove(&subnets_path(data))?;
    state_file::remove(&super::identity::Identity::interface_path(data.path()))?;
    state_file::remove(&virtual_ips_path(data))?;
    state_file::remove(&Credentials::path(data.path()))?;
    vault::remove(data)
}
