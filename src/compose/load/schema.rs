//! The keys and types of the Compose specification and of the legacy formats 2 and 3.
//!
//! This table drives type checks, coercion, merging and defaults. It does not say which keys have an
//! effect: the translation decides that.

use super::kind::Kind::{
    self, Any, Command, Fields, HealthTest, Hosts, Keyed, Labels, List, Map, MapOrKeys, Named,
    OneOf, Scalar, ScalarOr, Short, Text, Variables,
};
use super::kind::{IfAbsent, key};
use super::{ports, scalar, short};
use crate::node::Node;

const BOOL: Kind = Scalar(scalar::boolean);
const INT: Kind = Scalar(scalar::integer);
const COUNT: Kind = Scalar(scalar::count);
const FLOAT: Kind = Scalar(scalar::float);
const BYTES: Kind = Scalar(scalar::bytes);
const DURATION: Kind = Scalar(scalar::duration);
const TEXTS: Kind = List(&Text);
const ONE_OR_TEXTS: Kind = Short(short::single_item, &TEXTS);
const ULIMITS: Kind = Map(&ScalarOr(scalar::integer, &ULIMIT));
const FILE_MOUNT: Kind = Short(short::file_mount, &LONG_FILE_MOUNT);
const EXTERNAL: Kind = ScalarOr(scalar::boolean, &Fields(&[key("name", Text)]));
const CONDITIONS: &[&str] =
    &["service_started", "service_healthy", "service_completed_successfully"];

/// The top level of a Compose file.
pub(super) const ROOT: Kind = Fields(&[
    key("configs", Named(&CONFIG)),
    key("include", List(&Short(short::path, &INCLUDE))),
    key("models", Named(&MODEL)),
    key("name", Text),
    key("networks", Map(&NETWORK)),
    key("secrets", Named(&SECRET)),
    key("services", Named(&SERVICE)),
    key("version", Text),
    key("volumes", Named(&VOLUME)),
]);

const INCLUDE: Kind = Fields(&[
    key("env_file", ONE_OR_TEXTS),
    key("path", ONE_OR_TEXTS),
    key("project_directory", Text),
]);

/// An entry of `services`.
pub(super) const SERVICE: Kind = Fields(&[
    key("annotations", Labels),
    key("attach", BOOL).keep_empty(),
    key("blkio_config", BLKIO),
    key("build", Short(short::build, &BUILD)),
    key("cap_add", TEXTS),
    key("cap_drop", TEXTS),
    key("cgroup", OneOf(&["host", "private"])),
    key("cgroup_parent", Text),
    key("command", Command).keep_empty().or(IfAbsent::Null),
    key("configs", Keyed(&FILE_MOUNT, config_key)),
    key("container_name", Text),
    key("cpu_count", INT),
    key("cpu_percent", INT),
    key("cpu_period", Scalar(scalar::microseconds)),
    key("cpu_quota", Scalar(scalar::microseconds)),
    key("cpu_rt_period", Scalar(scalar::microseconds)),
    key("cpu_rt_runtime", Scalar(scalar::microseconds)),
    key("cpu_shares", INT),
    key("cpus", FLOAT),
    key("cpuset", Text),
    key("credential_spec", CREDENTIAL_SPEC),
    key("depends_on", MapOrKeys(&DEPENDENCY, short::dependency)),
    key("deploy", DEPLOY),
    key("develop", DEVELOP),
    key("device_cgroup_rules", TEXTS),
    key("devices", Keyed(&Short(short::device, &DEVICE), device_key)),
    key("dns", ONE_OR_TEXTS),
    key("dns_opt", TEXTS),
    key("dns_search", ONE_OR_TEXTS),
    key("domainname", Text),
    key("entrypoint", Command).keep_empty().or(IfAbsent::Null),
    key("env_file", Short(short::single_item, &List(&Short(short::path, &ENV_FILE)))),
    key("environment", Variables),
    key("expose", TEXTS),
    key("extends", Short(short::extends, &EXTENDS)),
    key("external_links", TEXTS),
    key("extra_hosts", Hosts),
    key("gpus", Short(short::gpus, &List(&DEVICE_REQUEST))),
    key("group_add", TEXTS),
    key("healthcheck", HEALTHCHECK),
    key("hostname", Text),
    key("image", Text),
    key("init", BOOL).keep_empty(),
    key("ipc", Text),
    key("isolation", Text),
    key("label_file", ONE_OR_TEXTS),
    key("labels", Labels),
    key("links", TEXTS),
    key("logging", LOGGING),
    key("mac_address", Text),
    key("mem_limit", BYTES),
    key("mem_reservation", BYTES),
    key("mem_swappiness", INT),
    key("memswap_limit", BYTES),
    key("models", MapOrKeys(&SERVICE_MODEL, short::no_settings)),
    key("network_mode", Text),
    key("networks", MapOrKeys(&ATTACHMENT, short::no_settings)),
    key("oom_kill_disable", BOOL),
    key("oom_score_adj", INT),
    key("pid", Text),
    key("pids_limit", INT),
    key("platform", Text),
    key("ports", Keyed(&Short(ports::expand, &PORT), port_key)),
    key("post_start", List(&HOOK)),
    key("pre_start", List(&HOOK)),
    key("pre_stop", List(&HOOK)),
    key("privileged", BOOL),
    key("profiles", TEXTS),
    key("provider", PROVIDER),
    key("pull_policy", Scalar(scalar::pull_policy)),
    key("pull_refresh_after", Text),
    key("read_only", BOOL),
    key("restart", Text),
    key("runtime", Text),
    key("scale", COUNT).keep_empty(),
    key("secrets", Keyed(&FILE_MOUNT, secret_key)),
    key("security_opt", TEXTS),
    key("shm_size", BYTES),
    key("stdin_open", BOOL),
    key("stop_grace_period", DURATION),
    key("stop_signal", Text),
    key("storage_opt", Labels),
    key("sysctls", Labels),
    key("tmpfs", Short(short::single_item, &Keyed(&Text, tmpfs_key))),
    key("tty", BOOL),
    key("ulimits", ULIMITS),
    key("use_api_socket", BOOL),
    key("user", Text),
    key("userns_mode", Text),
    key("uts", Text),
    key("volume_driver", Text),
    key("volumes", Keyed(&Short(short::mount, &MOUNT), mount_key)),
    key("volumes_from", TEXTS),
    key("working_dir", Text),
    key("x-skep", Any).keep_empty(),
]);

