//! Refuses an upgrade that skips [`OLDEST_RELEASE`], unless the user has asked for it.
//!
//! The old binary performs an upgrade and accepts any newer release, so the new daemon has to refuse.
//! It exits before it is ready, and `skep upgrade` restores the old binary.
//!
//! | Evidence | Who has it | When it is checked |
//! |---|---|---|
//! | The recorded feature level | A manager, even a locked one | Before any file changes |
//! | The release of the running proxy | Any node with tasks | Before any file changes |
//! | The releases of the other nodes | An unlocked manager | Before the manager writes or connects |
//!
//! A worker without a proxy has no evidence, and learns of an old manager in the handshake.
//!
//! [`DIRECT_UPGRADE_FILE`] allows an old store and old nodes, but no old process on this node. A
//! cluster of one node needs that file too, because the upgrade cannot be rolled back.
//!
//! **Invariant:** the checks end once a data root has passed them. An old node that appears later, as
//! in a restored backup, never keeps a manager from starting.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use skep_base::encoding::{FEATURE_LEVEL, OLDEST_LEVEL, OLDEST_RELEASE, is_unsupported_release};
use skep_host::dataplane;
use skep_host::install::installed::has_leftover_processes;
use skep_host::install::{DIRECT_UPGRADE_FILE, stored_level};
use skep_logic::manager::Manager;
use skep_os::disk::layout::DataRoot;
use skep_os::disk::state_file;

use crate::error::Fatal;
use crate::options::Options;
use crate::storage::damage::shell_word;
use crate::storage::identity::Identity;
use crate::storage::node_files;

const PROXY_TIMEOUT: Duration = Duration::from_secs(5);

/// The most nodes that a refusal names. `skep upgrade` shows only the end of the daemon's log.
const NAMED_NODES_MAX: usize = 10;

/// Makes the checks that need no key. Writes nothing.
pub(crate) fn check_host(options: &Options) -> Result<(), Fatal> {
    let data = DataRoot::at(&options.data_root);
    if has_passed(&data) {
        return Ok(());
    }
    let level = stored_level::log_level(&data.raft());
    let has_old_store = is_manager(&data) && level < OLDEST_LEVEL;
    if has_old_store && !is_direct(&data) {
        let cause = format!(
            "the swarm is at feature level {level}, but this release needs level {OLDEST_LEVEL}"
        );
        return Err(refuse(&data, &cause));
    }
    let proxy = dataplane::running_build(&options.exec_root, PROXY_TIMEOUT);
    let has_old_processes = proxy.is_some_and(|build| is_unsupported_release(&build))
        || (has_old_store && has_leftover_processes(data.path()));
    if has_old_processes {
        return Err(refuse(
            &data,
            "the containers or the proxy of an older release still run here",
        ));
    }
    Ok(())
}

/// Ends the checks after [`check_host`], unless a manager still has to [`check_nodes`].
pub(crate) fn finish_host(data: &DataRoot) {
    if !is_manager(data) || is_direct(data) {
        record_pass(data);
    }
}

/// Refuses to cut off nodes that run an older release. A cluster at [`OLDEST_LEVEL`] can have such
/// workers, because only its managers must support that level.
pub(crate) fn check_nodes(data: &DataRoot, manager: Option<&Manager>) -> Result<(), Fatal> {
    if has_passed(data) || is_direct(data) {
        return Ok(());
    }
    let mut names = manager.map(Manager::unsupported_nodes).unwrap_or_default();
    if names.is_empty() {
        record_pass(data);
        return Ok(());
    }
    if names.len() > NAMED_NODES_MAX {
        names.truncate(NAMED_NODES_MAX);
        names.push("and others".to_owned());
    }
    let cause = format!(
        "this release would cut off the nodes that run a release before {OLDEST_RELEASE}: {} \
         (remove a node that is gone for good with `skep node rm`)",
        names.join(", ")
    );
    Err(refuse(data, &cause))
}

fn refuse(data: &DataRoot, cause: &str) -> Fatal {
    let file = shell_word(&direct_upgrade_path(data));
    Fatal::message(format!(
        "{cause}. The node's data is unchanged. To keep the containers running, install skep \
         {OLDEST_RELEASE} on all nodes, run `sudo skep upgrade --finalize` on a manager, and then \
         install this release. To upgrade directly instead, run `sudo skep system shutdown; sudo \
         systemctl stop skep; sudo touch {file}` on all nodes, and then install this release on \
         each and reboot it (see 'skep help upgrading')"
    ))
}

/// Whether the node has a Raft log that it will open.
fn is_manager(data: &DataRoot) -> bool {
    Identity::path(data.path()).exists()
        && fs::read_dir(data.raft()).is_ok_and(|mut files| files.next().is_some())
        && !node_files::is_log_retired(data)
}

fn direct_upgrade_path(data: &DataRoot) -> PathBuf {
    data.path().join(DIRECT_UPGRADE_FILE)
}

fn is_direct(data: &DataRoot) -> bool {
    direct_upgrade_path(data).exists()
}

/// The file with the feature level of the newest release whose checks the data root has passed.
fn passed_path(data: &DataRoot) -> PathBuf {
    data.node().join("daemon-level")
}

fn has_passed(data: &DataRoot) -> bool {
    let text = fs::read_to_string(passed_path(data)).unwrap_or_default();
    text.trim().parse::<u32>().is_ok_and(|level| level >= FEATURE_LEVEL)
}

/// Also removes the user's permission, which must not apply to a later upgrade. After a failure, as
/// on a full disk, the next start repeats the checks.
fn record_pass(data: &DataRoot) {
    let mut result = Ok(());
    if !has_passed(data) {
        let text = format!("{FEATURE_LEVEL}\n");
        result = state_file::replace_bytes(&passed_path(data), text.as_bytes());
    }
    if result.is_ok() && is_direct(data) {
        result = state_file::remove(&direct_upgrade_path(data));
    }
    log_err_chain!(warn, result, "cannot record the upgrade");
}
