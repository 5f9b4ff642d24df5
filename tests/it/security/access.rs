//! Tests on one node that access is no wider than the user has asked for: the owner of the API
//! socket, settings that restrict access, and the modes of the files that skep writes.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use crate::cluster::Cluster;
use crate::compose::projects::Project;
use crate::node::{Node, SKEP, run_checked};

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o7777
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn the_full_socket_is_closed_to_other_users_of_the_container() {
    let node = Node::swarm();
    let mounts = format!(
        "volumes: ['{}:/full.sock', '/var/run/docker-readonly.sock:/ro.sock', '{SKEP}:/bin/skep:ro']",
        node.socket().display()
    );
    let project = Project::new(
        &node,
        &format!(
            "
  root: {{<<: *box, {mounts}}}
  user: {{<<: *box, user: app, {mounts}}}
  group: {{<<: *box, group_add: [app, video], {mounts}}}"
        ),
    );
    project.ok("up -d");
    for (service, expected) in
        [("root", "0:2375 660"), ("user", "1000:2375 660"), ("group", "0:1000 660")]
    {
        let stat = format!("exec -T {service} $ busybox stat -c '%u:%g %a' /full.sock");
        assert_eq!(project.ok(&stat), expected, "{service}");
        project.ok(&format!("exec -T {service} skep -H unix:///full.sock service ls"));
    }

    // This user has no entry in /etc/passwd, and so has the group 0.
    for service in ["root", "user"] {
        let list =
            |socket| format!("exec -T -u 65534 {service} skep -H unix://{socket} service ls");
        let refused = project.exits(1, &list("/full.sock")).err;
        assert!(refused.to_lowercase().contains("permission denied"), "{refused}");
        project.ok(&list("/ro.sock"));
    }

    // `su` drops the added groups, as the entrypoint of an image does.
    let as_app = "$ busybox su app -c '/bin/skep -H unix:///full.sock service ls'";
    project.ok(&format!("exec -T group {as_app}"));
    project.exits(1, &format!("exec -T root {as_app}"));
}

#[test]
fn the_copy_of_a_private_secret_is_closed_to_other_users_of_the_container() {
    let node = Node::swarm();
    for (name, mode) in [("private", 0o600), ("public", 0o644)] {
        fs::write(node.dir.join(name), "hunter2").unwrap();
        fs::set_permissions(node.dir.join(name), Permissions::from_mode(mode)).unwrap();
    }
    let project = Project::new(
        &node,
        &format!(
            "
  root: {{<<: *box, secrets: [private, public]}}
  user: {{<<: *box, user: app, secrets: [private]}}
  named: {{<<: *box, secrets: [{{source: private, uid: '7'}}]}}
  opened: {{<<: *box, secrets: [{{source: private, mode: 0444}}]}}
secrets:
  private: {{file: {0}/private}}
  public: {{file: {0}/public}}",
            node.dir.display()
        ),
    );
    project.ok("up -d");
    for (service, secret, expected) in [
        ("root", "private", "0 400"),
        ("root", "public", "0 444"),
        ("user", "private", "1000 400"),
        ("named", "private", "7 400"),
        ("opened", "private", "0 444"),
    ] {
        let stat = format!("exec -T {service} $ busybox stat -c '%u %a' /run/secrets/{secret}");
        assert_eq!(project.ok(&stat), expected, "{service} {secret}");
    }
    let containers = project.ok("ps -q");
    project.ok("up -d");
    assert_eq!(project.ok("ps -q"), containers);
}

#[test]
fn compose_refuses_a_restriction_that_it_cannot_enforce() {
    let node = Node::swarm();
    node.ok(&["network", "create", "open"]);
    let project = Project::new(&node, " {}");
    let network = |settings: &str| format!("networks: [n]}}\nnetworks: {{n: {{{settings}}}");
    let option = |option: &str| network(&format!("driver_opts: {{com.docker.network.{option}}}"));
    let sysctls = "com.docker.network.endpoint.sysctls: net.ipv4.conf.IFNAME.forwarding=0";
    let subpath = "{type: bind, source: ., target: /a, volume: {subpath: public}}";
    for (keys, expected) in [
        (option("bridge.enable_icc: 'false'"), "on separate networks"),
        (option("bridge.enable_ip_masquerade: 'false'"), "make the network internal"),
        (option("bridge.host_binding_ipv4: 127.0.0.1"), "give each published port its address"),
        (option("bridge.gateway_mode_ipv4: isolated"), "make the network internal"),
        (network("name: open, external: true, internal: true"), "\"open\" is not internal"),
        (network("name: host, internal: true"), "cannot be internal"),
        (format!("networks: {{default: {{driver_opts: {{{sysctls}}}}}}}"), "service's sysctls"),
        ("cgroup_parent: jail.slice".to_owned(), "its own cgroup"),
        ("network_mode: host, ports: ['127.0.0.1:80:80']".to_owned(), "to one address"),
        (format!("volumes: [{subpath}]"), "`subpath` does not apply to a bind mount"),
        ("build: {context: ., isolation: hyperv}".to_owned(), "use default"),
    ] {
        project.write(&format!("\n  web: {{<<: *box, {keys}}}"));
        let errors = project.exits(1, "up --dry-run").err;
        assert!(errors.contains(expected), "{keys}: {errors}");
    }

    let tuning = option("bridge.enable_icc: 'true'");
    project.write(&format!("\n  web: {{<<: *box, cpuset: '0', volumes: ['.:/a:Z'], {tuning}}}"));
    project.ok("up --dry-run");
}

