//! Images for several platforms. All of them have this machine's busybox.

use serde_json::json;

use super::{
    FAILING_UPDATE, REGISTRY, UPDATE, assert_reports, assert_up_changes_nothing, project, start,
    version,
};
use crate::busybox::{ARCHITECTURE as NATIVE, archive_for};
use crate::compose::projects::Project;
use crate::node::{Node, run_checked};
use crate::test_registry::push_archive;

/// The 32-bit architecture that this machine also runs.
const NARROW: &str = if cfg!(target_arch = "aarch64") { "arm" } else { "386" };

const MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const INDEX: &str = "application/vnd.docker.distribution.manifest.list.v2+json";

fn curl(node: &Node, tag: &str, args: &[&str]) -> Vec<u8> {
    let url = format!("http://{REGISTRY}/v2/web/manifests/{tag}");
    run_checked(node.command("curl").args(["-sSf", "--noproxy", "*", &url]).args(args)).stdout
}

/// Pushes an image whose `$V` is `version`. One that starts with `bad` exits.
fn push_one(project: &Project<'_>, tag: &str, architecture: &str, version: &str) {
    let (node, path) = (project.node, project.node.dir.join("release.tar"));
    let command = if version.starts_with("bad") { "exit 3" } else { "exec sleep 999" };
    let config = json!({"Cmd": ["sh", "-c", command], "Env": ["PATH=/bin", format!("V={version}")], "StopSignal": "SIGKILL"});
    archive_for(architecture, &path, "release:1", &node.dir.join("busybox-root"), &config);
    push_archive(node, path.to_str().unwrap(), &format!("{REGISTRY}/web:{tag}"));
}

fn descriptor(node: &Node, tag: &str, media_type: &str, architecture: &str) -> serde_json::Value {
    let bytes = curl(node, tag, &["-H", &format!("Accept: {media_type}")]);
    let sum = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &bytes);
    let digest: String = sum.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    json!({
        "mediaType": media_type, "size": bytes.len(), "digest": format!("sha256:{digest}"),
        "platform": {"os": "linux", "architecture": architecture},
    })
}

fn put_index(node: &Node, manifests: &[serde_json::Value]) {
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests});
    curl(
        node,
        "latest",
        &["-XPUT", "-H", &format!("Content-Type: {INDEX}"), "-d", &index.to_string()],
    );
}

/// Pushes an index with these architectures and versions.
fn push_index(project: &Project<'_>, images: &[(&str, &str)]) {
    let entry = |(architecture, version): &(&str, &str)| {
        push_one(project, architecture, architecture, version);
        descriptor(project.node, architecture, MANIFEST, architecture)
    };
    put_index(project.node, &Vec::from_iter(images.iter().map(entry)));
}

#[test]
fn only_the_manifest_of_the_services_nodes_is_outdated_or_has_failed() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web}");
    push_index(&project, &[(NATIVE, "1"), ("s390x", "1")]);
    project.ok("up -d");
    push_index(&project, &[(NATIVE, "1"), ("s390x", "2")]);
    assert_reports(&project, 0, UPDATE, "Nothing to update");
    project.ok("pull");
    assert_up_changes_nothing(&project, "up -d");

    push_index(&project, &[(NATIVE, "bad"), ("s390x", "2")]);
    assert_reports(&project, 1, FAILING_UPDATE, "have their previous images");
    push_index(&project, &[(NATIVE, "bad"), ("s390x", "3")]);
    assert_reports(&project, 1, UPDATE, "has failed before");
    assert_reports(&project, 0, "up -d --pull always", "the newer one has failed");
    assert_eq!(version(&project, "web"), "1");
}

