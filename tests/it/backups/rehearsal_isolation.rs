//! A rehearsed restore shares no network, name or port with its original.

use std::fs;

use crate::site::{PI1, Site};
use crate::standbys::project_commands::assert_has;

/// The keys of a service that serves the files of `/data` on port 80.
const SERVER: &str =
    "image: plain, restart: always, command: [httpd, -f, -h, /data], stop_signal: SIGKILL";

/// Deploys the original in `~/app`, and saves it with `saved` in the file `/data/page` of `db`. That
/// file then has `original`.
fn deploy_and_save(site: &Site, file: &str, backup_flags: &str) {
    site.put(PI1, "~/app/compose.yaml", &site.expand(file));
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'printf saved >/data/page'");
    site.run(&format!("compose backup {backup_flags} ../backup"));
    site.run("compose exec -T db sh -c 'printf original >/data/page'");
}

/// Runs the commands of the manual.
fn start_rehearsal(site: &mut Site) {
    fs::create_dir(site.path(PI1, "~/trial")).unwrap();
    site.folder = "trial";
    site.run("compose -p trial restore --force ../backup");
    site.run("compose up -d");
}

#[track_caller]
fn assert_serves(site: &Site, address: &str, page: &str) {
    // `Node::get` appends a slash, which becomes the query.
    let address = format!("{}/page?", address.trim().replace("0.0.0.0", "127.0.0.1"));
    let is_served = || site.node().get(&address).filter(|found| found == page);
    site.node().wait(&format!("{address} serves {page}"), is_served);
}

#[test]
fn a_rehearsal_gets_no_request_from_a_shared_network() {
    let mut site = Site::new(1);
    site.run("network create --attachable proxy");
    let file = format!(
        "
volumes: {{data: }}
networks: {{proxy: {{external: true}}}}
services:
  db: {{{SERVER}, volumes: ['data:/data'], networks: [proxy], expose: [80]}}
"
    );
    deploy_and_save(&site, &file, "");
    let proxy =
        "services: {proxy: {image: plain}}\nnetworks: {default: {name: proxy, external: true}}";
    site.put(PI1, "~/proxy/compose.yaml", proxy);
    site.folder = "proxy";
    site.run("compose up -d");
    start_rehearsal(&mut site);
    let requests = "sh -c 'for it in $(seq 20); do wget -qO- db/page; done'";
    let pages = site.run(&format!("compose -p proxy exec -T proxy {requests}")).out;
    assert_eq!(pages, "original".repeat(20));
    let address = site.run("compose port db 80").out;
    assert!(address.starts_with("127.0.0.1:"), "{address}");
    assert_serves(&site, &address, "saved");
    site.run("compose down --volumes");
    assert_eq!(site.run("compose -p app exec -T db cat /data/page").out, "original");
}

#[test]
fn a_rehearsal_starts_unedited_beside_an_original_with_fixed_names_and_ports() {
    let mut site = Site::new(1);
    site.put(PI1, "~/app/token", "hidden");
    let file = format!(
        "
name: app
volumes: {{data: }}
secrets: {{token: {{file: token, name: token}}}}
networks: {{back: {{name: back, ipam: {{config: [{{subnet: 10.77.0.0/24}}]}}}}}}
services:
  db: {{{SERVER}, volumes: ['data:/data'], container_name: database, ports: ['8080:80'],
    secrets: [token], networks: {{back: {{ipv4_address: 10.77.0.5}}}},
    labels: ['traefik.http.routers.db.rule=Host(`shop.example`)']}}
  sidecar: {{image: plain, network_mode: 'container:database'}}
  client: {{image: plain, networks: [back], volumes: ['/var/run/docker.sock:/docker.sock']}}
  agent: {{image: plain, network_mode: host}}
  report: {{image: plain, command: [echo, sent], x-skep: {{schedule: '30 3 * * *'}}}}
"
    );
    deploy_and_save(&site, &file, "");
    let describe_original = |site: &Site| {
        let services = "service inspect --format '{{json .Spec}}' app_db app_client app_sidecar";
        [services, "network inspect --format {{.ID}} back", "secret inspect token"]
            .map(|line| site.run(line).out)
    };
    let before = describe_original(&site);
    start_rehearsal(&mut site);
    assert_serves(
        &site,
        &site.run("compose port db 80").out.lines().take(1).collect::<String>(),
        "saved",
    );
    assert_serves(&site, "127.0.0.1:8080", "original");
    assert_eq!(site.run("compose exec -T client wget -qO- database/page").out, "saved");
    assert_eq!(site.run("compose exec -T sidecar wget -qO- 127.0.0.1/page").out, "saved");
    site.fails("compose exec -T agent wget -qO- 127.0.0.1:8080/page");
    assert_eq!(site.run("compose run --rm -T report").out, "sent\n");
    let copy = site.run("service inspect trial_db trial_client trial_report").out;
    for text in ["shop.example", "30 3 * * *", "run/docker.sock", "\"token\""] {
        let found = copy.lines().find(|line| line.contains(text) && !line.contains("\"Name\""));
        assert_eq!(found, None);
    }
    assert_has(&copy, &["docker-readonly.sock", "trial_token"]);
    site.run("compose down --volumes");
    assert_eq!(describe_original(&site), before);
    assert_serves(&site, "127.0.0.1:8080", "original");
}

#[test]
fn the_end_of_a_rehearsal_leaves_a_named_volume_that_the_copy_only_reads() {
    let mut site = Site::new(1);
    let file = format!(
        "
volumes: {{data: , media: {{name: media}}}}
services:
  db: {{{SERVER}, volumes: ['data:/data', 'media:/media:ro']}}
"
    );
    // A volume that the user has created has no label that names its project.
    site.run("volume create media");
    deploy_and_save(&site, &file, "--exclude media");
    fs::write(site.path(PI1, "media").join("film"), "only here").unwrap();
    site.run("compose down");
    start_rehearsal(&mut site);
    assert_eq!(site.read("db", "/media/film"), "only here");
    site.run("compose down --volumes");
    assert!(site.path(PI1, "media").join("film").exists());
}

#[test]
fn no_command_in_the_folder_of_a_copy_reaches_the_original() {
    let mut site = Site::new(1);
    let file = format!(
        "name: blog\nvolumes: {{data: }}\nservices: {{db: {{{SERVER}, volumes: ['data:/data']}}}}"
    );
    deploy_and_save(&site, &file, "");
    start_rehearsal(&mut site);
    let options = "-p trial -f compose.yaml -f compose.restored.yaml";
    assert_has(&site.fails("compose -f compose.yaml up -d"), &["restored copy", options]);

    fs::remove_file(site.path(PI1, "~/trial/.env")).unwrap();
    for line in ["compose down --volumes", "compose stop", "compose exec -T db rm /data/page"] {
        assert_has(&site.fails(line), &["restored copy", options]);
    }
    site.run(&format!("compose {options} down --volumes"));
    assert_eq!(site.run("service ls --format {{.Name}}").out, "blog_db\n");
    assert_eq!(site.run("exec blog_db cat /data/page").out, "original");
}
