//! `login` and `logout` with Docker's `config.json` and credential helpers, on a real node.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

use serde_json::{Value, json};

use crate::client::Docker;
use crate::node::{CommandOutput, Node, SKEP};
use crate::terminal::Terminal;
use crate::test_registry::Registry;

const REGISTRY: &str = "127.0.0.1:5000";

/// A credential helper that keeps one entry in a file.
const HELPER: &str = r#"#!/bin/sh
case $1 in
  store) cat >"$0.json" ;;
  erase) rm "$0.json" ;;
  get) cat "$0.json" 2>/dev/null || { echo credentials not found in native keychain; exit 1; } ;;
esac
"#;

#[test]
fn logins_are_shared_with_docker() {
    let node = Node::swarm();
    let _registry = Registry::start_private(&node, "ann", "sword fish");
    let (file, link) = (node.dir.join("dotfiles.json"), node.dir.join(".docker/config.json"));
    let read_config = || serde_json::from_slice::<Value>(&fs::read(&file).unwrap()).unwrap();
    let other = json!({"auths": {"other.lan": {"auth": "YTpi"}}, "psFormat": "{{.ID}}"});
    fs::write(&file, other.to_string()).unwrap();
    chown(&file, Some(1234), None).unwrap();
    fs::create_dir(node.dir.join(".docker")).unwrap();
    symlink(&file, &link).unwrap();

    assert!(node.fails(&["login", REGISTRY]).err.contains("use --username and --password-stdin"));
    let mut terminal = Terminal::new(&node, SKEP.as_ref(), &["login", "http://127.0.0.1:5000/v2/"]);
    terminal.wait_for("Username: ");
    terminal.send_keys("ann\n");
    terminal.wait_for("Password: ");
    terminal.send_keys("sword fish\n");
    let screen = terminal.wait_for("Login Succeeded");
    assert!(screen.contains(link.to_str().unwrap()) && !screen.contains("fish"), "{screen}");
    assert_eq!(terminal.wait_exit_code(), 0);
    let mut expected = other.clone();
    expected["auths"][REGISTRY] = json!({"auth": "YW5uOnN3b3JkIGZpc2g="});
    assert_eq!(read_config(), expected);
    let metadata = fs::metadata(&file).unwrap();
    assert_eq!((metadata.mode() & 0o777, metadata.uid()), (0o600, 1234));

    // With the login, the registry reports that the image does not exist.
    assert!(node.fails(&["pull", "127.0.0.1:5000/app"]).err.contains("manifest unknown"));
    let docker = Docker::on(&node);
    assert!(docker.ok(&["login", REGISTRY]).contains("Login Succeeded"));
    let create = ["service", "create", "-d", "--replicas=0", "--with-registry-auth"];
    docker.ok(&[&create[..], &["--name=a", "127.0.0.1:5000/a"]].concat());
    docker.fails(&[&create[..], &["--name=a", "127.0.0.1:5000/name-conflict"]].concat());
    let refresh = ["login", "--cluster", REGISTRY];
    assert!(node.ok(&refresh).ends_with("1 stored credential in the cluster: 127.0.0.1:5000/a"));
    let log_index = || {
        let config = node.skep_with_input(&["config", "create", "probe", "-"], b"x").out;
        let index = node.api("/configs/probe")["Version"]["Index"].as_u64().unwrap();
        node.ok(&["config", "rm", config.trim()]);
        index
    };
    node.wait("an equal credential causes no write", || {
        let before = log_index();
        node.ok(&refresh);
        (log_index() == before + 2).then_some(())
    });
    assert!(node.ok(&["logout", "--cluster", REGISTRY]).contains("Removed 1 stored credential"));
    assert_eq!(read_config()["auths"], other["auths"]);
    assert!(node.fails(&["pull", "127.0.0.1:5000/app"]).err.contains("has no login for 127.0.0.1"));
    docker.ok(&["service", "update", "-d", "--with-registry-auth", "a"]);
    assert!(node.ok(&["logout", "--cluster", REGISTRY]).contains("stores no credentials"));

    fs::write(&file, json!({"credsStore": "test"}).to_string()).unwrap();
    use_a_credential_helper(&node);
    assert!(!read_config().to_string().contains("auth\""), "{}", read_config());
    fs::write(&file, "{,").unwrap();
    assert!(
        node.fails(&["login", "-u", "ann", "-p", "sword fish", REGISTRY]).err.contains("line 1")
    );
    assert_eq!(fs::read_to_string(&file).unwrap(), "{,");
}

fn use_a_credential_helper(node: &Node) {
    let login = ["login", "-u", "ann", "-p", "sword fish", REGISTRY];
    assert!(node.fails(&login).err.contains("docker-credential-test (named in "));
    let helper = node.dir.join("docker-credential-test");
    fs::write(&helper, HELPER).unwrap();
    fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", node.dir.display(), std::env::var("PATH").unwrap());
    let run = |args: &[&str]| {
        let output = CommandOutput::from_output(
            node.command(SKEP).env("PATH", &path).args(args).output().unwrap(),
        );
        output.out + &output.err
    };
    assert!(run(&login).contains("stored by the credential helper"));
    assert!(run(&["pull", "127.0.0.1:5000/app"]).contains("manifest unknown"));
    assert!(run(&["logout", REGISTRY]).contains("Removing login credentials"));
    assert!(run(&["logout", REGISTRY]).contains("Not logged in"));
    run(&login);
}
