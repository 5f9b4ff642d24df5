//! Tests that skep keeps its own state apart from the labels that users set.

use serde_json::json;

use super::container_names::{UP, run, start};
use crate::client::Docker;

#[test]
fn a_label_changes_no_state() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let create = "service create -d --no-resolve-image --name job --mode replicated-job \
        -l skep.auto-remove=true -l skep.detached=true -l skep.create-only=0 \
        -l skep.container_name=other --container-label skep.container_name=other \
        --container-label com.docker.compose.project=app \
        --container-label com.docker.compose.service=job \
        --container-label com.docker.compose.oneoff=True busybox:test echo done";
    node.ok(&Vec::from_iter(create.split_whitespace()));
    node.wait("the job's end", || node.tasks("job", "complete").pop());
    assert!(node.ok(&["service", "logs", "job"]).contains("done"));
    let names = node.ok(&["ps", "-a", "--format", "{{.Names}}"]);
    assert!(names.starts_with("job."), "{names}");
    assert_eq!(node.ok(&["ps", "-aq", "--filter", "name=other"]), "");
    let spec = &node.api("/services/job")["Spec"];
    assert_eq!(spec["Labels"]["skep.auto-remove"], "true");
    assert_eq!(spec["Deployment"], json!(null));

    let mount = "type=volume,src=a,dst=/a,volume-label=skep.image-volume=/a";
    for command in [
        &["volume", "create", "--label", "skep.image-volume=/a", "a"][..],
        &["service", "create", "-d", "--no-resolve-image", "--mount", mount, "busybox:test"],
    ] {
        assert!(node.fails(command).err.contains("only skep sets the volume label"));
    }
}

#[test]
fn an_update_by_docker_keeps_what_a_deploy_has_recorded() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let services = "
  db:
    <<: *base
    container_name: database
    volumes: ['./data:/data']
    pre_stop: [{command: [sync]}]";
    run(&cluster, UP, services);
    let task = node.wait_running("app_db", 1)[0]["ID"].clone();
    let before = node.api("/services/app_db")["Spec"].clone();
    let labels = before["Labels"].as_object().unwrap();
    assert!(labels.keys().all(|key| key.starts_with("com.docker.")), "{labels:?}");
    assert_eq!(before["Deployment"]["Data"]["Binds"], json!([node.dir.join("data")]));

    Docker::on(node).ok(&["service", "update", "-d", "--label-add", "team=a", "app_db"]);
    let after = node.api("/services/app_db")["Spec"].clone();
    assert_eq!(after["Labels"]["team"], "a");
    assert_eq!(after["Deployment"], before["Deployment"]);
    assert_eq!(after["TaskTemplate"]["ContainerSpec"], before["TaskTemplate"]["ContainerSpec"]);
    assert_eq!(node.wait_running("app_db", 1)[0]["ID"], task);
}

#[test]
fn a_service_leaves_its_data_group_when_docker_removes_its_mount() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let services = "
  db: {<<: *base, volumes: ['./data:/data']}
  reader: {<<: *base, volumes: ['./data:/data']}";
    run(&cluster, UP, services);
    let data = || node.api("/services/app_reader")["Spec"]["Deployment"]["Data"].clone();
    assert_eq!(data()["Group"], json!([node.dir.join("data")]));
    Docker::on(node).ok(&["service", "update", "-d", "--mount-rm", "/data", "app_reader"]);
    assert_eq!((&data()["Group"], &data()["Binds"]), (&json!(null), &json!(null)));
}