const BUILD: Kind = Fields(&[
    key("additional_contexts", Labels),
    key("args", Variables),
    key("cache_from", TEXTS),
    key("cache_to", TEXTS),
    key("context", Text).or(IfAbsent::Text(".")),
    key("dockerfile", Text),
    key("dockerfile_inline", Text),
    key("entitlements", TEXTS),
    key("extra_hosts", Hosts),
    key("isolation", Text),
    key("labels", Labels),
    key("network", Text),
    key("no_cache", BOOL),
    key("no_cache_filter", ONE_OR_TEXTS),
    key("platforms", TEXTS),
    key("privileged", BOOL),
    key("provenance", Text),
    key("pull", BOOL),
    key("sbom", Text),
    key("secrets", Keyed(&FILE_MOUNT, secret_key)),
    key("shm_size", BYTES),
    key("ssh", Any),
    key("tags", TEXTS),
    key("target", Text),
    key("ulimits", ULIMITS),
]);

const BLKIO: Kind = Fields(&[
    key("device_read_bps", List(&BLKIO_RATE)),
    key("device_read_iops", List(&BLKIO_RATE)),
    key("device_write_bps", List(&BLKIO_RATE)),
    key("device_write_iops", List(&BLKIO_RATE)),
    key("weight", COUNT),
    key("weight_device", List(&BLKIO_WEIGHT)),
]);

const BLKIO_RATE: Kind = Fields(&[key("path", Text), key("rate", BYTES)]);

const BLKIO_WEIGHT: Kind = Fields(&[key("path", Text), key("weight", COUNT)]);

const CREDENTIAL_SPEC: Kind =
    Fields(&[key("config", Text), key("file", Text), key("registry", Text)]);

const DEPENDENCY: Kind = Fields(&[
    key("condition", OneOf(CONDITIONS)).or(IfAbsent::Text("service_started")),
    key("required", BOOL).keep_empty().or(IfAbsent::True),
    key("restart", BOOL),
]);

const DEPLOY: Kind = Fields(&[
    key("endpoint_mode", Text),
    key("labels", Labels),
    key("mode", Text),
    key("placement", PLACEMENT).or(IfAbsent::EmptyMap),
    key("replicas", COUNT).keep_empty(),
    key("resources", RESOURCES).or(IfAbsent::EmptyMap),
    key("restart_policy", RESTART_POLICY),
    key("rollback_config", UPDATE),
    key("update_config", UPDATE),
]);

