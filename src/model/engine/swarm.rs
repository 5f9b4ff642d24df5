//! The cluster as the Engine API shows it.

use skep_base::time::Span;

use super::{Driver, Labels, Version, engine};
use crate::dispatcher::HEARTBEAT_MIN;

engine! {
    /// `GET /swarm`, and without the tokens `Swarm.Cluster` of `/info`.
    Swarm {
        always {
            id: String = "ID",
            version: Version,
            created_at: String as time,
            updated_at: String as time,
            spec: SwarmSpec,
            tls_info: TlsInfo = "TLSInfo",
            root_rotation_in_progress: bool,
            default_addr_pool: Vec<String>,
            subnet_size: u32,
            data_path_port: u32,
        }
        omit {
            join_tokens: Option<JoinTokens>,
            /// skep's extension: the cluster's feature level.
            feature_level: u32,
        }
    }

    /// The tokens with which nodes join.
    JoinTokens {
        always { worker: String, manager: String }
    }

    /// The cluster's certificate authority; both issuer fields are base64.
    TlsInfo {
        omit {
            trust_root: String,
            cert_issuer_subject: String,
            cert_issuer_public_key: String,
        }
    }

    /// The user-defined settings of the cluster.
    SwarmSpec {
        always { labels: Labels }
        omit {
            name: String,
            orchestration: OrchestrationConfig,
            raft: RaftConfig,
            dispatcher: DispatcherConfig,
            ca_config: CaConfig = "CAConfig",
            /// skep's extension: the floating IP. An update without it keeps the address, and an
            /// empty string removes it.
            floating_ip: Option<String> = "FloatingIP",
            /// skep's extension: the number of managers that the cluster keeps. An update without
            /// it keeps the number, and 0 removes it.
            managers: Option<u64>,
        }
        always { task_defaults: TaskDefaults, encryption_config: EncryptionConfig }
    }

    /// Task history and rebalancing settings.
    OrchestrationConfig {
        omit {
            task_history_retention_limit: Option<i64>,
            /// skep's extension: move running tasks to nodes with more capacity. Docker's client
            /// leaves it unchanged.
            rebalance: Option<bool>,
        }
    }

    /// Docker's Raft settings.
    RaftConfig {
        always { keep_old_snapshots: Option<u64> }
        omit {
            snapshot_interval: u64,
            log_entries_for_slow_followers: u64,
            election_tick: i64,
            heartbeat_tick: i64,
        }
    }

    /// How often workers report.
    DispatcherConfig {
        omit { heartbeat_period: i64 as span }
    }

    /// Certificate lifetime and signing settings.
    CaConfig {
        omit {
            node_cert_expiry: i64 as span,
            force_rotate: u64,
            external_cas: Vec<ExternalCa> = "ExternalCAs",
            signing_ca_cert: String = "SigningCACert",
            signing_ca_key: String = "SigningCAKey",
        }
    }

    /// An external certificate authority.
    ExternalCa {
        omit { url: String = "URL" }
    }

    /// Defaults for task settings.
    TaskDefaults {
        omit { log_driver: Option<Driver> }
    }

    /// Whether managers need a key to start.
    EncryptionConfig {
        always { auto_lock_managers: bool }
    }

    /// The body of `POST /swarm/init`.
    InitRequest {
        always { listen_addr: String, advertise_addr: String, force_new_cluster: bool }
        omit {
            data_path_addr: String,
            data_path_port: u32,
            default_addr_pool: Vec<String>,
            subnet_size: u32,
            auto_lock_managers: bool,
            availability: String,
            spec: SwarmSpec,
        }
    }

    /// The body of `POST /swarm/unlock` and the response to `GET /swarm/unlockkey`.
    UnlockKey {
        always { unlock_key: String }
    }

    /// The body of `POST /swarm/join`.
    JoinRequest {
        always { listen_addr: String, advertise_addr: String, join_token: String }
        omit { data_path_addr: String, remote_addrs: Vec<String>, availability: String }
    }
}

impl RaftConfig {
    /// Docker's defaults. Raft settings are only reported to clients and configure nothing.
    pub const DEFAULT: Self = Self {
        keep_old_snapshots: Some(0),
        snapshot_interval: 10_000,
        log_entries_for_slow_followers: 500,
        election_tick: 10,
        heartbeat_tick: 1,
    };

    /// These settings with the default in place of each unset one.
    #[must_use]
    pub fn or_defaults(&self) -> Self {
        fn or<T: Default + PartialEq>(value: T, default: T) -> T {
            if value == T::default() { default } else { value }
        }
        let default = Self::DEFAULT;
        Self {
            keep_old_snapshots: or(self.keep_old_snapshots, default.keep_old_snapshots),
            snapshot_interval: or(self.snapshot_interval, default.snapshot_interval),
            log_entries_for_slow_followers: or(
                self.log_entries_for_slow_followers,
                default.log_entries_for_slow_followers,
            ),
            election_tick: or(self.election_tick, default.election_tick),
            heartbeat_tick: or(self.heartbeat_tick, default.heartbeat_tick),
        }
    }
}

impl SwarmSpec {
    /// A warning for each setting that has no effect.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.raft.or_defaults() != RaftConfig::DEFAULT {
            let text = "Raft settings have no effect: skep compacts its log and times its \
                        elections automatically";
            warnings.push(text.to_owned());
        }
        if self.task_defaults.log_driver.as_ref().is_some_and(|it| *it != Driver::default()) {
            let text = "the default log driver has no effect: set the driver of each service";
            warnings.push(text.to_owned());
        }
        let heartbeat = u64::try_from(self.dispatcher.heartbeat_period).unwrap_or(0);
        if heartbeat != 0 && Span::from_nanos(heartbeat) < HEARTBEAT_MIN {
            let millis = HEARTBEAT_MIN.as_nanos() / 1_000_000;
            warnings.push(format!(
                "a heartbeat period below {millis}ms has no effect: nodes use {millis}ms"
            ));
        }
        warnings
    }
}
