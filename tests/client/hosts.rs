//! Which daemon and which builder the client uses.

use std::fs;

use crate::laptop::{Laptop, assert_fails, output};

#[test]
fn commands_for_a_node_say_where_to_run_them() {
    let laptop = Laptop::new();
    for (args, name) in [
        ("check", "check"),
        ("daemon", "daemon"),
        ("demo", "demo"),
        ("init", "init"),
        ("-H unix:///missing/skep.sock init", "init"),
        ("system enable", "system enable"),
        ("system shutdown --if-stopping", "system shutdown --if-stopping"),
        ("uninstall", "uninstall"),
        ("upgrade new-binary", "upgrade FILE"),
    ] {
        let expected = format!(
            "'skep {name}' acts on the machine that runs it, but this is the client-only build of \
             skep: log in to a Linux node and run it there"
        );
        assert_fails(&mut laptop.skep(args), &expected);
    }
}

#[test]
fn a_project_can_be_checked_without_a_node() {
    let laptop = Laptop::new();
    laptop.write("compose.yaml", "name: shop\nservices: {web: {image: nginx}}\n");
    assert_eq!(output(&mut laptop.skep("compose config --services")), "web\n");
    assert_fails(&mut laptop.skep("node ls"), "Set SKEP_HOST=ssh://USER@NODE");
}

#[test]
fn the_most_specific_setting_chooses_the_node() {
    let laptop = Laptop::new();
    for name in ["current", "variable", "flag"] {
        laptop.create_context(name, &format!("ssh://{name}.invalid"));
    }
    laptop.use_context("current");
    let variables = [
        ("DOCKER_CONTEXT", "variable"),
        ("DOCKER_HOST", "ssh://docker.invalid"),
        ("SKEP_HOST", "ssh://skep.invalid"),
    ];
    // The laptop has no ssh, so the error names the chosen address.
    for (count, args, node) in [
        (0, "node ls", "current"),
        (1, "node ls", "variable"),
        (2, "node ls", "docker"),
        (3, "node ls", "skep"),
        (3, "--context flag node ls", "flag"),
        (3, "-c flag node ls", "flag"),
        (3, "-H ssh://host.invalid node ls", "host"),
    ] {
        let mut command = laptop.skep(args);
        assert_fails(command.envs(variables.into_iter().take(count)), &format!("at ssh://{node}."));
    }
    assert_fails(
        &mut laptop.skep("-c flag -H ssh://host.invalid ps"),
        "either --host or --context",
    );
    assert_fails(&mut laptop.skep("-c gone ps"), "context \"gone\" does not exist");
}

#[test]
fn the_laptops_own_docker_is_used_only_by_name() {
    let laptop = Laptop::new();
    let host = laptop.serve(|request| request.respond("", b"{\"Name\": \"desktop\"}"));
    laptop.create_context("desktop-linux", &host);
    laptop.use_context("desktop-linux");
    assert_fails(&mut laptop.skep("system prune --force"), "no node is named");
    assert_fails(laptop.skep("system prune --force").env("DOCKER_HOST", &host), "no node is named");
    assert_eq!(output(&mut laptop.skep("-c desktop-linux info --format {{.Name}}")), "desktop\n");
}

#[test]
fn a_build_uses_the_laptops_docker_while_the_current_context_is_the_cluster() {
    let laptop = Laptop::new();
    laptop.create_context("cluster", "ssh://node.invalid");
    laptop.create_context("colima", "unix:///stopped.sock");
    laptop.create_context("desktop-linux", "unix:///desktop.sock");
    laptop.use_context("cluster");
    laptop.install(
        "docker",
        r#"case $1:$DOCKER_CONTEXT in
version:) echo 'Server: skep' ;;
version:desktop-linux) echo 'Server: Docker Desktop' ;;
build:*) echo "$DOCKER_CONTEXT" >built && exit 1 ;;
*) exit 1 ;;
esac"#,
    );
    laptop
        .write("compose.yaml", "name: shop\nservices: {web: {build: ., platform: linux/amd64}}\n");
    laptop.write("Dockerfile", "FROM scratch\n");
    let host = laptop.serve(|request| {
        let is_list = ["GET /nodes", "GET /services", "GET /images/json"]
            .iter()
            .any(|it| request.line.starts_with(it));
        request.respond("", if is_list { b"[]" } else { b"{}" });
    });
    assert_fails(laptop.skep("compose build").env("SKEP_HOST", host), "docker failed");
    assert_eq!(fs::read_to_string(laptop.home.join("built")).unwrap(), "desktop-linux\n");
}
