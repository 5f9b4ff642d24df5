//! The daemon's host components, and the creation and removal of a node's swarm state. Node startup is
//! in `start.rs`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::base::error_chain;
use crate::base::id::{ClusterId, NodeId};
use crate::daemon::Fatal;
use crate::daemon::event_loop::Node;
use crate::daemon::executor::pool::ActionPool;
use crate::daemon::handle::{HostInfo, InitRequest, RequestError};
use crate::daemon::node_info;
use crate::daemon::options::Options;
use crate::daemon::security::credentials;
use crate::daemon::security::rotation::check_life;
use crate::daemon::storage::identity::{self, Identity};
use crate::daemon::storage::records;
use crate::daemon::storage::writer::StateWriter;
use crate::host::dataplane::{Dataplane, DataplaneConfig};
use crate::host::disk::layout::{DataRoot, ExecRoot};
use crate::host::disk::lock::RootLock;
use crate::host::images::{ImageStore, RegistryConfig};
use crate::host::net::{Net, NetConfig};
use crate::host::os::cgroup_home;
use crate::host::os::clock::Clock;
use crate::host::os::entropy;
use crate::host::os::failpoint;
use crate::host::os::failpoint::NoSuchPoint;
use crate::host::runtime::{Runtime, RuntimeConfig};
use crate::host::secrets::sealed_copies::SealedCopies;

/// Timeout for the proxy to start or to apply a routing table.
const PROXY_TIMEOUT: Duration = Duration::from_secs(10);

/// The components that a daemon has whether or not it is in a swarm.
#[derive(Debug)]
pub(in crate::daemon) struct Host {
    pub(in crate::daemon) info: HostInfo,
    pub(in crate::daemon) images: Arc<ImageStore>,
    pub(in crate::daemon) runtime: Arc<Runtime>,
    pub(in crate::daemon) net: Arc<Net>,
    pub(in crate::daemon) data: DataRoot,
    pub(in crate::daemon) state_writer: StateWriter,
    pub(in crate::daemon) sealed: Arc<SealedCopies>,
    pub(in crate::daemon) proxy_config: DataplaneConfig,
    pub(in crate::daemon) clock: Clock,
    /// Whether this process found an identity at startup or created one, and so owns the swarm
    /// state on disk.
    had_swarm: AtomicBool,
    // Held for the whole life of the process.
    _locks: [RootLock; 2],
}

impl Host {
    /// Locks the data and exec roots and opens the host components.
    pub(in crate::daemon) fn open(options: &Options) -> Result<Self, Fatal> {
        if !nix::unistd::geteuid().is_root() {
            return Err(Fatal::message("the daemon needs root (sudo skep daemon)"));
        }
        arm_failpoint(options)?;
        let data = DataRoot::prepare(&options.data_root)
            .map_err(|err| Fatal::new("cannot use the data root", err))?;
        let exec = ExecRoot::prepare(&options.exec_root)
            .map_err(|err| Fatal::new("cannot use the exec root", err))?;
        if data.path().canonicalize().ok() == exec.path().canonicalize().ok() {
            return Err(Fatal::message(
                "the data root and the exec root must be different directories",
            ));
        }
        // Lock before touching their contents, since another daemon's containers may depend on
        // both.
        let lock = |what, path| {
            RootLock::acquire(what, path)
                .map_err(|err| Fatal::new(format!("cannot lock the {what} root"), err))
        };
        let locks = [lock("data", data.path())?, lock("exec", exec.path())?];
        let cgroups = cgroup_home::enter(data.path())
            .map_err(|err| Fatal::new("cannot set up the cgroups", err))?;
        let exe = std::env::current_exe()
            .map_err(|err| Fatal::new("cannot find the path of this executable", err))?;
        let runtime = Runtime::open(RuntimeConfig {
            data_root: data.path().to_owned(),
            exec_root: exec.path().to_owned(),
            cgroup_parent: cgroups.tasks.clone(),
            runc: PathBuf::from("runc"),
            exe: exe.clone(),
        })
        .map_err(|err| Fatal::new("cannot use runc", err))?;
        let info = node_info::read(options, runtime.runc_version());
        let images = ImageStore::open(
            &data.images(),
            platform(&info.description.platform),
            RegistryConfig {
                insecure: options.insecure_registry.clone(),
                ca_files: options.registry_ca.iter().cloned().collect(),
                ..RegistryConfig::default()
            },
        )
        .map_err(|err| Fatal::new("cannot open the image store", err))?;
        let net = Net::open(NetConfig {
            data_root: data.path().to_owned(),
            exec_root: exec.path().to_owned(),
            allow_transit: options.ip_forward_no_drop,
        })
        .map_err(|err| Fatal::new("cannot set up networking", err))?;
        let net = Arc::new(net);
        net.watch_table().map_err(|err| Fatal::new("cannot monitor the nftables rules", err))?;
        let proxy_config = DataplaneConfig {
            exec_root: exec.path().to_owned(),
            data_root: Some(data.path().to_owned()),
            build: build_id(&exe)?,
            binary: exe,
            cgroup_procs: cgroups.daemon_procs.clone(),
            timeout: PROXY_TIMEOUT,
        };
        Ok(Self {
            info,
            images: Arc::new(images),
            runtime: Arc::new(runtime),
            net,
            state_writer: StateWriter::new(data.clone()),
            sealed: Arc::new(SealedCopies::new(data.path())),
            had_swarm: AtomicBool::new(Identity::path(data.path()).exists()),
            data,
            proxy_config,
            clock: Clock::new(),
            _locks: locks,
        })
    }

