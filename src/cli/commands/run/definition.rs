//! Turns the flags of `run` and `create` into a project with one service, through a Compose document.

use serde_json::{Value, json};
use skep_compose::stack::{ResolveImage, Service, Stack};
use skep_compose::translate::clean;
use skep_model::engine::container::ContainerInspect;
use skep_model::engine::container_spec::Mount;
use skep_model::engine::image::ImageInspect;
use skep_model::label;
use skep_model::problem::Problem;
use skep_model::volume::is_anonymous;

use crate::args::image::Pull;
use crate::args::run::ContainerFlags;
use crate::client::{Client, container_path, encode};
use crate::context::{Context, Destination};
use crate::deploy::one_off::definition::{KEY, mark_binds_local, translate};
use crate::deploy::options::parse_pull_policy;
use crate::deploy::spec::container;
use crate::error::{CliError, plain};
use crate::images::{self, Stored};
use crate::input::environment;
use crate::parse::{mount, value};

/// `words` has the image and the command.
pub(super) fn stack(
    ctx: &Context,
    project: &str,
    flags: &ContainerFlags,
    words: &[String],
) -> Result<Stack, CliError> {
    let name = flags.name.as_deref().unwrap_or(project);
    let mut service = json!({ "image": words[0], "container_name": name, "restart": "no" });
    copy_flags(flags, &mut service);
    convert_flags(flags, &words[1..], &mut service)?;
    if flags.publish_all {
        service["ports"] = json!(with_exposed_ports(ctx, flags, &words[0])?);
    }
    let mut root = json!({});
    add_networks(flags, &mut service, &mut root)?;
    let mut stack = translate(project, service, root)?;
    let service = &mut stack.services[0];
    label::CONFIG_FILES.remove(&mut service.spec.labels);
    service.spec.mark_standalone();
    for network in &mut service.spec.task_template.networks {
        network.aliases.retain(|it| it != KEY || it == name);
    }
    complete_mounts(&ctx.client, flags, service)?;
    Ok(stack)
}

/// Sets the keys that have the syntax of their flags.
fn copy_flags(flags: &ContainerFlags, service: &mut Value) {
    let texts = [
        ("cgroup", &flags.cgroupns),
        ("cpu_shares", &flags.cpu_shares),
        ("cpus", &flags.cpus),
        ("domainname", &flags.domainname),
        ("healthcheck.test", &flags.health_cmd),
        ("healthcheck.interval", &flags.health_interval),
        ("healthcheck.retries", &flags.health_retries),
        ("healthcheck.start_period", &flags.health_start_period),
        ("healthcheck.timeout", &flags.health_timeout),
        ("hostname", &flags.hostname),
        ("ipc", &flags.ipc),
        ("logging.driver", &flags.log_driver),
        ("mem_limit", &flags.memory),
        ("mem_reservation", &flags.memory_reservation),
        ("oom_score_adj", &flags.oom_score_adj),
        ("pid", &flags.pid),
        ("pids_limit", &flags.pids_limit),
        ("platform", &flags.platform),
        ("restart", &flags.restart),
        ("shm_size", &flags.shm_size),
        ("stop_signal", &flags.stop_signal),
        ("user", &flags.user),
        ("working_dir", &flags.workdir),
    ];
    let lists = [
        ("extra_hosts", &flags.add_host),
        ("cap_add", &flags.cap_add),
        ("cap_drop", &flags.cap_drop),
        ("devices", &flags.device),
        ("device_cgroup_rules", &flags.device_cgroup_rule),
        ("dns", &flags.dns),
        ("dns_opt", &flags.dns_option),
        ("dns_search", &flags.dns_search),
        ("expose", &flags.expose),
        ("group_add", &flags.group_add),
        ("labels", &flags.label),
        ("ports", &flags.publish),
        ("security_opt", &flags.security_opt),
        ("sysctls", &flags.sysctl),
        ("tmpfs", &flags.tmpfs),
        ("volumes", &flags.volume),
    ];
    let switches = [
        ("x-skep.allow_link_local", flags.allow_link_local),
        ("init", flags.init),
        ("stdin_open", flags.interactive),
        ("healthcheck.disable", flags.no_healthcheck),
        ("privileged", flags.privileged),
        ("read_only", flags.read_only),
        ("tty", flags.tty),
    ];
    let mut set =
        |path: &str, value| *path.split('.').fold(&mut *service, |it, key| &mut it[key]) = value;
    texts.iter().filter(|it| it.1.is_some()).for_each(|(key, text)| set(key, json!(text)));
    lists.iter().filter(|it| !it.1.is_empty()).for_each(|(key, list)| set(key, json!(list)));
    switches.iter().filter(|it| it.1).for_each(|(key, _)| set(key, json!(true)));
}

