//! Tests the CLI's output, requests and exit codes against a mock daemon.
//!
//! [`docker`] compares it with the Docker CLI on a real node.

mod cluster_check;
mod dashboard;
mod diagnostics;
mod dial_stdio;
mod docker;
mod login;
mod mock;
mod networks;
mod secrets_configs;
mod services;

use std::io::Write;
use std::process::Stdio;

use expect_test::{Expect, expect};
use mock::{Mock, Response, format_output, skep};
use serde_json::json;

fn ok(body: serde_json::Value) -> Response {
    Response::Json(200, body.to_string())
}

fn error_response(status: u16, message: &str) -> Response {
    Response::Json(status, json!({ "message": message }).to_string())
}

fn version_conflict() -> Response {
    let body = json!({"message": "update out of sequence"}).to_string();
    let head = format!("X-Skep-Error-Code: out-of-sequence\r\nContent-Length: {}", body.len());
    Response::Raw(format!("HTTP/1.1 500 X\r\n{head}\r\n\r\n{body}").into_bytes())
}

fn check(args: &[&str], expected: &Expect) {
    expected.assert_eq(&format_output(&skep(args).stdin(Stdio::null()).output().unwrap()));
}

#[test]
fn usage_errors_match_docker() {
    check(
        &["service", "create", "--bogus-flag", "--name", "x", "web:1"],
        &expect![[r#"
            [stderr] unknown flag: --bogus-flag
            [stderr] See 'skep service create --help'.
            [rc=125]
        "#]],
    );
    check(
        &["service", "create", "--replica=3", "web:1"],
        &expect![[r#"
            [stderr] unknown flag: --replica
            [stderr] Did you mean --replicas?
            [stderr] See 'skep service create --help'.
            [rc=125]
        "#]],
    );
    check(
        &["service", "create", "--replicas", "-1", "--name", "x", "web:1"],
        &expect![[r#"
            [stderr] invalid argument "-1" for "--replicas" flag: strconv.ParseUint: parsing "-1": invalid syntax
            [stderr] See 'skep service create --help'.
            [rc=125]
        "#]],
    );
    check(
        &["service", "create", "-p", "99999:80", "web:1"],
        &expect![[r#"
            [stderr] invalid argument "99999:80" for "-p, --publish" flag: Invalid hostPort: 99999
            [stderr] See 'skep service create --help'.
            [rc=125]
        "#]],
    );
    check(
        &["service", "create"],
        &expect![[r#"
            [stderr] "skep service create" requires at least 1 argument.
            [stderr] See 'skep service create --help'.
            [stderr] 
            [stderr] Usage:  skep service create [OPTIONS] IMAGE [COMMAND] [ARG...]
            [stderr] 
            [stderr] Create a new service
            [rc=1]
        "#]],
    );
}

#[test]
fn errors_after_flag_parsing_exit_with_1() {
    check(
        &["service", "lss"],
        &expect![[r#"
            [stderr] skep: unknown command: skep service lss
            [stderr] Did you mean 'ls'?
            [stderr] See 'skep service --help'.
            [rc=1]
        "#]],
    );
    check(
        &["service", "create", "--mode", "bogus", "--name", "x", "web:1"],
        &expect![[r#"
            [stderr] Unknown mode: bogus, only replicated and global supported
            [rc=1]
        "#]],
    );
    check(
        &["service", "create", "--credential-spec", "x", "web:1"],
        &expect![[r#"
            [stderr] --credential-spec is not yet supported by skep
            [rc=1]
        "#]],
    );
    check(
        &["service", "create", "--env-file", "/nope", "web:1"],
        &expect![[r#"
            [stderr] open /nope: no such file or directory
            [rc=1]
        "#]],
    );
}

#[test]
fn missing_daemon_error_has_a_hint() {
    check(
        &["-H", "unix:///nonexistent/skep.sock", "service", "ls"],
        &expect![[r#"
            [stderr] Cannot connect to the skep daemon at unix:///nonexistent/skep.sock. Is the daemon running?
            [stderr] Start it and create a swarm with 'sudo skep init', or name another socket with -H or SKEP_HOST.
            [rc=1]
        "#]],
    );
    check(
        &["--host=tcp://10.0.0.1:2375", "service", "ls"],
        &expect![[r#"
            [stderr] unable to parse docker host `tcp://10.0.0.1:2375`: use unix:///PATH or ssh://[USER@]HOST[:PORT]
            [rc=1]
        "#]],
    );
}

#[test]
fn a_daemon_before_0_10_gets_no_write_but_its_shutdown() {
    let head = "HTTP/1.1 200 OK\r\nServer: Docker/0.9.0 (linux)\r\nContent-Length: 2\r\n\r\n";
    let mock = Mock::start(vec![("/", Response::Raw(format!("{head}[]").into_bytes()))]);
    for command in [["service", "ls"], ["leave", "--force"]] {
        let text = mock.run(&command);
        assert!(text.contains("runs skep 0.9.0, but this command needs 0.10.0"), "{text}");
        assert!(text.ends_with("[rc=1]\n"), "{text}");
    }
    let requests = mock.requests();
    assert!(requests.iter().all(|request| request.line.starts_with("GET ")), "{requests:?}");
    assert!(mock.run(&["system", "shutdown"]).ends_with("[rc=0]\n"));
}

#[test]
fn malformed_responses_are_errors() {
    for (bytes, expected) in [
        (&b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n[]"[..], "unexpected end of file"),
        (b"what?\r\n\r\n", ": invalid HTTP version"),
        (b"", ": the connection was closed"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nnope", "is not valid JSON"),
        (b"HTTP/1.1 500 X\r\nContent-Length: 5\r\n\r\noops\n", "Error response from daemon: oops"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", "invalid chunk"),
    ] {
        let mock = Mock::start(vec![("/services", Response::Raw(bytes.to_vec()))]);
        let text = mock.run(&["service", "ls"]);
        assert!(text.contains(expected), "{expected}: {text}");
        assert!(text.ends_with("[rc=1]\n"), "{text}");
    }
}

#[test]
fn init_and_leave() {
    let mock = Mock::start(vec![
        ("/_ping", Response::Json(200, "OK".to_owned())),
        ("POST /v1.51/swarm/init", ok(json!("v5bmodh5enjrv3f2iucyvo5u4"))),
        (
            "GET /v1.51/info?skipNodeWarnings=1",
            ok(json!({"Swarm": {"NodeID": "v5bmodh5enjrv3f2iucyvo5u4"}})),
        ),
        ("GET /v1.51/nodes/v5bm", ok(json!({"ManagerStatus": {"Addr": "10.0.0.1:2377"}}))),
        (
            "GET /v1.51/swarm",
            ok(json!({"JoinTokens": {"Worker": "SWMTKN-1-w", "Manager": "SWMTKN-1-m"}})),
        ),
        ("POST /v1.51/swarm/leave?force=1", Response::Json(200, String::new())),
        ("POST /v1.51/swarm/leave?force=0", error_response(503, "You are attempting to leave")),
    ]);
    expect![[r#"
        Swarm initialized: current node (v5bmodh5enjrv3f2iucyvo5u4) is now a manager.

        To add a worker to this swarm, run the following command:

            skep join --token SWMTKN-1-w 10.0.0.1:2377

        To add a manager to this swarm, run 'skep join-token manager' and follow the instructions.

        To run a first service, published on port 80 of this host:

            skep service create --name website --publish 80:80 skep/hello

        [rc=0]
    "#]]
    .assert_eq(&mock.run(&["swarm", "init", "--advertise-addr=10.0.0.1"]));
    let sent = mock.request_body("/swarm/init");
    assert_eq!(sent["AdvertiseAddr"], "10.0.0.1");
    assert_eq!(sent["ListenAddr"], "0.0.0.0:2377");
    assert_eq!(mock.run(&["leave", "-f"]), "Node left the swarm.\n[rc=0]\n");
    assert_eq!(
        mock.run(&["swarm", "leave"]),
        "[stderr] Error response from daemon: You are attempting to leave\n[rc=1]\n"
    );
}

#[test]
fn node_update_conflict_has_bounded_retries() {
    let id = "v5bmodh5enjrv3f2iucyvo5u4";
    let spec = json!({"Role": "worker", "Availability": "active"});
    let mock = Mock::start(vec![
        ("POST /v1.51/nodes/v5bm", version_conflict()),
        ("GET /v1.51/nodes/v5bm", ok(json!({"ID": id, "Version": {"Index": 7}, "Spec": spec}))),
    ]);
    let output = mock.run(&["node", "promote", id]);
    assert!(output.contains("update out of sequence") && output.ends_with("[rc=1]\n"), "{output}");
    let attempts = mock.requests().iter().filter(|it| it.line.starts_with("POST ")).count();
    assert_eq!(attempts, 5);
    assert_eq!(
        mock.requests().iter().filter(|it| it.line.starts_with("GET ")).count() % 5,
        0,
        "each attempt must read the node again"
    );
}

/// Managers write update progress to the service while a user scales it.
#[test]
fn scale_retries_on_a_version_conflict() {
    let service = json!({"ID": "s1", "Version": {"Index": 7}, "Spec": {
        "Name": "web", "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": {}}});
    let mock = Mock::start(vec![
        ("POST /v1.51/services/s1", version_conflict()),
        ("GET /v1.51/services/web", ok(service)),
    ]);
    for change in [&["service", "scale", "-d", "web=2"][..], &["service", "update", "-d", "web"]] {
        let output = mock.run(change);
        assert!(output.contains("update out of sequence"), "{output}");
    }
    let attempts = mock.requests().iter().filter(|it| it.line.starts_with("POST ")).count();
    assert_eq!(attempts, 10);
}

/// The leader writes the cluster's object too, for example just after a site has formed.
#[test]
fn changes_of_the_cluster_retry_on_a_version_conflict() {
    let spec = json!({"EncryptionConfig": {"AutoLockManagers": true}});
    let commands =
        ["update --rebalance", "join-token --rotate worker", "unlock-key --rotate", "ca --rotate"];
    for command in commands {
        let mock = Mock::start(vec![
            ("POST /v1.51/swarm/update", version_conflict()),
            ("GET /v1.51/swarm", ok(json!({"Version": {"Index": 7}, "Spec": spec}))),
        ]);
        let output = mock.run(&Vec::from_iter(command.split(' ')));
        let attempts = mock.requests().iter().filter(|it| it.line.starts_with("POST ")).count();
        assert_eq!(attempts, 5, "{command}: {output}");
    }
}

/// A second rollback would undo the first, and an unreachable registry must be reported only once.
#[test]
fn rollback_and_image_lookup_are_not_repeated() {
    let service = json!({"ID": "s1", "Version": {"Index": 7}, "Spec": {
        "Name": "web", "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": {}}});
    let mock = Mock::start(vec![
        ("POST /v1.51/services/s1", version_conflict()),
        ("GET /v1.51/services/web", ok(service)),
    ]);
    let count_requests =
        |text: &str| mock.requests().iter().filter(|it| it.line.contains(text)).count();
    let output = mock.run(&["service", "update", "-d", "--rollback", "web"]);
    assert!(output.contains("update out of sequence") && output.ends_with("[rc=1]\n"), "{output}");
    assert_eq!((count_requests("POST "), count_requests("&rollback=previous")), (1, 1));
    let output = mock.run(&["service", "update", "-d", "--image=web:2", "web"]);
    assert_eq!(output.matches("could not be accessed on a registry").count(), 1, "{output}");
    assert_eq!((count_requests("POST "), count_requests("/distribution/")), (6, 1));
}

#[test]
fn unchanged_role_message_names_the_node_id() {
    let id = "v5bmodh5enjrv3f2iucyvo5u4";
    let spec = json!({"Role": "manager", "Availability": "active"});
    let mock = Mock::start(vec![("GET /v1.51/nodes/pi", ok(json!({"ID": id, "Spec": spec})))]);
    let output = mock.run(&["node", "promote", "pi"]);
    assert!(output.starts_with(&format!("Node {id} is already a manager.\n")), "{output}");
}

#[test]
fn nodes_are_listed_by_name_with_a_star() {
    let node = |id: &str, name: &str, manager: bool| {
        let status = manager.then(|| json!({"Leader": true, "Reachability": "reachable"}));
        json!({
            "ID": id, "Spec": {"Availability": "active"}, "Status": {"State": "ready"},
            "Description": {"Hostname": name, "Engine": {"EngineVersion": "0.1.0"}},
            "ManagerStatus": status
        })
    };
    let nodes = json!([
        node("s03e22bzeq8bw6i9xsdssstdt", "node10", false),
        node("v5bmodh5enjrv3f2iucyvo5u4", "node2", true),
    ]);
    let mock = Mock::start(vec![
        ("GET /v1.51/nodes/nope", error_response(404, "node nope not found")),
        ("GET /v1.51/nodes/v5bm", ok(nodes[1].clone())),
        ("GET /v1.51/nodes", ok(nodes)),
        (
            "GET /v1.51/info?skipNodeWarnings=1",
            ok(json!({"Swarm": {"NodeID": "v5bmodh5enjrv3f2iucyvo5u4"}})),
        ),
    ]);
    expect![[r#"
        ID                            HOSTNAME   STATUS    AVAILABILITY   MANAGER STATUS   ENGINE VERSION
        v5bmodh5enjrv3f2iucyvo5u4 *   node2      Ready     Active         Leader           0.1.0
        s03e22bzeq8bw6i9xsdssstdt     node10     Ready     Active                          0.1.0
        [rc=0]
    "#]]
    .assert_eq(&mock.run(&["node", "ls"]));
    assert_eq!(
        mock.run(&["node", "ls", "-q"]),
        "v5bmodh5enjrv3f2iucyvo5u4\ns03e22bzeq8bw6i9xsdssstdt\n[rc=0]\n"
    );
    assert_eq!(
        mock.run(&["node", "ls", "--filter", "role=worker", "--format={{.Hostname}} {{.Status}}"]),
        "node2 Ready\nnode10 Ready\n[rc=0]\n"
    );
    let filtered = mock.requests();
    let filtered = filtered.iter().rev().find(|request| request.line.contains("filters")).unwrap();
    assert!(filtered.line.contains("%7B%22role%22%3A%7B%22worker%22%3Atrue%7D%7D"));
    assert_eq!(
        mock.run(&["node", "inspect", "nope"]),
        "[]\n[stderr] Status: Error: No such node: nope, Code: 1\n[rc=1]\n"
    );
    assert_eq!(
        mock.run(&["node", "inspect", "self", "--format", "{{.Description.Hostname}}"]),
        "node2\n[rc=0]\n"
    );
}

#[test]
fn a_pull_shows_each_change_once() {
    let lines = [
        json!({"status": "Pulling from library/web", "id": "1"}),
        json!({"status": "Downloading", "id": "ab", "progressDetail": {"current": 1, "total": 9}}),
        json!({"status": "Downloading", "id": "ab", "progressDetail": {"current": 5, "total": 9}}),
        json!({"status": "Pull complete", "id": "ab"}),
        json!({"status": "Digest: sha256:00"}),
    ];
    let text: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
    let mock = Mock::start(vec![
        ("fromImage=web&tag=1", Response::Chunks(text.into_bytes())),
        (
            "tag=bad",
            Response::Chunks(b"{\"errorDetail\":{\"message\":\"no\"},\"error\":\"no\"}".to_vec()),
        ),
        ("tag=none", error_response(404, "manifest unknown")),
    ]);
    expect![[r#"
        1: Pulling from library/web
        ab: Downloading
        ab: Pull complete
        Digest: sha256:00
        docker.io/library/web:1
        [rc=0]
    "#]]
    .assert_eq(&mock.run(&["pull", "web:1"]));
    assert_eq!(mock.run(&["image", "pull", "-q", "web:1"]), "docker.io/library/web:1\n[rc=0]\n");
    assert_eq!(mock.run(&["pull", "web:bad"]), "[stderr] no\n[rc=1]\n");
    assert_eq!(
        mock.run(&["pull", "web:none"]),
        "[stderr] Error response from daemon: manifest unknown\n[rc=1]\n"
    );
}

#[test]
fn an_archive_is_streamed_from_stdin() {
    let done = b"{\"stream\":\"Loaded image: web:1\\n\"}\n".to_vec();
    let mock = Mock::start(vec![("POST /v1.51/images/load", Response::Chunks(done))]);
    let archive: Vec<u8> = (0..300_000u32).flat_map(u32::to_le_bytes).collect();
    let mut load = mock.command(&["load"]);
    let load = load.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = load.spawn().unwrap();
    child.stdin.take().unwrap().write_all(&archive).unwrap();
    assert_eq!(format_output(&child.wait_with_output().unwrap()), "Loaded image: web:1\n[rc=0]\n");
    assert_eq!(mock.requests()[0].body, archive);
    assert_eq!(
        mock.run(&["image", "load", "-i", "/nope.tar"]),
        "[stderr] open /nope.tar: no such file or directory\n[rc=1]\n"
    );
    // A read error is reported immediately, because the daemon would wait for the rest of the
    // archive.
    assert_eq!(
        mock.run(&["image", "load", "-i", "/etc"]),
        "[stderr] read /etc: is a directory\n[rc=1]\n"
    );
    let dir = std::fs::File::open("/etc").unwrap();
    let output = mock.command(&["load"]).stdin(dir).output().unwrap();
    assert_eq!(format_output(&output), "[stderr] read standard input: is a directory\n[rc=1]\n");
}

#[test]
fn images_and_volumes() {
    let image = json!([{
        "Id": "sha256:0123456789abcdef", "RepoTags": ["h:5000/web:1", "web:2"],
        "RepoDigests": ["h:5000/web@sha256:ff"], "Created": 0, "Size": 133_000_000
    }, {"Id": "sha256:fedcba9876543210", "RepoTags": [], "Created": 0, "Size": 1}]);
    let mock = Mock::start(vec![
        ("GET /v1.51/images/json", ok(image)),
        ("DELETE /v1.51/images/web", ok(json!([{"Untagged": "web:1"}, {"Deleted": "sha256:01"}]))),
        ("DELETE /v1.51/images", error_response(404, "No such image: nope")),
        ("/images/prune", ok(json!({"ImagesDeleted": null, "SpaceReclaimed": 0}))),
        ("POST /v1.51/volumes/create", Response::Json(201, json!({"Name": "data"}).to_string())),
        ("GET /v1.51/volumes", ok(json!({"Volumes": [{"Name": "data", "Driver": "local"}]}))),
        ("DELETE /v1.51/volumes/data", Response::Json(204, String::new())),
    ]);
    let table = mock.run(&["images"]);
    assert!(
        table.starts_with("REPOSITORY   TAG       IMAGE ID       CREATED        SIZE\n"),
        "{table}"
    );
    assert!(table.contains("\nh:5000/web   1         0123456789ab   "), "{table}");
    assert!(table.contains("\n<none>       <none>    fedcba987654   "), "{table}");
    assert!(table.contains(" 133MB\n"), "{table}");
    assert_eq!(
        mock.run(&["rmi", "web", "nope"]),
        "Untagged: web:1\nDeleted: sha256:01\n[stderr] Error response from daemon: No such image: \
         nope\n[rc=1]\n"
    );
    assert_eq!(mock.run(&["image", "prune", "-f"]), "Total reclaimed space: 0B\n[rc=0]\n");
    assert!(
        mock.run(&["image", "prune"]).ends_with("continue? [y/N] [rc=0]\n"),
        "no is the default"
    );
    assert_eq!(mock.run(&["volume", "create", "data", "--label=a=b"]), "data\n[rc=0]\n");
    assert_eq!(mock.request_body("/volumes/create")["Labels"], json!({"a": "b"}));
    assert_eq!(mock.run(&["volume", "ls"]), "DRIVER    VOLUME NAME\nlocal     data\n[rc=0]\n");
    assert_eq!(mock.run(&["volume", "rm", "data"]), "data\n[rc=0]\n");
}

#[test]
fn internal_subcommands_have_usage_text() {
    for subcommand in ["hello", "shim", "proxy"] {
        let text = format_output(&skep(&[subcommand, "--help"]).output().unwrap());
        assert!(text.starts_with("Usage: ") && text.contains(subcommand), "{text}");
        assert!(text.ends_with("[rc=0]\n") && !text.contains("[stderr]"), "{text}");
    }
}

#[test]
fn init_checks_its_addresses_before_it_starts_a_daemon() {
    let dir = std::env::temp_dir().join(format!("skep-init-{}", std::process::id()));
    let root = dir.display().to_string();
    for (flags, expected) in [
        (
            ["--advertise-addr", "nope"],
            "[stderr] advertise address must be a non-zero IP address or network interface (with \
             optional port number)\n[rc=1]\n",
        ),
        (
            ["--listen-addr", "192.0.2.1:2377"],
            "[stderr] failed to listen on remote API address: listen tcp 192.0.2.1:2377: bind: \
             cannot assign requested address - --listen-addr must be an address of this \
             machine\n[rc=1]\n",
        ),
    ] {
        let mut init = skep(&["init", "--exec-root", &root, "--data-root", &root]);
        let text = format_output(&init.args(flags).stdin(Stdio::null()).output().unwrap());
        assert_eq!(text, expected);
        assert!(!dir.exists(), "no daemon may be started");
    }
    check(
        &["init", "--exec-root", "run"],
        &expect![[r#"
            [stderr] --exec-root must be an absolute path, not "run"
            [rc=1]
        "#]],
    );
}

#[test]
fn init_uses_the_daemon_of_its_exec_root() {
    let mock = Mock::start(vec![
        ("/_ping", Response::Json(200, "OK".to_owned())),
        ("POST /v1.51/swarm/init", ok(json!("v5bmodh5enjrv3f2iucyvo5u4"))),
    ]);
    let dir = std::env::temp_dir().join(format!("skep-root-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let link = dir.join("skep.sock");
    std::os::unix::fs::symlink(mock.host().trim_start_matches("unix://"), &link).unwrap();
    let output = skep(&["init", "--exec-root", &dir.display().to_string()]).output().unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
    assert!(
        format_output(&output).starts_with("Swarm initialized: "),
        "{}",
        format_output(&output)
    );
}
