//! Applies changes of the host's settings to running tasks: name servers, `/etc/hosts` on the host
//! network, the uplink's MTU, and the addresses of published ports.
//!
//! Each pass compares the current state with the desired one, so the pass at startup also applies
//! the changes that happened while no daemon was running.
//!
//! A task gets the node's new host name only when it is replaced.

use std::future::pending;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use skep_base::sync::Mutex;
use skep_host::net::files::RESOLVED_FILE;
use skep_host::net::{Net, reload_name_servers};
use skep_host::netlink::AddressEvents;
use skep_host::runtime::Runtime;
use skep_model::network::Network;
use skep_model::task::Task;
use skep_os::disk::layout::DataRoot;
use skep_os::file_events::FileEvents;
use smol::channel::{Receiver, Sender, bounded};
use smol::future::{block_on, or};

use super::task_net::{HOSTS_FILE, RESOLV_CONF_FILE, host_network_hosts, resolv_conf};
use crate::host::Host;
use crate::storage::records::{self, TaskRecord};

/// Delay between a change and its pass, so that a program can finish rewriting a file.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// Updates the settings that tasks inherit from the host.
#[derive(Debug)]
pub(crate) struct HostSettings {
    data: DataRoot,
    runtime: Arc<Runtime>,
    net: Arc<Net>,
    /// Held from reading the host's files to writing a task's, so that the newest text wins.
    files_lock: Mutex<()>,
}

/// Stops the watching thread when it is dropped.
#[derive(Debug)]
pub(super) struct WatchGuard {
    _stop: Sender<()>,
}

enum Change {
    Files,
    Network,
}

impl HostSettings {
    pub(super) fn new(host: &Host) -> Self {
        reload_name_servers();
        Self {
            data: host.data.clone(),
            runtime: Arc::clone(&host.runtime),
            net: Arc::clone(&host.net),
            files_lock: Mutex::default(),
        }
    }

    /// Starts the thread that watches the host. It calls `on_network_change` when the host's
    /// addresses may have changed.
    pub(super) fn watch(
        self: Arc<Self>,
        on_network_change: impl Fn() + Send + 'static,
    ) -> io::Result<WatchGuard> {
        let (stop, stopped) = bounded(1);
        let run = move || {
            let result = self.run(&stopped, &on_network_change);
            log_err!(warn, result, "running tasks do not follow the node's name servers and MTU");
        };
        std::thread::Builder::new().name("host-settings".to_owned()).spawn(run)?;
        Ok(WatchGuard { _stop: stop })
    }

    fn run(&self, stopped: &Receiver<()>, on_network_change: &dyn Fn()) -> io::Result<()> {
        let network = AddressEvents::open_with_links()?;
        let paths = [RESOLV_CONF_FILE, RESOLVED_FILE, HOSTS_FILE].map(PathBuf::from);
        let files = FileEvents::open(paths.to_vec()).inspect_err(|err| {
            log::warn!(
                "running tasks do not follow the node's name servers: {err} (raise \
                 fs.inotify.max_user_instances and restart the daemon)"
            );
        });
        let mut files = files.ok();
        self.update_all_files();
        self.update_mtu();
        on_network_change();
        loop {
            let file_change = async {
                match &mut files {
                    Some(files) => files.changed().await.map(|()| Some(Change::Files)),
                    None => pending().await,
                }
            };
            let network_change = async { network.changed().await.map(|()| Some(Change::Network)) };
            let stop = async { Ok(stopped.recv().await.ok().and(None)) };
            let Some(change) = block_on(or(stop, or(file_change, network_change)))? else {
                return Ok(());
            };
            std::thread::sleep(DEBOUNCE);
            match change {
                Change::Files => self.update_all_files(),
                Change::Network => {
                    on_network_change();
                    self.update_mtu();
                }
            }
        }
    }

    fn update_mtu(&self) {
        log_err_chain!(warn, self.net.update_mtu(), "cannot apply the uplink's MTU");
    }

    fn update_all_files(&self) {
        reload_name_servers();
        let tasks = records::task_ids(&self.data).inspect_err(|err| {
            log::warn!("cannot list the tasks to update their name servers: {err}");
        });
        for task in tasks.unwrap_or_default() {
            // Recovery reports and restores unreadable records.
            if let Ok(Some(record)) = TaskRecord::read(&self.data, task) {
                self.update_files(&record.task, &record.networks);
            }
        }
    }

    /// Updates the task's files that are derived from the host's.
    pub(super) fn update_files(&self, task: &Task, networks: &[Network]) {
        let _lock = self.files_lock.lock();
        let update = |name: &str, text: String| {
            let result = self.runtime.update_etc_file(task.id, name, &text);
            log_err!(warn, result, "cannot update /etc/{name} of task {}", task.id);
        };
        update("resolv.conf", resolv_conf(task, networks, self.net.names().gateway));
        if task.spec.uses_host_network() {
            update("hosts", host_network_hosts(task));
        }
    }
}