fn convert_flags(
    flags: &ContainerFlags,
    command: &[String],
    service: &mut Value,
) -> Result<(), CliError> {
    service["command"] = json!(command);
    service["entrypoint"] = json!(flags.entrypoint.as_ref().map(|it| [it]));
    service["environment"] = json!(environment::merge(&flags.env_file, &flags.env)?);
    service["stop_grace_period"] = json!(flags.stop_timeout.map(|it| format!("{it}s")));
    for option in &flags.log_opt {
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        service["logging"]["options"][key] = json!(value);
    }
    for text in &flags.ulimit {
        let limit =
            value::ulimit(text).map_err(|it| plain(format!("invalid --ulimit {text:?}: {it}")))?;
        service["ulimits"][limit.name] = json!({ "soft": limit.soft, "hard": limit.hard });
    }
    Ok(())
}

/// The values of `--publish`, and the exposed ports that none of them publishes.
fn with_exposed_ports(
    ctx: &Context,
    flags: &ContainerFlags,
    image: &str,
) -> Result<Vec<String>, CliError> {
    let policy = parse_pull_policy(flags.pull.as_deref())?;
    let is_missing = images::inspect(&ctx.client, image).is_none();
    if policy == Some(ResolveImage::Always) || (is_missing && policy != Some(ResolveImage::Never)) {
        let request =
            Pull { quiet: true, image: image.to_owned(), platform: flags.platform.clone() };
        images::pull(&request, Stored::Trust, &mut ctx.redirected(Destination::Nowhere))?;
    }
    let found: ImageInspect = ctx.client.get(&format!("/images/{}/json", encode(image)))?;
    let target = |text: &str| text.rsplit(':').next().unwrap_or(text).replace("/tcp", "");
    let mut ports = flags.publish.clone();
    for port in found.config.exposed_ports.keys().chain(&flags.expose) {
        if ports.iter().all(|it| target(it) != target(port)) {
            ports.push(port.clone());
        }
    }
    Ok(ports)
}

fn add_networks(
    flags: &ContainerFlags,
    service: &mut Value,
    root: &mut Value,
) -> Result<(), CliError> {
    let first = flags.network.first().map_or("bridge", String::as_str);
    if matches!(first, "bridge" | "default" | "host" | "none") || first.contains(':') {
        if flags.network.len() > 1
            || flags.ip.is_some()
            || flags.ip6.is_some()
            || !flags.network_alias.is_empty()
        {
            return Err(plain(
                Problem::new(format!(
                    "the network {first} allows no --ip, --network-alias or second network"
                ))
                .run("use one from", "skep network create"),
            ));
        }
        service["network_mode"] = json!(first);
        return Ok(());
    }
    for name in &flags.network {
        root["networks"][name] = json!({ "external": true });
        service["networks"][name] = json!({ "aliases": flags.network_alias });
    }
    service["networks"][first]["ipv4_address"] = json!(flags.ip);
    service["networks"][first]["ipv6_address"] = json!(flags.ip6);
    Ok(())
}

/// Adds `--mount` and `--volumes-from`.
fn complete_mounts(
    client: &Client,
    flags: &ContainerFlags,
    service: &mut Service,
) -> Result<(), CliError> {
    let mounts = &mut container(&mut service.spec).mounts;
    for text in &flags.mount {
        let invalid = |cause: String| plain(format!("invalid --mount {text:?}: {cause}"));
        let mut mount = mount::parse(text).map_err(invalid)?;
        if mount.r#type == "bind" && mount.source.starts_with('.') {
            let path = std::path::absolute(&mount.source).map_err(|it| invalid(it.to_string()))?;
            mount.source = clean(&path).display().to_string();
        }
        mounts.push(mount);
    }
    mark_binds_local(client, service);
    let mounts = &mut container(&mut service.spec).mounts;
    for text in flags.volumes_from.iter().rev() {
        let (other, mode) = text.split_once(':').unwrap_or((text, "rw"));
        for point in client.get::<ContainerInspect>(&container_path(other, "json"))?.mounts {
            if point.r#type == "tmpfs" || mounts.iter().any(|it| it.target == point.destination) {
                continue;
            }
            // No manager knows where such a volume is.
            if point.r#type == "volume" && (is_anonymous(&point.name) || point.name.is_empty()) {
                let target = point.destination;
                return Err(plain(
                    Problem::new(format!("cannot share {target} of {other}")).run("use", "skep cp"),
                ));
            }
            let source = if point.name.is_empty() { point.source } else { point.name };
            let (target, read_only) = (point.destination, !point.rw || mode == "ro");
            mounts.push(Mount {
                r#type: point.r#type,
                source,
                target,
                read_only,
                ..<_>::default()
            });
        }
    }
    Ok(())
}
