//! The container settings of a service, apart from mounts, secrets and configs.

use std::net::IpAddr;

use skep_model::compose_labels::parse_ports;
use skep_model::engine::Labels;
use skep_model::engine::container_spec::{
    ContainerSpec, DeviceMapping, DnsConfig, HealthConfig, Privileges, Ulimit,
};
use skep_model::image::reference::Reference;
use skep_model::service::HOST_GATEWAY;

use super::field::Field;
use super::{Scope, sharing};
use crate::stack::Defaults;

/// How the placeholders of Docker Swarm's templates start.
const PLACEHOLDERS: [&str; 4] = [".Service.", ".Node.", ".Task.", "index .Service."];

/// Repositories of programs that create containers through the Engine API, and what happens instead.
const CONTAINER_CREATORS: [(&[&str], &str); 4] = [
    (
        &["watchtower", "ouroboros"],
        "it stops outdated services and never updates them. Remove it, and schedule 'skep compose \
         update'",
    ),
    (
        &["nextcloud/all-in-one", "nextcloud-releases/all-in-one"],
        "it cannot start Nextcloud. Use the Compose file of its manual installation",
    ),
    (
        &["act_runner", "forgejo/runner", "gitlab-runner", "woodpecker-agent", "ofelia"],
        "its features that need new containers fail",
    ),
    (
        &["dockge", "komodo-periphery", "portainer-ce"],
        "see 'skep help web-managers' for the setup that works",
    ),
];

pub(super) fn translate(scope: &Scope<'_>, service: &Field<'_>) -> ContainerSpec {
    // The loader has applied profiles, and all ports of a task are reachable on its networks.
    for key in ["profiles", "expose"] {
        service.get(key).inspect(Field::skip);
    }
    // Other values are refused. These are what every task has.
    service.choice("runtime", &["runc"]);
    service.choice("isolation", &["default"]);
    service.choice("userns_mode", &["host"]);
    service.choice("cgroup", &["private"]);
    let (command, args) = command(service);
    let namespace = |key, choices| {
        let is_own = !sharing::joins(scope, service, key);
        let mode = is_own.then(|| service.choice(key, choices)).flatten();
        mode.filter(|it| *it == "host").unwrap_or_default().to_owned()
    };
    let ulimits = service.get("ulimits").map(|it| it.entries()).unwrap_or_default();
    let mut sysctls = service.text_map("sysctls");
    let (name, expose) = name_and_exposed_ports(scope, service);
    ContainerSpec {
        image: image(service),
        labels: labels(scope, service),
        name,
        expose,
        command,
        args,
        hostname: hostname(scope, service, &mut sysctls),
        env: environment(scope, service),
        dir: service.text("working_dir").unwrap_or_default(),
        user: service.text("user").unwrap_or_default(),
        groups: service.texts("group_add"),
        privileges: privileges(service),
        init: service.boolean("init"),
        stop_signal: service.text("stop_signal").unwrap_or_default(),
        tty: service.flag("tty"),
        open_stdin: service.flag("stdin_open"),
        read_only: service.flag("read_only"),
        stop_grace_period: service.duration("stop_grace_period"),
        healthcheck: service.get("healthcheck").map(|check| healthcheck(&check)),
        hosts: service.list("extra_hosts").iter().filter_map(|it| it.parse(host)).collect(),
        dns_config: Some(dns(service)),
        sysctls,
        capability_add: capabilities(service, "cap_add"),
        capability_drop: capabilities(service, "cap_drop"),
        ulimits: ulimits.iter().filter_map(|(name, limit)| ulimit(name, limit)).collect(),
        oom_score_adj: service.number("oom_score_adj").unwrap_or_default(),
        devices: service.list("devices").iter().map(device).collect(),
        privileged: service.flag("privileged"),
        device_cgroup_rules: service.texts("device_cgroup_rules"),
        shm_size: service.bytes("shm_size").unwrap_or_default(),
        pid_mode: namespace("pid", &["host", "service:NAME"]),
        ipc_mode: namespace("ipc", &["host", "private", "shareable", "service:NAME"]),
        cpu_shares: service.number("cpu_shares").unwrap_or_default(),
        ..ContainerSpec::default()
    }
}