const UPDATE: Kind = Fields(&[
    key("delay", DURATION),
    key("failure_action", Text),
    key("max_failure_ratio", FLOAT),
    key("monitor", DURATION),
    key("order", OneOf(&["start-first", "stop-first"])),
    key("parallelism", COUNT).keep_empty(),
]);

const RESOURCES: Kind = Fields(&[key("limits", LIMITS), key("reservations", RESERVATIONS)]);

const LIMITS: Kind = Fields(&[key("cpus", FLOAT), key("memory", BYTES), key("pids", INT)]);

const RESERVATIONS: Kind = Fields(&[
    key("cpus", FLOAT),
    key("devices", List(&DEVICE_REQUEST)),
    key("generic_resources", List(&GENERIC_RESOURCE)),
    key("memory", BYTES),
]);

const GENERIC_RESOURCE: Kind = Fields(&[key("discrete_resource_spec", DISCRETE_RESOURCE)]);

const DISCRETE_RESOURCE: Kind = Fields(&[key("kind", Text), key("value", COUNT).keep_empty()]);

const DEVICE_REQUEST: Kind = Fields(&[
    key("capabilities", TEXTS),
    key("count", Scalar(scalar::device_count)).keep_empty(),
    key("device_ids", TEXTS),
    key("driver", Text),
    key("options", Labels),
]);

const RESTART_POLICY: Kind = Fields(&[
    key("condition", Text),
    key("delay", DURATION),
    key("max_attempts", COUNT).keep_empty(),
    key("window", DURATION),
]);

const PLACEMENT: Kind = Fields(&[
    key("constraints", TEXTS),
    key("max_replicas_per_node", COUNT),
    key("preferences", Keyed(&PREFERENCE, preference_key)),
]);

const PREFERENCE: Kind = Fields(&[key("spread", Text)]);

const DEVELOP: Kind = Fields(&[key("watch", List(&WATCH))]);

const WATCH: Kind = Fields(&[
    key("action", Text).required(),
    key("exec", HOOK),
    key("ignore", ONE_OR_TEXTS),
    key("include", ONE_OR_TEXTS),
    key("initial_sync", BOOL),
    key("path", Text).required(),
    key("target", Text),
]);

const HOOK: Kind = Fields(&[
    key("command", Command),
    key("environment", Variables),
    key("image", Text),
    key("per_replica", BOOL),
    key("privileged", BOOL),
    key("user", Text),
    key("working_dir", Text),
]);

const DEVICE: Kind =
    Fields(&[key("permissions", Text), key("source", Text).required(), key("target", Text)]);

const ENV_FILE: Kind = Fields(&[
    key("format", OneOf(&["raw"])),
    key("path", Text).required(),
    key("required", BOOL).keep_empty(),
]);

const EXTENDS: Kind = Fields(&[key("file", Text), key("service", Text)]);

const LONG_FILE_MOUNT: Kind = Fields(&[
    key("gid", Text),
    key("mode", Scalar(scalar::file_mode)),
    key("source", Text).required(),
    key("target", Text),
    key("uid", Text),
]);

const HEALTHCHECK: Kind = Fields(&[
    key("disable", BOOL),
    key("interval", DURATION),
    key("retries", COUNT).keep_empty(),
    key("start_interval", DURATION),
    key("start_period", DURATION),
    key("test", HealthTest),
    key("timeout", DURATION),
]);

const LOGGING: Kind = Fields(&[key("driver", Text), key("options", Labels)]);

const SERVICE_MODEL: Kind = Fields(&[key("endpoint_var", Text), key("model_var", Text)]);

const ATTACHMENT: Kind = Fields(&[
    key("aliases", TEXTS),
    key("driver_opts", Labels),
    key("gw_priority", INT),
    key("interface_name", Text),
    key("ipv4_address", Text),
    key("ipv6_address", Text),
    key("link_local_ips", TEXTS),
    key("mac_address", Text),
    key("priority", INT),
]);

const PORT: Kind = Fields(&[
    key("app_protocol", Text),
    key("host_ip", Scalar(ports::host_ip)),
    key("mode", OneOf(&["ingress", "host"])).or(IfAbsent::Text("ingress")),
    key("name", Text),
    key("protocol", Scalar(ports::protocol)).or(IfAbsent::Text("tcp")),
    key("published", Scalar(ports::published)),
    key("target", Scalar(ports::target)).required(),
    key("x-skep", Any).keep_empty(),
]);

const PROVIDER: Kind = Fields(&[key("options", Any), key("type", Text).required()]);

const ULIMIT: Kind =
    Fields(&[key("hard", INT).keep_empty().required(), key("soft", INT).keep_empty().required()]);

