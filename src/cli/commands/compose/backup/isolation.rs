//! Keeps a restored copy from acting as its original. `overrides` does the same for its mounts.
//!
//! | The original has                          | The copy gets                                   |
//! |-------------------------------------------|-------------------------------------------------|
//! | Any network, or the network of the host   | An internal network of its own                  |
//! | Fixed subnets and addresses               | Free ones                                       |
//! | A published port                          | A free port on the same address                 |
//! | A port behind a shared proxy              | A free port on the loopback address             |
//! | A `container_name`                        | A generated name, and the old one as DNS alias  |
//! | Labels, by which other tools find it      | Only skep's labels                              |
//! | A schedule                                | No replicas, so only `compose run` starts it    |
//! | A device that only one program can use    | No such device                                  |
//! | A secret or config with a `name`          | One under the copy's name                       |
//!
//! The networks are internal because the copy has all the credentials of the original. With a route to
//! other hosts, it would send the original's mail, write to its external database, and receive the
//! traffic of its tunnel or VPN.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};
use skep_compose::node::{self, Node};
use skep_compose::project::Project;
use skep_compose::stack::CONTAINER_PREFIX;
use skep_model::service::sharing::SERVICE_PREFIX;

use super::override_file::OverrideFile;

const DEFAULT_NETWORK: &str = "default";

/// Any number of containers can use these devices, and those below these paths.
const SHARED_DEVICES: [&str; 4] = ["/dev/dri", "/dev/fuse", "/dev/kvm", "/dev/net/tun"];

/// Returns the ports that the image of the service with this key exposes, such as `80/tcp`.
pub(super) type ImagePorts<'a> = &'a dyn Fn(&str) -> Vec<String>;

/// The services of all profiles, by their keys.
pub(super) fn all_services(file: &Project) -> BTreeMap<&str, &Node> {
    let inactive = file.inactive.iter().map(|(key, service)| (key.as_str(), service));
    file.root.entries_at("services").chain(inactive).collect()
}

/// Adds the settings that isolate the copy to `output`. `file` has the name of the copy.
pub(super) fn isolate(file: &Project, image_ports: ImagePorts<'_>, output: &mut OverrideFile) {
    let mut copy = Isolation { file, services: all_services(file), image_ports, output };
    for (key, service) in all_services(file) {
        copy.replace_namespaces(key, service);
        copy.replace_networks(key, service);
        copy.replace_ports(key, service);
        copy.replace_labels(key, service);
        copy.remove_schedule(key, service);
        copy.remove_exclusive_devices(key, service);
    }
    copy.rename_payloads();
}

struct Isolation<'a> {
    file: &'a Project,
    services: BTreeMap<&'a str, &'a Node>,
    image_ports: ImagePorts<'a>,
    output: &'a mut OverrideFile,
}