/// A name without a value removes the image's variable, as in Docker Compose.
fn environment(scope: &Scope<'_>, service: &Field<'_>) -> Vec<String> {
    let variables = service.get("environment").map(|it| it.entries()).unwrap_or_default();
    let entries = variables.into_iter().filter_map(|(name, value)| match value.as_text() {
        Some(value) => Some(format!("{name}={}", escape(&value))),
        None => (scope.defaults == Defaults::Compose).then(|| name.to_owned()),
    });
    entries.collect()
}

fn labels(scope: &Scope<'_>, service: &Field<'_>) -> Labels {
    let labels = scope.labels(Some(service));
    if scope.defaults == Defaults::Swarm {
        let is_route =
            |(key, value): (&String, &String)| key.starts_with("traefik.") && value != "false";
        if let Some(field) = service.get("labels").filter(|_| labels.iter().any(is_route)) {
            field.warning(
                "Traefik sees these labels only on its own node: deploy Traefik with 'skep compose \
                 up', or move them to deploy.labels and use its swarm provider",
            );
        }
    }
    labels
}

/// The containers of a stack have neither.
fn name_and_exposed_ports(scope: &Scope<'_>, service: &Field<'_>) -> (String, Vec<String>) {
    if scope.defaults == Defaults::Swarm {
        return Default::default();
    }
    let exposed = service.list("expose").iter().filter_map(exposed_ports).collect();
    (service.text("container_name").unwrap_or_default(), exposed)
}

fn exposed_ports(entry: &Field<'_>) -> Option<String> {
    let text = entry.as_text()?.to_lowercase();
    let is_valid =
        matches!(parse_ports(&text), Some((range, "tcp" | "udp" | "sctp")) if !range.is_empty());
    if !is_valid {
        entry.ignore("write PORT[-PORT][/PROTOCOL], such as 80 or 53/udp");
    }
    is_valid.then_some(text)
}

fn image(service: &Field<'_>) -> String {
    let image = service.text("image").unwrap_or_default();
    if image.is_empty() && service.get("build").is_none() {
        service.error("the service has no image: name one with `image`");
    }
    let repository = Reference::parse(&image).map(|it| it.name()).unwrap_or_default();
    // With skep's CLI under the name `docker`, the program needs no such request.
    let volumes = service.list("volumes");
    let has_cli =
        volumes.iter().any(|it| it.text("target").is_some_and(|it| it.ends_with("/bin/docker")));
    for (names, effect) in CONTAINER_CREATORS.into_iter().filter(|_| !has_cli) {
        if names.iter().any(|name| repository.ends_with(&format!("/{name}"))) {
            service.warning(format!(
                "this program creates containers through the Docker socket, which skep does not \
                 support: {effect}"
            ));
        }
    }
    image
}

/// The spec's `Command` and `Args`.
fn command(service: &Field<'_>) -> (Vec<String>, Vec<String>) {
    let (entrypoint, command) = (service.texts("entrypoint"), service.texts("command"));
    match service.get("entrypoint").filter(|_| entrypoint.iter().all(String::is_empty)) {
        None => (entrypoint, command),
        // A spec cannot clear the image's entrypoint, but the command can replace it.
        Some(cleared) => {
            if command.is_empty() {
                cleared.error("an empty entrypoint needs a `command`");
            }
            (command, Vec::new())
        }
    }
}

/// The full name, for DNS and `/etc/hosts`. The runtime removes `kernel.domainname` from its end.
fn hostname(scope: &Scope<'_>, service: &Field<'_>, sysctls: &mut Labels) -> String {
    let node_hostname = service.choice("uts", &["host"]).map(|_| "{{.Node.Hostname}}".to_owned());
    let hostname = service.text("hostname").or(node_hostname).unwrap_or_default();
    let Some(field) = service.get("domainname") else { return hostname };
    let domain = field.as_text().unwrap_or_default();
    if hostname.is_empty() {
        field.ignore("it needs a `hostname`");
    } else if !domain.is_empty() {
        if scope.defaults == Defaults::Compose {
            sysctls.insert("kernel.domainname".to_owned(), domain.clone());
        } else {
            field.warning(format!("the host name becomes {hostname}.{domain}"));
        }
        return format!("{hostname}.{domain}");
    }
    hostname
}