const MOUNT: Kind = Fields(&[
    key("bind", BIND_OPTIONS),
    key("consistency", Text),
    key("image", IMAGE_OPTIONS),
    key("read_only", BOOL),
    key("source", Text),
    key("target", Scalar(scalar::mount_target)).required(),
    key("tmpfs", TMPFS_OPTIONS),
    key("type", OneOf(&["bind", "volume", "tmpfs", "cluster", "npipe", "image"])).required(),
    key("volume", VOLUME_OPTIONS),
    key("x-skep", Any).keep_empty(),
]);

const BIND_OPTIONS: Kind = Fields(&[
    key("create_host_path", BOOL).keep_empty().or(IfAbsent::True),
    key("propagation", OneOf(short::PROPAGATIONS)),
    key("recursive", OneOf(&["enabled", "disabled", "writable", "readonly"])),
    key("selinux", OneOf(&["z", "Z"])),
]);

const VOLUME_OPTIONS: Kind =
    Fields(&[key("labels", Labels), key("nocopy", BOOL), key("subpath", Text)]);

const TMPFS_OPTIONS: Kind = Fields(&[key("mode", Scalar(scalar::tmpfs_mode)), key("size", BYTES)]);

const IMAGE_OPTIONS: Kind = Fields(&[key("subpath", Text)]);

const NETWORK: Kind = Fields(&[
    key("attachable", BOOL),
    key("driver", Text),
    key("driver_opts", Labels),
    key("enable_ipv4", BOOL).keep_empty(),
    key("enable_ipv6", BOOL).keep_empty(),
    key("external", EXTERNAL),
    key("internal", BOOL),
    key("ipam", IPAM).or(IfAbsent::EmptyMap),
    key("labels", Labels),
    key("name", Text),
]);

const IPAM: Kind = Fields(&[
    key("config", Keyed(&IPAM_POOL, pool_key)),
    key("driver", Text),
    key("options", Labels),
]);

const IPAM_POOL: Kind = Fields(&[
    key("aux_addresses", Labels),
    key("gateway", Text),
    key("ip_range", Text),
    key("subnet", Text),
]);

const VOLUME: Kind = Fields(&[
    key("driver", Text),
    key("driver_opts", Labels),
    key("external", EXTERNAL),
    key("labels", Labels),
    key("name", Text),
    key("x-skep", Any).keep_empty(),
]);

const SECRET: Kind = Fields(&[
    key("driver", Text),
    key("driver_opts", Labels),
    key("environment", Text),
    key("external", EXTERNAL),
    key("file", Text),
    key("labels", Labels),
    key("name", Text),
    key("template_driver", Text),
]);

const CONFIG: Kind = Fields(&[
    key("content", Text).keep_empty(),
    key("environment", Text),
    key("external", EXTERNAL),
    key("file", Text),
    key("labels", Labels),
    key("name", Text),
    key("template_driver", Text),
]);

const MODEL: Kind = Fields(&[
    key("context_size", COUNT),
    key("model", Text).required(),
    key("name", Text),
    key("runtime_flags", Command),
]);

fn port_key(port: &Node) -> Option<String> {
    let target = port.get("target")?.scalar_text()?;
    let [address, published] = ["host_ip", "published"].map(|key| port.str_at(key).unwrap_or(""));
    Some(format!("{address} {published} {target} {}", port.str_at("protocol").unwrap_or("tcp")))
}

fn mount_key(mount: &Node) -> Option<String> {
    mount.str_at("target").map(str::to_owned)
}

fn device_key(device: &Node) -> Option<String> {
    device.str_at("target").or(device.str_at("source")).map(str::to_owned)
}

fn secret_key(secret: &Node) -> Option<String> {
    absolute_target(secret, "/run/secrets/")
}

fn config_key(config: &Node) -> Option<String> {
    absolute_target(config, "/")
}

fn absolute_target(mount: &Node, directory: &str) -> Option<String> {
    let target = mount.str_at("target").or(mount.str_at("source"))?;
    Some(if target.starts_with('/') { target.to_owned() } else { format!("{directory}{target}") })
}

fn preference_key(preference: &Node) -> Option<String> {
    preference.str_at("spread").map(str::to_owned)
}

fn pool_key(pool: &Node) -> Option<String> {
    pool.str_at("subnet").map(str::to_owned)
}

/// The mount point of an item of a service's `tmpfs`.
fn tmpfs_key(tmpfs: &Node) -> Option<String> {
    tmpfs.as_str()?.split(':').next().map(str::to_owned)
}