#[test]
fn an_image_without_the_needed_platform_changes_nothing() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web, volumes: ['./data:/data']}");
    push_one(&project, "latest", "s390x", "0");
    let lacks =
        |offered| format!("image {REGISTRY}/web:latest is only for linux/{offered}, but the");
    assert_reports(&project, 1, "up -d", &format!("{} node needs linux/{NATIVE}", lacks("s390x")));
    assert_eq!(project.node.ok(&["service", "ls", "-q"]), "");

    push_index(&project, &[(NATIVE, "1"), (NARROW, "1 narrow")]);
    project.ok("up -d");
    let spec = || project.node.api("/services/app_web")["Spec"].take();
    let before = spec();
    let assert_refused = |offered| {
        for line in [UPDATE, "up -d --pull always"] {
            assert_reports(
                &project,
                1,
                line,
                &format!("{} service runs linux/{NATIVE}", lacks(offered)),
            );
        }
        assert_eq!(spec(), before);
    };
    push_one(&project, "latest", "s390x", "2");
    assert_refused("s390x");
    push_index(&project, &[(NARROW, "2 narrow")]);
    assert_refused(NARROW);
    project.ok("down");
    project.ok("pull");
    assert_reports(&project, 0, "up -d", "keeps its last image");
    assert_eq!(version(&project, "web"), "1");
}

#[test]
fn platform_selects_a_manifest_which_updates_follow() {
    let (cluster, _registry) = start(0);
    let file = |platform| format!("\n  web: {{image: {REGISTRY}/web, platform: linux/{platform}}}");
    let project = project(&cluster, &file(NARROW));
    push_index(&project, &[(NATIVE, "1"), (NARROW, "1 narrow")]);
    project.ok("up -d");
    assert_eq!(version(&project, "web"), "1 narrow");
    assert_reports(&project, 0, UPDATE, "Nothing to update");
    let run = |flag: &str| {
        project.node.ok(&["run", "--rm", flag, &format!("{REGISTRY}/web"), "sh", "-c", "echo $V"])
    };
    assert_eq!([run("--init"), run(&format!("--platform=linux/{NARROW}"))], ["1", "1 narrow"]);

    push_index(&project, &[(NATIVE, "2"), (NARROW, "2 narrow")]);
    project.ok(UPDATE);
    project.ok("pull");
    assert_up_changes_nothing(&project, "up -d");
    assert_eq!(version(&project, "web"), "2 narrow");
    project.write(&file(NATIVE));
    project.ok("up -d");
    let image = format!("{REGISTRY}/web");
    project.node.ok(&["create", &format!("--platform=linux/{NARROW}"), "--name=other", &image]);
    let other = project.node.api("/services/run-other_container")["Spec"]["TaskTemplate"].take();
    project.node.ok(&["tag", other["ContainerSpec"]["Image"].as_str().unwrap(), &image]);
    assert_up_changes_nothing(&project, "up -d");
    assert_eq!(version(&project, "web"), "2");
}

#[test]
fn pull_stores_the_platform_that_up_needs() {
    let (cluster, registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web, platform: linux/s390x}");
    push_index(&project, &[(NATIVE, "1"), (NARROW, "1 narrow")]);
    assert_reports(&project, 1, "pull", "the service asks for linux/s390x");
    project.write(&format!("\n  web: {{image: {REGISTRY}/web, platform: linux/{NARROW}}}"));
    project.ok("pull");
    drop(registry);
    project.ok("up -d");
    assert_eq!(version(&project, "web"), "1 narrow");
}

#[test]
fn a_service_of_release_0_8_keeps_the_architecture_that_ignored_its_platform() {
    let (cluster, _registry) = start(0);
    let constraints = if NARROW == "arm" {
        "node.platform.arch!=amd64"
    } else {
        "node.platform.arch!=arm, node.platform.arch!=arm64"
    };
    let project = project(
        &cluster,
        &format!(
            "\n  web: {{image: ~/web, deploy: {{placement: {{constraints: [{constraints}]}}}}}}"
        ),
    );
    push_index(&project, &[(NATIVE, "1"), (NARROW, "1 narrow")]);
    project.ok("up -d");
    project.write(&format!("\n  web: {{image: {REGISTRY}/web, platform: linux/{NARROW}}}"));
    assert_up_changes_nothing(&project, "up -d");
    project.ok("down");
    push_index(&project, &[(NATIVE, "2"), (NARROW, "2 narrow")]);
    assert_reports(&project, 0, "up -d --pull always", &format!("stays on linux/{NATIVE}"));
    assert_eq!(version(&project, "web"), "2");
}

#[test]
fn an_index_inside_an_index_is_pulled() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web}");
    push_index(&project, &[(NATIVE, "1")]);
    put_index(project.node, &[descriptor(project.node, "latest", INDEX, NATIVE)]);
    project.ok("up -d");
    assert_eq!(version(&project, "web"), "1");
}