    /// Removes the kernel network state of a daemon that is not in a swarm.
    pub(in crate::daemon) fn close(&self) {
        if let Err(err) = self.net.teardown_all() {
            log::warn!("cannot remove the nftables rules: {}", error_chain::format(&err));
        }
    }

    /// Removes leftovers of a swarm that this node is no longer in. `leaving` means that a `leave`
    /// was interrupted.
    ///
    /// # Errors
    /// If there is a Raft log but no identity. Only an operator can decide to remove it.
    pub(in crate::daemon) fn remove_leftovers(&self, leaving: bool) -> Result<(), Fatal> {
        let raft = self.data.raft();
        if !leaving && std::fs::read_dir(&raft).is_ok_and(|mut files| files.next().is_some()) {
            return Err(Fatal::message(format!(
                "{} is missing but a Raft log exists in {} (restore it from a backup; or, to abandon the \
                 swarm, remove the log)",
                Identity::path(self.data.path()).display(),
                raft.display()
            )));
        }
        let is_clean = self.runtime.discover().is_ok_and(|found| found.is_empty())
            && records::task_ids(&self.data).is_ok_and(|tasks| tasks.is_empty());
        if !leaving && is_clean {
            return Ok(());
        }
        log::info!("removing the leftovers of this node's previous swarm");
        if let Err(err) = self.remove_swarm() {
            log::error!(
                "leave: {} (the next start or init tries again)",
                error_chain::format(&err)
            );
        }
        Ok(())
    }

    /// Creates the identity of a new cluster's first node.
    pub(in crate::daemon) fn create_identity(
        &self,
        request: &InitRequest,
    ) -> Result<Identity, RequestError> {
        request.certificate_validity.map_or(Ok(()), check_life)?;
        let (advertise, listen) = identity::addresses(request).map_err(RequestError::Invalid)?;
        self.remove_previous_swarm()?;
        let random = |what: &str| {
            entropy::u128()
                .map_err(|err| RequestError::Host(format!("cannot generate {what} id: {err}")))
        };
        let new_identity = Identity {
            node: NodeId::new(random("a node")?),
            cluster: ClusterId::new(random("a cluster")?),
            external_address: identity::is_external_address(&advertise),
            advertise,
            listen,
            leaving: false,
        };
        // Credentials left by an interrupted join belong to another cluster.
        credentials::remove(&self.data).map_err(|err| {
            RequestError::Host(format!(
                "cannot remove an old certificate: {}",
                error_chain::format(&err)
            ))
        })?;
        self.persist_identity(&new_identity)?;
        Ok(new_identity)
    }

    /// Persists the node's identity.
    pub(in crate::daemon) fn persist_identity(
        &self,
        new_identity: &Identity,
    ) -> Result<(), RequestError> {
        self.had_swarm.store(true, Ordering::Relaxed);
        new_identity.write(self.data.path()).map_err(|err| {
            RequestError::Host(format!(
                "cannot persist the node identity: {}",
                error_chain::format(&err)
            ))
        })
    }

    /// Completes a failed cleanup before entering a new swarm, which must not inherit the old log.
    /// Refuses if the identity appeared after this process started: its disk was mounted late, and
    /// that swarm must not be removed.
    pub(in crate::daemon) fn remove_previous_swarm(&self) -> Result<(), RequestError> {
        let path = Identity::path(self.data.path());
        if !path.exists() {
            return Ok(());
        }
        if !self.had_swarm.load(Ordering::Relaxed) {
            return Err(RequestError::Host(format!(
                "{} did not exist when the daemon started: this host is in a swarm, but its disk was \
                 mounted late. Nothing was changed; restart the daemon (sudo systemctl restart skep) to \
                 rejoin that swarm",
                path.display()
            )));
        }
        self.remove_swarm().map_err(|err| RequestError::Host(error_chain::format(&err)))
    }

