//! `service ls`.

use skep_model::engine::service::{PortConfig, Service};
use skep_model::image::reference::strip_digest;

use crate::args::service::Ls;
use crate::client::query::Filters;
use crate::commands::container::host_and_port;
use crate::context::Context;
use crate::error::CliError;
use crate::output::format::{Listing, Row, row};
use crate::output::table::natural_cmp;
use crate::text::short_id;

const LISTING: Listing<'_> = Listing {
    table: "{{.ID}}\t{{.Name}}\t{{.Mode}}\t{{.Replicas}}\t{{.Image}}\t{{.Ports}}",
    quiet: "{{.ID}}",
    headings: &[],
};

/// Lists services.
pub(crate) fn run(args: &Ls, ctx: &mut Context) -> Result<(), CliError> {
    let path = Filters::new(&args.filter).append_to("/services?status=true")?;
    let services = ctx.client.get(&path)?;
    print(ctx, services, args.format.as_deref(), args.quiet)
}

/// Prints the table of services.
pub(crate) fn print(
    ctx: &mut Context,
    mut services: Vec<Service>,
    format: Option<&str>,
    quiet: bool,
) -> Result<(), CliError> {
    services.sort_by(|a, b| natural_cmp(&a.spec.name, &b.spec.name));
    let rows: Vec<Row> = services.iter().map(service_row).collect();
    ctx.print(&LISTING.text(&rows, format, quiet)?)
}

fn service_row(service: &Service) -> Row {
    let template = &service.spec.task_template;
    let image = template.container_spec.as_ref().map_or("", |spec| spec.image.as_str());
    row([
        ("ID", short_id(&service.id)),
        ("Name", service.spec.name.clone()),
        ("Mode", mode(service).to_owned()),
        ("Replicas", replicas(service)),
        ("Image", strip_digest(image).to_owned()),
        ("Ports", ports(&service.endpoint.ports)),
    ])
}

/// The display name of a service's mode.
pub(crate) fn mode(service: &Service) -> &'static str {
    let mode = &service.spec.mode;
    if mode.global.is_some() {
        "global"
    } else if mode.replicated_job.is_some() {
        "replicated job"
    } else if mode.global_job.is_some() {
        "global job"
    } else {
        "replicated"
    }
}

fn replicas(service: &Service) -> String {
    let status = service.service_status.clone().unwrap_or_default();
    let mut text = format!("{}/{}", status.running_tasks, status.desired_tasks);
    if service.spec.stopped {
        return text + " (stopped)";
    }
    if let Some(summary) = crate::output::schedule::summary(service) {
        return format!("{text} ({summary})");
    }
    let placement = service.spec.task_template.placement.as_ref();
    let max_per_node = placement.map_or(0, |placement| placement.max_replicas);
    if service.spec.mode.replicated.is_some() && max_per_node > 0 {
        text.push_str(&format!(" (max {max_per_node} per node)"));
    }
    if let Some(job) = &service.spec.mode.replicated_job {
        let total = job.total_completions.unwrap_or(0);
        text.push_str(&format!(" ({}/{total} completed)", status.completed_tasks));
    }
    if service.spec.mode.global_job.is_some() {
        let (done, remaining) = (status.completed_tasks, status.desired_tasks);
        text.push_str(&format!(" ({done}/{} completed)", done + remaining));
    }
    text
}

/// Formats ingress ports, merging consecutive ones into ranges: `*:80-81->80-81/tcp`.
fn ports(ports: &[PortConfig]) -> String {
    let mut sorted: Vec<&PortConfig> =
        ports.iter().filter(|port| port.publish_mode == "ingress").collect();
    sorted.sort_by_key(|port| (&port.protocol, &port.host_ip, port.published_port));
    let mut ranges: Vec<(&PortConfig, u32)> = Vec::new();
    for port in sorted {
        match ranges.last_mut() {
            Some((first, extra))
                if first.protocol == port.protocol
                    && first.host_ip == port.host_ip
                    && port.published_port == first.published_port + *extra + 1
                    && port.target_port == first.target_port + *extra + 1 =>
            {
                *extra += 1;
            }
            _ => ranges.push((port, 0)),
        }
    }
    let format_range = |from: u32, extra: u32| match extra {
        0 => from.to_string(),
        _ => format!("{from}-{}", from + extra),
    };
    let formatted = ranges.iter().map(|(port, extra)| {
        let ip = if port.host_ip.is_empty() { "*" } else { &port.host_ip };
        let (published, target) =
            (format_range(port.published_port, *extra), format_range(port.target_port, *extra));
        format!("{}->{target}/{}", host_and_port(ip, published), port.protocol)
    });
    formatted.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbouring_ports_are_one_range() {
        let port = |published, target, mode: &str| PortConfig {
            protocol: "tcp".to_owned(),
            publish_mode: mode.to_owned(),
            published_port: published,
            target_port: target,
            ..PortConfig::default()
        };
        let all = [
            port(81, 81, "ingress"),
            port(80, 80, "ingress"),
            port(8080, 80, "ingress"),
            port(82, 90, "ingress"),
            port(9000, 1, "host"),
        ];
        assert_eq!(ports(&all), "*:80-81->80-81/tcp, *:82->90/tcp, *:8080->80/tcp");
        let on_ipv6 = PortConfig { host_ip: "fd00::1".to_owned(), ..port(80, 80, "ingress") };
        assert_eq!(ports(&[on_ipv6]), "[fd00::1]:80->80/tcp");
    }
}
