//! The host components that a daemon has whether or not it is in a swarm.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use skep_base::io_error::if_exists;
use skep_base::sync::Mutex;
use skep_base::time::Span;
use skep_host::cgroup_home;
use skep_host::data::DataStore;
use skep_host::data::defect::Defect;
use skep_host::dataplane::DataplaneConfig;
use skep_host::images::{ImageStore, RegistryConfig};
use skep_host::net::{Net, NetConfig};
use skep_host::runtime::{Runtime, RuntimeConfig, RuntimeError};
use skep_host::secrets::sealed_copies::SealedCopies;
use skep_logic::worker::io::RefusedPort;
use skep_model::protocol::peer::ManagerAddress;
use skep_os::clock::Clock;
use skep_os::disk::layout::{DataRoot, ExecRoot};
use skep_os::disk::lock::RootLock;
use skep_os::entropy;
use skep_os::failpoint::{self, NoSuchPoint};

use super::config::Config;
use super::error::{Fatal, OrFatal};
use super::event_log::EventLog;
use super::images::Fetcher;
use super::node_info::{self, HostInfo};
use super::options::Options;
use super::outage::Outage;
use super::storage::identity::Identity;
use super::storage::mesh_cache::MeshCache;
use super::storage::node_files;
use super::storage::provisional::Provisional;
use super::storage::stale_images::StaleImages;
use super::storage::writer::StateWriter;

/// Timeout for the proxy to start or to apply a routing table.
const PROXY_TIMEOUT: Duration = Duration::from_secs(10);

/// Tries the refused ports again, and returns those that remain.
pub(crate) type Rebind = Arc<dyn Fn() -> Option<Vec<RefusedPort>> + Send + Sync>;

/// The image store, stored data, container runtime, network and directories of this host.
pub(crate) struct Host {
    pub(crate) info: HostInfo,
    /// The keys of the configuration file that have no effect.
    pub(crate) config_warnings: Vec<String>,
    pub(crate) images: Arc<ImageStore>,
    pub(crate) fetcher: Arc<Fetcher>,
    pub(crate) data_store: Arc<DataStore>,
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) net: Arc<Net>,
    pub(crate) data: DataRoot,
    /// The API's full-access socket.
    pub(crate) socket: PathBuf,
    pub(crate) state_writer: StateWriter,
    pub(crate) sealed: Arc<SealedCopies>,
    pub(crate) proxy_config: DataplaneConfig,
    /// Is set once a worker has started.
    pub(crate) rebind: Mutex<Option<Rebind>>,
    pub(crate) outage: Arc<Outage>,
    pub(crate) provisional: Arc<Provisional>,
    /// Replaces the wait before a dead manager is replaced, in tests.
    pub(crate) replace_after: Option<Span>,
    pub(crate) clock: Clock,
    pub(crate) event_log: Arc<EventLog>,
    /// Whether this process found an identity at startup or created one, and so owns the swarm
    /// state on disk.
    pub(crate) had_swarm: AtomicBool,
    // Held for the whole life of the process.
    _locks: [RootLock; 2],
}

impl_debug!(Host { info, .. });

impl Host {
    /// Locks the data and exec roots and opens the host components.
    pub(crate) fn open(config: &Config) -> Result<Self, Fatal> {
        let options = &config.options;
        if !nix::unistd::geteuid().is_root() {
            return Err(Fatal::message("the daemon needs root (sudo skep daemon)"));
        }
        arm_failpoint(options)?;
        let (data, exec) = prepare_roots(options)?;
        if let Some(defect) = Defect::of_data_root(data.path()) {
            log::warn!("{}", defect.in_data_root(data.path()));
        }
        // Lock before touching their contents, since another daemon's containers may depend on
        // both.
        let lock = |what, path| {
            RootLock::acquire(what, path)
                .map_err(|err| Fatal::new(format!("cannot lock the {what} root"), err))
        };
        let locks = [lock("data", data.path())?, lock("exec", exec.path())?];
        let cgroups = cgroup_home::enter(data.path()).or_fatal("cannot set up the cgroups")?;
        let exe = std::env::current_exe().or_fatal("cannot find the path of this executable")?;
        let socket = options.socket().map_err(Fatal::message)?;
        let (data_store, runtime) = open_runtime(RuntimeConfig {
            data_root: data.path().to_owned(),
            exec_root: exec.path().to_owned(),
            api_socket: socket.clone(),
            cgroup_parent: cgroups.tasks.clone(),
            runc: PathBuf::from("runc"),
            exe: exe.clone(),
        })
        .or_fatal("cannot use runc")?;
        let info = node_info::read(options, &runtime);
        let images = Arc::new(open_images(config, &data, &info)?);
        let net = Net::open(NetConfig {
            data_root: data.path().to_owned(),
            exec_root: exec.path().to_owned(),
            allow_transit: options.ip_forward_no_drop,
        })
        .or_fatal("cannot set up networking")?;
        let net = Arc::new(net);
        net.watch_table().or_fatal("cannot monitor the nftables rules")?;
        let proxy_config = DataplaneConfig {
            tunnel_ip: None,
            exec_root: exec.path().to_owned(),
            data_root: Some(data.path().to_owned()),
            build: build_id(&exe)?,
            binary: exe,
            cgroup_procs: cgroups.daemon_procs.clone(),
            timeout: PROXY_TIMEOUT,
        };
        Ok(Self {
            info,
            rebind: Mutex::default(),
            outage: Arc::default(),
            provisional: Arc::new(Provisional::load(&data)),
            replace_after: options.replace_after.map(Span::from_secs),
            config_warnings: config.warnings.clone(),
            fetcher: Arc::new(Fetcher::new(Arc::clone(&images), data.images())),
            images,
            data_store: Arc::new(data_store),
            runtime: Arc::new(runtime),
            net,
            state_writer: StateWriter::new(data.clone()),
            sealed: Arc::new(SealedCopies::new(data.path())),
            had_swarm: AtomicBool::new(Identity::path(data.path()).exists()),
            data,
            socket,
            proxy_config,
            clock: Clock::new(),
            event_log: Arc::default(),
            _locks: locks,
        })
    }