impl<'a> Isolation<'a> {
    /// The service of this project whose namespace `service` joins with the key `mode_key`.
    fn joined_service(&self, service: &'a Node, mode_key: &str) -> Option<&'a str> {
        let mode = service.str_at(mode_key)?;
        let Some(name) = mode.strip_prefix(CONTAINER_PREFIX) else {
            return mode.strip_prefix(SERVICE_PREFIX);
        };
        let has_name = |(_, other): &(&&str, &&Node)| other.str_at("container_name") == Some(name);
        self.services.iter().find(has_name).map(|(key, _)| *key)
    }

    /// The service that owns the network namespace of the service `key`.
    fn network_owner(&self, key: &'a str) -> &'a str {
        let next = |key: &&'a str| self.joined_service(self.services.get(key)?, "network_mode");
        std::iter::successors(Some(key), next).take(self.services.len()).last().unwrap_or(key)
    }

    /// Whether the service gets networks and ports of its own.
    fn has_own_networks(&self, service: &'a Node) -> bool {
        service.str_at("network_mode") != Some("none")
            && self.joined_service(service, "network_mode").is_none()
    }

    /// Removes the names of containers, and the namespaces of the host and of other projects.
    fn replace_namespaces(&mut self, key: &str, service: &'a Node) {
        for name in ["container_name", "external_links"] {
            if service.get(name).is_some() {
                self.output.remove(&["services", key, name]);
            }
        }
        for mode_key in ["network_mode", "pid", "ipc"] {
            let Some(mode) = service.str_at(mode_key) else { continue };
            let path = ["services", key, mode_key];
            if let Some(joined) = self.joined_service(service, mode_key) {
                self.output.replace(&path, &json!(format!("{SERVICE_PREFIX}{joined}")));
            } else if !matches!(mode, "none" | "private" | "shareable") {
                self.output.remove(&path);
            }
        }
    }

    fn replace_networks(&mut self, key: &'a str, service: &'a Node) {
        if !self.has_own_networks(service) {
            return;
        }
        // The other services may still look up the names of the original's containers.
        let members = self.services.iter().filter(|(other, _)| self.network_owner(other) == key);
        let container_names =
            Vec::from_iter(members.filter_map(|(_, member)| member.str_at("container_name")));
        let mut attachments = Map::new();
        for network in network_keys(service) {
            let settings = service.get("networks").and_then(|all| all.get(network));
            let aliases = settings.iter().flat_map(|it| it.items_at("aliases"));
            let mut aliases = BTreeSet::from_iter(aliases.filter_map(Node::as_str));
            aliases.extend(&container_names);
            attachments.insert(network.to_owned(), json!({"aliases": aliases}));
            self.output.replace(&["networks", network], &json!({"internal": true}));
        }
        self.output.replace(&["services", key, "networks"], &attachments.into());
    }

    /// A port without `published` gets a free one.
    fn replace_ports(&mut self, key: &'a str, service: &'a Node) {
        let path = ["services", key, "ports"];
        let declared = service.items_at("ports");
        if !declared.is_empty() && service.str_at("network_mode") != Some("host") {
            self.output.replace(&path, &declared.iter().map(without_published_port).collect());
        } else if self.has_own_networks(service) && self.has_outside_clients(service) {
            // The original's proxy may ask for a login, so these ports are open only to the node.
            let ports = self.listening_ports(key, service);
            let ports = ports.iter().map(|port| format!("127.0.0.1::{port}"));
            self.output.replace(&path, &ports.collect());
        }
    }

    /// Whether clients outside the project may reach the original without a published port.
    fn has_outside_clients(&self, service: &Node) -> bool {
        let is_shared = |network: &str| {
            let definition = self.file.root.get("networks").and_then(|all| all.get(network));
            definition.is_some_and(|it| !has_generated_name(self.file, network, it))
        };
        service.get("network_mode").is_some()
            || network_keys(service).into_iter().any(is_shared)
            || labels_of(service).any(|(name, _)| is_proxy_label(name))
    }

    /// The ports that the service or its image declares, such as `80/tcp`.
    fn listening_ports(&self, key: &str, service: &Node) -> BTreeSet<String> {
        let mut ports = (self.image_ports)(key);
        ports.extend(service.items_at("expose").iter().filter_map(Node::as_str).map(str::to_owned));
        let proxied = labels_of(service).filter(|(name, _)| {
            name.starts_with("traefik.") && name.to_lowercase().ends_with(".server.port")
        });
        ports.extend(proxied.map(|(_, port)| port.to_owned()));
        let valid = ports.iter().filter_map(|port| {
            let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
            let number = number.parse::<std::num::NonZeroU16>().ok()?;
            matches!(protocol, "tcp" | "udp").then(|| format!("{number}/{protocol}"))
        });
        valid.collect()
    }

    /// Proxies, schedulers and backup tools select containers by their labels. Traefik also reads the
    /// labels of the image, which only `traefik.enable` can overrule.
    fn replace_labels(&mut self, key: &str, service: &Node) {
        let mut labels = own_labels(service);
        labels.insert("traefik.enable".to_owned(), "false".into());
        self.output.replace(&["services", key, "labels"], &labels.into());
        // The restore has not read these files, so it does not know whether there are any.
        self.output.remove(&["services", key, "label_file"]);
        if let Some(deploy) = service.get("deploy")
            && deploy.get("labels").is_some()
        {
            self.output.replace(&["services", key, "deploy", "labels"], &own_labels(deploy).into());
        }
    }

    /// Without its schedule the job would run at once, so it also gets no replicas.
    fn remove_schedule(&mut self, key: &str, service: &Node) {
        if service.get("x-skep").and_then(|it| it.get("schedule")).is_none() {
            return;
        }
        self.output.remove(&["services", key, "x-skep", "schedule"]);
        self.output.remove(&["services", key, "x-skep", "time_zone"]);
        self.output.remove(&["services", key, "scale"]);
        self.output.replace(&["services", key, "deploy", "mode"], &json!("replicated"));
        self.output.replace(&["services", key, "deploy", "replicas"], &json!(0));
    }

    /// Two programs on one serial port or radio stick would each get a part of its messages.
    fn remove_exclusive_devices(&mut self, key: &str, service: &Node) {
        let devices = service.items_at("devices");
        let is_shared = |device: &&Node| {
            let source = std::path::Path::new(device.str_at("source").unwrap_or_default());
            SHARED_DEVICES.iter().any(|shared| source.starts_with(shared))
        };
        let kept = Vec::from_iter(devices.iter().filter(is_shared).map(to_json));
        if kept.len() < devices.len() {
            self.output.replace(&["services", key, "devices"], &kept.into());
        }
    }

    /// The copy would create or remove a secret or config that has a fixed name. It only reads an
    /// external one.
    fn rename_payloads(&mut self) {
        for section in ["secrets", "configs"] {
            for (key, payload) in self.file.root.entries_at(section) {
                if payload.get("external").is_none() && !has_generated_name(self.file, key, payload)
                {
                    self.output.remove(&[section, key, "name"]);
                }
            }
        }
    }
}

/// Whether the network, volume, secret or config `key` is named after the project.
pub(super) fn has_generated_name(file: &Project, key: &str, definition: &Node) -> bool {
    let project = file.root.str_at("name").unwrap_or_default();
    definition.str_at("name").is_none_or(|name| name == format!("{project}_{key}"))
}

/// The loader adds the default network only to the services of active profiles.
fn network_keys(service: &Node) -> Vec<&str> {
    let keys = Vec::from_iter(service.entries_at("networks").map(|(key, _)| key));
    if keys.is_empty() { vec![DEFAULT_NETWORK] } else { keys }
}

/// The labels of the service's containers, and those of the service itself.
fn labels_of(service: &Node) -> impl Iterator<Item = (&str, &str)> {
    let deploy = service.get("deploy").into_iter().flat_map(|it| it.entries_at("labels"));
    let labels = service.entries_at("labels").chain(deploy);
    labels.map(|(name, value)| (name, value.as_str().unwrap_or_default()))
}

fn is_proxy_label(name: &str) -> bool {
    name.starts_with("traefik.") || name.starts_with("caddy")
}

/// The `labels` of `owner` that configure skep itself.
fn own_labels(owner: &Node) -> Map<String, Value> {
    let labels = owner.entries_at("labels").filter(|(name, _)| name.starts_with("skep."));
    labels.map(|(name, value)| (name.to_owned(), to_json(value))).collect()
}

fn without_published_port(port: &Node) -> Value {
    let settings = port.entries().filter(|(name, _)| *name != "published");
    settings.map(|(name, value)| (name, to_json(value))).collect()
}

fn to_json(node: &Node) -> Value {
    match &node.value {
        node::Value::Null => Value::Null,
        node::Value::Bool(flag) => (*flag).into(),
        node::Value::Int(number) => (*number).into(),
        node::Value::Float(number) => (*number).into(),
        node::Value::String(text) => text.as_str().into(),
        node::Value::List(items) => items.iter().map(to_json).collect(),
        node::Value::Map(_) => node.entries().map(|(key, entry)| (key, to_json(entry))).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use skep_compose::stack::Defaults;
    use skep_compose::translate::translate;

    use super::*;
    use crate::deploy::load::{HostFiles, LoadOptions, load_silently};

    fn load(texts: &[&str]) -> Project {
        let paths = Vec::from_iter((0..texts.len()).map(|index| format!("/copy/{index}.yaml")));
        let contents = paths.iter().zip(texts).map(|(path, text)| (path.into(), (*text).into()));
        let options = LoadOptions {
            name: Some("copy".to_owned()),
            host: Rc::new(HostFiles::default().for_reload(contents.collect())),
            files: paths,
            ..LoadOptions::default()
        };
        let (project, diagnostics) = load_silently(&options).unwrap();
        project.unwrap_or_else(|| panic!("{texts:#?}: {diagnostics:?}"))
    }

    /// The project as `up` loads it with the override file. It must also translate.
    fn isolated(text: &str) -> Value {
        let mut output = OverrideFile::default();
        isolate(&load(&[text]), &|_| vec!["80/tcp".to_owned()], &mut output);
        let project = load(&[text, &output.text()]);
        let (_, diagnostics) = translate(&project, &HostFiles::default(), Defaults::Compose);
        assert!(diagnostics.errors.is_empty(), "{text}: {diagnostics:?}");
        to_json(&project.root)
    }

    #[test]
    fn a_copy_shares_no_network_name_or_port() {
        let loopback = |target: u16| json!({"host_ip": "127.0.0.1", "mode": "ingress", "protocol": "tcp", "target": target});
        let on_default = json!({"default": {}});
        // The keys of the service `web`, a key of the result, and its value.
        let cases = [
            ("network_mode: host", "network_mode", Value::Null),
            ("network_mode: host", "networks", on_default.clone()),
            ("network_mode: host", "ports", json!([loopback(80)])),
            ("network_mode: bridge", "networks", on_default.clone()),
            ("network_mode: none", "network_mode", json!("none")),
            ("network_mode: 'container:other'", "networks", on_default),
            ("network_mode: 'container:tunnel'", "network_mode", json!("service:vpn")),
            ("pid: 'container:tunnel'", "pid", json!("service:vpn")),
            ("pid: host", "pid", Value::Null),
            ("container_name: shop", "container_name", Value::Null),
            ("container_name: shop", "networks", json!({"default": {"aliases": ["shop"]}})),
            ("external_links: ['db:other']", "external_links", Value::Null),
            ("networks: {fixed: {ipv4_address: 10.9.0.5}}", "networks", json!({"fixed": {}})),
            ("networks: [proxy], expose: [81]", "ports", json!([loopback(80), loopback(81)])),
            ("expose: [81]", "ports", Value::Null),
            ("ports: ['127.0.0.1:8080:80']", "ports", json!([loopback(80)])),
            (
                "labels: [traefik.http.services.a.loadbalancer.server.port=82]",
                "ports",
                json!([loopback(80), loopback(82)]),
            ),
            (
                "labels: [caddy=shop.example, skep.api.view=node]",
                "labels",
                json!({"skep.api.view": "node", "traefik.enable": "false"}),
            ),
            ("devices: [/dev/ttyUSB0]", "devices", Value::Null),
        ];
        for (keys, key, expected) in cases {
            let root = isolated(&format!(
                "
networks:
  proxy: {{external: true}}
  fixed: {{name: fixed, ipam: {{config: [{{subnet: 10.9.0.0/24}}]}}}}
services:
  vpn: {{image: vpn, container_name: tunnel}}
  web: {{image: web, {keys}}}
"
            ));
            assert_eq!(root["services"]["web"][key], expected, "{keys}");
            for (key, network) in root["networks"].as_object().unwrap() {
                let private = json!({"internal": true, "ipam": {}, "name": format!("copy_{key}")});
                assert_eq!(*network, private, "{keys}");
            }
        }
    }
}