/// Quotes each `{{` that does not start a placeholder of Docker Swarm. Applications such as
/// Watchtower take their own templates from the environment.
pub fn escape(value: &str) -> String {
    let mut parts = value.split("{{");
    let mut escaped = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let action = part.trim_start_matches(['-', ' ']);
        let is_placeholder = PLACEHOLDERS.iter().any(|start| action.starts_with(start));
        escaped.push_str(if is_placeholder { "{{" } else { r#"{{"{{"}}"# });
        escaped.push_str(part);
    }
    escaped
}

fn privileges(service: &Field<'_>) -> Option<Privileges> {
    let mut privileges = Privileges::default();
    for option in service.list("security_opt") {
        if let Err(error) = privileges.apply_option(&option.as_text().unwrap_or_default()) {
            option.error(error);
        }
    }
    Some(privileges).filter(|it| *it != Privileges::default())
}

fn healthcheck(check: &Field<'_>) -> HealthConfig {
    let config = HealthConfig {
        test: check.texts("test"),
        interval: check.duration("interval").unwrap_or_default(),
        timeout: check.duration("timeout").unwrap_or_default(),
        start_period: check.duration("start_period").unwrap_or_default(),
        start_interval: check.duration("start_interval").unwrap_or_default(),
        retries: check.number("retries").unwrap_or_default(),
    };
    if check.flag("disable") {
        return HealthConfig { test: vec!["NONE".to_owned()], ..HealthConfig::default() };
    }
    config
}

/// Converts `NAME=ADDRESS` to a line of `/etc/hosts`.
fn host(entry: &str) -> Result<String, String> {
    let (name, address) = entry.split_once(['=', ':']).unwrap_or((entry, ""));
    let address = address.trim_matches(['[', ']']);
    if address != HOST_GATEWAY && address.parse::<IpAddr>().is_err() {
        return Err(format!("{address:?} is neither an IP address nor {HOST_GATEWAY}"));
    }
    Ok(format!("{address} {name}"))
}

fn dns(service: &Field<'_>) -> DnsConfig {
    let address = |text: &str| match text.parse::<IpAddr>() {
        Ok(address) => Ok(address.to_string()),
        Err(_) => Err(format!("{text:?} is not an IP address")),
    };
    DnsConfig {
        nameservers: service.list("dns").iter().filter_map(|it| it.parse(address)).collect(),
        search: service.texts("dns_search"),
        options: service.texts("dns_opt"),
    }
}

/// The name in the form `CAP_NET_ADMIN` or `ALL`.
pub fn capability(name: &str) -> String {
    match name.trim().to_uppercase() {
        name if name == "ALL" || name.starts_with("CAP_") => name,
        name => format!("CAP_{name}"),
    }
}

fn capabilities(service: &Field<'_>, key: &str) -> Vec<String> {
    let mut names: Vec<String> = service.texts(key).iter().map(|it| capability(it)).collect();
    names.sort();
    names.dedup();
    names
}

fn ulimit(name: &str, limit: &Field<'_>) -> Option<Ulimit> {
    let (soft, hard) = match (limit.number("soft"), limit.number("hard")) {
        (Some(soft), Some(hard)) => (soft, hard),
        _ => limit.as_number().map(|both| (both, both))?,
    };
    Some(Ulimit { name: name.to_owned(), soft, hard })
}

fn device(device: &Field<'_>) -> DeviceMapping {
    let path_on_host = device.text("source").unwrap_or_default();
    if !path_on_host.starts_with('/') {
        device.error(format!("{path_on_host:?} is not a path: name a device file below /dev"));
    }
    DeviceMapping {
        path_on_host,
        path_in_container: device.text("target").unwrap_or_default(),
        cgroup_permissions: device.text("permissions").unwrap_or_default(),
    }
}