    /// Leaves the swarm: stops the node's threads by calling `stop_threads`, removes its state and
    /// responds to the request. Once the `leaving` flag is persisted, the next start resumes an
    /// interrupted cleanup. On a full disk the flag may not be written.
    pub(in crate::daemon) async fn leave(
        &self,
        mut actions: ActionPool,
        stop_threads: impl FnOnce(),
        mut identity: Identity,
        events: &async_channel::Receiver<crate::daemon::handle::Event>,
    ) {
        let reply_tx = actions.take_leave_reply();
        identity.leaving = true;
        if let Err(err) = identity.write(self.data.path()) {
            log::warn!("cannot mark the node as leaving: {}", error_chain::format(&err));
        }
        // Stop running actions first, or they could create resources during the cleanup.
        actions.cancel_all(events).await;
        stop_threads();
        let removed = self.remove_swarm();
        if let Err(err) = &removed {
            log::error!("leave: {}", error_chain::format(err));
        }
        if let Some(reply_tx) = reply_tx {
            let result = removed.map_err(|err| RequestError::Host(error_chain::format(&err)));
            crate::daemon::event_loop::reply(&reply_tx, result);
        }
    }

    /// Removes the swarm's containers, networks, ports and state. Volumes and images remain, as in
    /// Docker. Safe to interrupt and repeat.
    pub(in crate::daemon) fn remove_swarm(&self) -> Result<(), Fatal> {
        self.remove_mesh_cache();
        // Flush pending writes so that none lands after the removal.
        self.state_writer.flush();
        self.sealed.clear().map_err(|err| Fatal::new("cannot remove the sealed secrets", err))?;
        let tasks = records::task_ids(&self.data)
            .map_err(|err| Fatal::new("cannot list the task directories", err))?;
        for task in tasks {
            self.runtime
                .remove(task)
                .map_err(|err| Fatal::new(format!("cannot remove task {task}"), err))?;
        }
        let running = Dataplane::connect(self.proxy_config.clone());
        if let Some(dataplane) = running.map_err(|err| Fatal::new("cannot reach the proxy", err))? {
            dataplane.shutdown(false).map_err(|err| Fatal::new("cannot stop the proxy", err))?;
        }
        self.net.teardown_all().map_err(|err| Fatal::new("cannot remove the network", err))?;
        self.runtime.purge();
        for dir in [self.data.raft(), self.data.tasks()] {
            empty_dir(&dir)?;
        }
        records::remove_fence(&self.data)
            .map_err(|err| Fatal::new("cannot remove the fence", err))?;
        credentials::remove(&self.data)
            .map_err(|err| Fatal::new("cannot remove the certificate", err))?;
        // Removed last, because without it the node is not in a swarm.
        crate::host::disk::state_file::remove(&Identity::path(self.data.path()))
            .map_err(|err| Fatal::new("cannot remove the identity", err))
    }
}

fn arm_failpoint(options: &Options) -> Result<(), Fatal> {
    let point = options.failpoint.clone().or_else(|| std::env::var("SKEP_FAILPOINT").ok());
    if let Some(text) = point {
        let armed =
            text.parse().map_err(|err: NoSuchPoint| Fatal::new("cannot arm a fail point", err))?;
        failpoint::arm(armed);
    }
    Ok(())
}

impl Node {
    /// Flushes the log and stops the threads. Containers and the proxy keep running.
    pub(in crate::daemon) fn stop(self) {
        self.into_parts().1();
    }

    /// Splits the node into its action executor and a function that stops its threads.
    pub(in crate::daemon) fn into_parts(self) -> (ActionPool, impl FnOnce()) {
        let Self { seat: manager_state, plane: proxy, links: rpc, acts: actions, .. } = self;
        let stop = move || {
            rpc.stop();
            if let Some(manager_state) = manager_state {
                manager_state.log.stop();
            }
            proxy.stop();
        };
        (actions, stop)
    }
}

/// Removes the contents of a directory.
pub(in crate::daemon) fn empty_dir(dir: &std::path::Path) -> Result<(), Fatal> {
    let failed = |err| Fatal::new(format!("cannot empty {}", dir.display()), err);
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(err) => return Err(failed(err)),
    };
    for entry in entries {
        let path = entry.map_err(failed)?.path();
        crate::host::os::tree::remove_tree(&path).map_err(failed)?;
    }
    Ok(())
}

/// Identifies this executable, so that a proxy from a different build is replaced.
fn build_id(exe: &std::path::Path) -> Result<String, Fatal> {
    use std::os::unix::fs::MetadataExt;
    let file =
        std::fs::metadata(exe).map_err(|err| Fatal::new("cannot stat this executable", err))?;
    Ok(format!(
        "{}-{}-{}.{}",
        env!("CARGO_PKG_VERSION"),
        file.size(),
        file.mtime(),
        file.mtime_nsec()
    ))
}

fn platform(node_platform: &crate::model::node::Platform) -> crate::host::images::Platform {
    crate::host::images::Platform {
        os: node_platform.os.clone(),
        architecture: node_platform.arch.clone(),
        variant: node_platform.variant.clone(),
    }
}
