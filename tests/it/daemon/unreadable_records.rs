//! Tests a worker with unreadable task records, which must rely on the leader to identify its
//! containers.

use skep_base::encoding::wire::Kind;
use skep_os::disk::state_file;

use crate::cluster::Cluster;
use crate::services::lifecycle::task_pid;

#[test]
fn unrecorded_containers_run_until_the_leader_identifies_them() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let constraint = format!("node.id=={}", cluster.id(1));
    let create = ["service", "create", "-q", "-d", "--name", "web", "-p", "8080:80"];
    cluster.nodes[0].ok(&[&create[..], &["--constraint", &constraint, "skep/hello"]].concat());
    let task = cluster.nodes[0].wait_running("web", 1).remove(0);
    let pid = task_pid(&task);
    let is_alive = || std::path::Path::new(&format!("/proc/{pid}")).exists();
    let data = cluster.nodes[1].data_root();
    let record = data.join("tasks").join(task["ID"].as_str().expect("id")).join("task");
    let flip = |path: &std::path::Path| {
        let mut bytes = std::fs::read(path).expect("file");
        *bytes.last_mut().expect("bytes") ^= 1;
        std::fs::write(path, bytes).expect("file");
    };
    for newer in [false, true] {
        cluster.nodes[1].stop_daemon();
        flip(&data.join("node/worker"));
        if newer {
            state_file::write(&record, Kind::TASK, 99, "of another release").expect("record");
        } else {
            flip(&record);
        }
        cluster.nodes[1].start_daemon();
        let kind = Kind::TASK;
        cluster.nodes[1].wait("the record is rebuilt", || {
            state_file::load(&record, kind).ok().flatten().filter(|(version, _)| *version != 99)
        });
        assert_eq!(task_pid(&cluster.nodes[0].wait_running("web", 1)[0]), pid);
        assert!(is_alive());
        cluster.nodes[1].wait("a response", || cluster.nodes[1].get("127.0.0.1:8080"));
    }

    cluster.nodes[1].stop_daemon();
    flip(&record);
    cluster.nodes[0].ok(&["service", "rm", "web"]);
    cluster.nodes[1].start_daemon();
    cluster.nodes[1].wait("the unknown container is removed", || {
        (!is_alive() && !record.parent().is_some_and(std::path::Path::exists)).then_some(())
    });
}