#[test]
fn commands_refuse_a_restriction_that_they_cannot_enforce() {
    let node = Node::swarm();
    let sysctls =
        "driver-opt=com.docker.network.endpoint.sysctls=net.ipv4.conf.IFNAME.forwarding=0";
    node.ok(&["network", "create", "back"]);
    for (line, expected) in [
        ("network create -o com.docker.network.bridge.enable_icc=false n", "separate networks"),
        (
            &format!("service create -d --replicas 0 --network name=back,{sysctls} skep/hello"),
            "service's sysctls",
        ),
        ("create --disable-content-trust=false skep/hello", "verifies no image signatures"),
    ] {
        let errors = node.fails(&words(line)).err;
        assert!(errors.contains(expected), "{line}: {errors}");
    }

    let config = node.dir.join("daemon.json");
    fs::write(&config, r#"{"userns-remap": "default"}"#).unwrap();
    let refused = node.fails(&["daemon", "--validate", "--config-file", config.to_str().unwrap()]);
    assert!(refused.err.contains("\"userns-remap\": skep cannot enforce"), "{refused:?}");
}

#[test]
fn a_tmpfs_can_have_the_mode_zero() {
    let node = Node::swarm();
    let project =
        Project::new(&node, "\n  web: {<<: *box, tmpfs: ['/www:mode=000', '/new:mode=0']}");
    project.ok("up -d");
    assert_eq!(project.ok("exec -T web busybox stat -c %a /www /new"), "0 0");
}

#[test]
fn the_submounts_of_a_read_only_volume_are_read_only() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  web: {<<: *box, volumes: ['media:/media:ro']}
volumes: {media: {driver_opts: {type: none, o: rbind, device: ./media}}}",
    );
    let disk = project.path("media/disk");
    fs::create_dir_all(&disk).unwrap();
    run_checked(Command::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(&disk));
    fs::write(disk.join("film"), "content").unwrap();
    project.ok("up -d");
    assert_eq!(project.ok("exec -T web cat /media/disk/film"), "content");
    let refused = project.exits(1, "exec -T web touch /media/disk/new").err;
    assert!(refused.contains("Read-only file system"), "{refused}");
    project.ok("down -v");
    run_checked(Command::new("umount").arg(&disk));
}

#[test]
fn files_with_confidential_content_are_private() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  web: {<<: *box, environment: {KEY: $KEY}, volumes: ['data:/data']}
volumes: {data: }",
    );
    fs::write(project.path(".env"), "KEY=hunter2").unwrap();
    project.ok("up -d");

    project.ok("config -o merged.yaml");
    assert!(fs::read_to_string(project.path("merged.yaml")).unwrap().contains("hunter2"));
    assert_eq!(mode(&project.path("merged.yaml")), 0o600);

    project.ok("checkout -o new/copy app");
    assert_eq!([mode(&project.path("new")), mode(&project.path("new/copy"))], [0o700; 2]);

    for line in ["volume export app_data", "image save busybox:1"] {
        let path = node.dir.join("redirected.tar");
        let output = File::create(&path).unwrap();
        output.set_permissions(Permissions::from_mode(0o644)).unwrap();
        run_checked(node.command(SKEP).args(words(line)).stdout(output));
        assert_eq!(mode(&path), 0o600, "{line}");
    }
}

/// Restarts the daemon with the site file `site` in the node's directory, and waits until the
/// daemon uses that file.
fn restart_with_site_file(node: &mut Node) {
    let config = node.dir.join("daemon.json");
    fs::write(&config, "{}").unwrap();
    node.daemon_args = vec!["--config-file".to_owned(), config.display().to_string()];
    node.stop_daemon();
    node.start_daemon();
    let is_forming = || node.skep(&["info"]).err.contains("needs 3 fresh machines").then_some(());
    node.wait("the daemon looks for the other machines", is_forming);
}

fn write_readable_site_file(path: &Path) {
    fs::write(path, run_checked(Command::new(SKEP).arg("site-key")).stdout).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o644)).unwrap();
}

#[test]
fn a_readable_site_file_is_made_private() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    let site = node.dir.join("site");
    write_readable_site_file(&site);
    restart_with_site_file(node);
    assert_eq!(mode(&site), 0o600);
}

#[test]
fn a_site_file_whose_mode_is_fixed_is_covered_by_a_private_copy() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    let boot = node.dir.join("boot");
    let site = boot.join("site");
    fs::create_dir(&boot).unwrap();
    run_checked(Command::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(&boot));
    write_readable_site_file(&site);
    let content = fs::read(&site).unwrap();
    run_checked(Command::new("mount").args(["-o", "remount,ro"]).arg(&boot));
    symlink(&site, node.dir.join("site")).unwrap();

    // The second start must not add another mount.
    for _start in 0..2 {
        restart_with_site_file(node);
        assert_eq!((mode(&site), &fs::read(&site).unwrap()), (0o400, &content));
    }
    assert!(fs::write(&site, "an edit that the next boot would lose").is_err());
    run_checked(Command::new("umount").arg(&site));
    assert_eq!(mode(&site), 0o644);
    run_checked(Command::new("umount").arg(&boot));
}
