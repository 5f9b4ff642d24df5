//! The container of a service's tasks, as the Engine API shows it.

use super::{Driver, Empty, Labels, engine};
use crate::kind::ServiceKind;

/// The `UID` of a [`FileTarget`] that belongs to the user who runs the container.
pub const CONTAINER_USER: &str = "user";

/// Declares a struct with Docker's fields followed by skep's extensions, and a second struct that
/// records which of the extensions a request contains. `nested` names a field of Docker that has
/// extensions itself.
macro_rules! extended {
    ($(
        $(#[$meta:meta])*
        $name:ident {
            omit { $($docker:tt)* }
            extensions $sent:ident {
                $($(#[$doc:meta])* $field:ident: $type:ty $(as $go:ident)? $(= $key:literal)?,)*
            }
            $(nested { $nested:ident: $nested_sent:ty })?
        }
    )*) => { $(
        engine! {
            $(#[$meta])*
            $name {
                omit { $($docker)* $($(#[$doc])* $field: $type $(as $go)? $(= $key)?,)* }
            }

            /// The extensions that a request contains.
            $sent {
                omit { $($field: Option<$type> $(= $key)?,)* $($nested: $nested_sent)? }
            }
        }

        impl $sent {
            /// Copies the extensions that the request lacks from `old` to `new`.
            pub fn preserve(&self, new: &mut $name, old: $name) {
                $(if self.$field.is_none() {
                    new.$field = old.$field;
                })*
                $(
                    let old = old.$nested.unwrap_or_default();
                    self.$nested.preserve(new.$nested.get_or_insert_default(), old);
                )?
            }
        }
    )* };
}

extended! {
    /// The container that each task runs.
    ContainerSpec {
        omit {
            image: String,
            labels: Labels,
            command: Vec<String>,
            args: Vec<String>,
            hostname: String,
            env: Vec<String>,
            dir: String,
            user: String,
            groups: Vec<String>,
            privileges: Option<Privileges>,
            init: Option<bool>,
            stop_signal: String,
            tty: bool = "TTY",
            open_stdin: bool,
            read_only: bool,
            mounts: Vec<Mount>,
            stop_grace_period: Option<i64> as span,
            healthcheck: Option<HealthConfig>,
            hosts: Vec<String>,
            dns_config: Option<DnsConfig> = "DNSConfig",
            secrets: Vec<SecretReference>,
            configs: Vec<ConfigReference>,
            isolation: String,
            sysctls: Labels,
            capability_add: Vec<String>,
            capability_drop: Vec<String>,
            ulimits: Vec<Ulimit>,
            oom_score_adj: i64,
        }
        extensions ContainerExtensions {
            devices: Vec<DeviceMapping>,
            privileged: bool,
            device_cgroup_rules: Vec<String>,
            shm_size: i64,
            pid_mode: String,
            ipc_mode: String,
            cpu_shares: i64,
            /// A failing health check does not end the task.
            keep_unhealthy: bool,
            /// Marks a job that the `compose run` of 0.7.0 or 0.8.0 has left behind. It cannot start.
            await_attach: bool,
            /// `shareable`, or `service:NAME` to join such a network. `PidMode` and `IpcMode` also
            /// take these values.
            network_mode: String,
            /// Those that join its network cannot bypass its tunnel.
            kill_switch: bool,
            /// The rows and columns of its terminal until a client attaches.
            console_size: Vec<u16>,
            /// Whether its tasks may reach 169.254.0.0/16. The daemon decides if the field is absent.
            allow_link_local: Option<bool>,
            /// The command that has created the service.
            kind: ServiceKind,
            /// The name of the container under `compose up` and `run`, if the user has chosen one.
            name: String,
            /// Compose's `expose`, with entries of the form `PORT[-PORT][/PROTOCOL]`.
            expose: Vec<String>,
            /// How often the user has recreated the container.
            recreations: u64,
        }
        nested { privileges: PrivilegesExtensions }
    }

    /// A container's security options.
    Privileges {
        omit {
            credential_spec: Option<Empty>,
            se_linux_context: Option<SeLinuxContext> = "SELinuxContext",
            seccomp: Option<SecurityProfile>,
            app_armor: Option<SecurityProfile>,
            no_new_privileges: bool,
        }
        extensions PrivilegesExtensions {
            /// Nothing in `/proc` or `/sys` is masked or made read-only.
            system_paths_unconfined: bool,
            /// The name of a profile that is loaded on the nodes.
            app_armor_profile: String,
        }
    }
}

engine! {
    /// SELinux labels.
    SeLinuxContext {
        omit { disable: bool, user: String, role: String, r#type: String, level: String }
    }

    /// How seccomp or AppArmor is set up; `Profile` is base64.
    SecurityProfile {
        omit { mode: String, profile: String }
    }

    /// A mount in the container.
    Mount {
        omit {
            r#type: String,
            source: String,
            target: String,
            read_only: bool,
            consistency: String,
            bind_options: Option<BindOptions>,
            volume_options: Option<VolumeOptions>,
            tmpfs_options: Option<TmpfsOptions>,
        }
    }

    /// Options of a `bind` mount.
    BindOptions {
        omit {
            propagation: String,
            non_recursive: bool,
            create_mountpoint: bool,
            read_only_non_recursive: bool,
            read_only_force_recursive: bool,
        }
    }

    /// Options of a `volume` mount.
    VolumeOptions {
        omit {
            no_copy: bool,
            labels: Labels,
            subpath: String,
            driver_config: Option<Driver>,
        }
    }

    /// Options of a `tmpfs` mount.
    TmpfsOptions {
        omit { size_bytes: i64, mode: u32, options: Vec<Vec<String>> }
    }

    /// A health check.
    HealthConfig {
        omit {
            test: Vec<String>,
            interval: i64 as span,
            timeout: i64 as span,
            start_period: i64 as span,
            start_interval: i64 as span,
            retries: i64,
        }
    }

    /// The container's `resolv.conf`.
    DnsConfig {
        omit { nameservers: Vec<String>, search: Vec<String>, options: Vec<String> }
    }

    /// A secret a task is given.
    SecretReference {
        omit {
            file: Option<FileTarget>,
            secret_id: String = "SecretID",
            secret_name: String,
        }
    }

    /// A config a task is given.
    ConfigReference {
        omit {
            file: Option<FileTarget>,
            runtime: Option<Empty>,
            config_id: String = "ConfigID",
            config_name: String,
        }
    }

    /// The file in which a secret or config is mounted. `uid` is a number, or [`CONTAINER_USER`].
    FileTarget {
        omit { name: String, uid: String = "UID", gid: String = "GID", mode: u32 }
    }

    /// A resource limit.
    Ulimit {
        always { name: String, hard: i64, soft: i64 }
    }

    /// A device of the host inside the container.
    DeviceMapping {
        always { path_on_host: String, path_in_container: String, cgroup_permissions: String }
    }
}

impl ContainerSpec {
    /// Changes the spec so that a new container replaces the current one.
    pub const fn mark_recreated(&mut self) {
        self.recreations = self.recreations.wrapping_add(1);
    }
}

impl TmpfsOptions {
    /// Sets the permissions of the tmpfs. In the field `Mode`, 0 selects the default of 1777, so
    /// that mode becomes a mount option.
    pub fn set_mode(&mut self, mode: u32) {
        self.mode = mode;
        if mode == 0 {
            self.options.push(vec!["mode".to_owned(), "0".to_owned()]);
        }
    }
}