    /// The last known manager addresses. Empty on a node that has always been the only manager,
    /// and if the file is damaged: the store or the next session replaces it.
    pub(crate) fn read_managers(&self) -> Result<Vec<ManagerAddress>, Fatal> {
        let managers = match node_files::read_managers(&self.data) {
            Err(err) if err.is_damage() => {
                log::warn!("{err}: looking for the managers");
                node_files::remove_managers(&self.data).map(|()| Vec::new())
            }
            read => read,
        };
        managers.or_fatal("cannot read the manager addresses")
    }

    /// Whether the directory of the Raft log has any file.
    pub(crate) fn has_raft_log(&self) -> bool {
        std::fs::read_dir(self.data.raft()).is_ok_and(|mut files| files.next().is_some())
    }

    /// Deletes this node's Raft log.
    pub(crate) fn clear_raft_log(&self) -> Result<(), Fatal> {
        empty_dir(&self.data.raft())
    }

    pub(crate) fn mesh_cache(&self) -> MeshCache {
        MeshCache::new(&self.proxy_config.exec_root, self.state_writer.clone())
    }

    pub(crate) fn stale_images(&self) -> StaleImages {
        StaleImages { data: self.data.clone(), images: Arc::clone(&self.images) }
    }
}

fn prepare_roots(options: &Options) -> Result<(DataRoot, ExecRoot), Fatal> {
    let data = DataRoot::prepare(&options.data_root).or_fatal("cannot use the data root")?;
    let exec = ExecRoot::prepare(&options.exec_root).or_fatal("cannot use the exec root")?;
    if data.path().canonicalize().ok() == exec.path().canonicalize().ok() {
        return Err(Fatal::message(
            "the data root and the exec root must be different directories",
        ));
    }
    Ok((data, exec))
}

/// Opens the stored data, and the container runtime that mounts it.
fn open_runtime(config: RuntimeConfig) -> Result<(DataStore, Runtime), RuntimeError> {
    let data_store = DataStore::open(&config.data_root, &config.exec_root)?;
    let runtime = Runtime::open(config, Arc::clone(data_store.volumes()))?;
    Ok((data_store, runtime))
}

fn open_images(config: &Config, data: &DataRoot, info: &HostInfo) -> Result<ImageStore, Fatal> {
    let options = &config.options;
    let registry = RegistryConfig {
        insecure: options.insecure_registry.clone(),
        mirrors: options.registry_mirrors().map_err(Fatal::message)?,
        proxy: config.proxy(),
        ca_files: options.registry_ca.iter().cloned().collect(),
        ..RegistryConfig::default()
    };
    ImageStore::open(&data.images(), platform(&info.description.platform), registry)
        .or_fatal("cannot open the image store")
}

/// A seed for a state machine's random number generator.
pub(crate) fn random_seed() -> Result<[u8; 32], Fatal> {
    entropy::bytes32().or_fatal("cannot read the system's entropy")
}

/// Removes the contents of a directory.
pub(crate) fn empty_dir(dir: &std::path::Path) -> Result<(), Fatal> {
    let failed = |err| Fatal::new(format!("cannot empty {}", dir.display()), err);
    let Some(entries) = if_exists(std::fs::read_dir(dir)).map_err(failed)? else { return Ok(()) };
    for entry in entries {
        let path = entry.map_err(failed)?.path();
        skep_os::tree::remove_tree(&path).map_err(failed)?;
    }
    Ok(())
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

/// Identifies this executable, so that a proxy from a different build is replaced.
fn build_id(exe: &std::path::Path) -> Result<String, Fatal> {
    use std::os::unix::fs::MetadataExt;
    let file = std::fs::metadata(exe).or_fatal("cannot stat this executable")?;
    Ok(format!(
        "{}-{}-{}.{}",
        env!("CARGO_PKG_VERSION"),
        file.size(),
        file.mtime(),
        file.mtime_nsec()
    ))
}

fn platform(node_platform: &skep_model::node::Platform) -> skep_model::image::platform::Platform {
    skep_model::image::platform::Platform {
        os: node_platform.os.clone(),
        architecture: node_platform.arch.clone(),
        variant: node_platform.variant.clone(),
    }
}
