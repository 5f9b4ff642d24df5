//! Builds with Buildah and a mock of Docker. `tests/long/builders/run.sh` runs the real builders.

use std::fs;

use crate::cluster::Cluster;
use crate::node::{CommandOutput, Node, SKEP};
use crate::services::container_names::{inspect, wait_output};
use crate::upgrades::install::script;

const DOCKERFILE: &str = r#"
FROM scratch AS files
COPY busybox /bin/sh
COPY busybox /bin/cat
COPY page /page
CMD ["/bin/sh", "-c", "sleep 1000"]
FROM files AS app
ARG WORD
RUN --mount=type=secret,id=token echo "$WORD $(cat /run/secrets/token)" >/built
FROM files AS variable
ARG WORD
ENV COPY=$WORD
FROM scratch AS wrong
"#;

/// Docker with the containerd store, which keeps only the last image of a tag, and a buildx driver
/// that needs `--load`. An image contains the file that is named after its architecture.
const MOCK_DOCKER: &str = r#"
set -e
id() { sha256sum config | cut -c -64; }
case $* in
version) ;;
'build --help') echo --load ;;
build*)
  for word; do
    case $flag in --platform) arch=${word#*/} ;; --iidfile) echo unknown >"$word" ;; esac
    flag=$word
  done
  case $* in *--load*) ;; *) exit ;; esac
  echo "$arch" >architecture
  tar -cf layer "$arch"
  printf '{"os":"linux","architecture":"%s","rootfs":{"type":"layers","diff_ids":["sha256:%.64s"]}}' \
    "$arch" "$(sha256sum layer)" >config
  echo '[{"Config":"config","Layers":["layer"]}]' >manifest.json ;;
inspect*.Id*) id ;;
inspect*"$(id)") cat architecture ;;
"save $(id)") echo exporting >&2; tar -c manifest.json config layer ;;
*) echo "No such image: $*" >&2; exit 1 ;;
esac"#;

fn write_project(node: &Node, settings: &str) {
    let source = node.dir.join("my source");
    fs::create_dir_all(&source).unwrap();
    fs::copy("/bin/busybox", source.join("busybox")).unwrap();
    let (dir, mut text) =
        (node.dir.display(), "secrets: {token: {environment: TOKEN}}\n".to_owned());
    text += &format!(
        "services:
  web:
    stop_signal: KILL
    deploy: {{mode: global}}
    build: {{context: my source, dockerfile: Appfile, secrets: [token], args: {{WORD: a b}}, {settings}}}"
    );
    let storage =
        format!("[storage]\ndriver = 'vfs'\ngraphroot = '{dir}/graph'\nrunroot = '{dir}/run'\n");
    for (name, text) in [
        ("compose.yaml", &*text),
        ("storage.conf", &storage),
        (".env", "TOKEN=hidden"),
        ("config.json", "{}"),
        ("my source/Appfile", DOCKERFILE),
        ("my source/page", "first"),
    ] {
        fs::write(node.dir.join(name), text).unwrap();
    }
}

fn compose(node: &Node, line: &str, code: i32) -> String {
    let mut command = node.command(SKEP);
    command.args(["compose", "-p", "app"]).args(line.split(' ')).current_dir(&node.dir);
    command.envs([("SKEP_BUILDER", "buildah"), ("BUILDAH_ISOLATION", "chroot")]);
    command
        .env("CONTAINERS_STORAGE_CONF", node.dir.join("storage.conf"))
        .envs([("DOCKER_CONFIG", &node.dir), ("TMPDIR", &node.dir)]);
    let output = CommandOutput::from_output(command.output().unwrap());
    assert_eq!(output.code, code, "{line}: {output:?}");
    output.err
}

#[test]
fn only_a_changed_build_is_loaded_and_rolled_out() {
    let cluster = Cluster::swarm(&["worker"]);
    let (manager, remote) = (&cluster.nodes[0], format!("app_web.{}", cluster.id(1)));
    write_project(manager, "target: app");
    assert!(compose(manager, "up -d --dry-run", 0).contains("Would build image app-web:latest"));
    assert!(compose(manager, "up -d --no-build", 1).contains("omit --no-build"));
    compose(manager, "up -d", 0);
    wait_output(manager, &remote, "cat /built /page", "a b hidden\nfirst");
    assert_eq!(manager.ok(&["secret", "ls", "-q"]), "");
    let task = inspect(manager, &remote, ".Id");
    assert!(!compose(manager, "up -d --pull always", 0).contains("Building"));
    let unchanged = compose(manager, "up -d --build", 0);
    assert!(
        unchanged.contains("Image app-web:latest is up to date") && !unchanged.contains("Loaded"),
        "{unchanged}"
    );
    assert_eq!(inspect(manager, &remote, ".Id"), task);
    let events = compose(manager, "--progress json up -d --build", 0);
    assert!(
        events.lines().all(|it| serde_json::from_str::<serde_json::Value>(it).is_ok()),
        "{events}"
    );
    assert!(events.contains(r#""text":"Building""#) && !events.contains("Recreate"), "{events}");
    // The second change returns to an older image in the builder's cache.
    for page in ["second", "first"] {
        fs::write(manager.dir.join("my source/page"), page).unwrap();
        compose(manager, "build", 0);
        compose(manager, "up -d", 0);
        wait_output(manager, &remote, "cat /page", page);
    }
    write_project(manager, "target: variable");
    let file = manager.dir.join("compose.yaml");
    for word in ["a b", "c"] {
        fs::write(&file, fs::read_to_string(&file).unwrap().replace("a b", word)).unwrap();
        compose(manager, "build", 0);
        let variables = manager.ok(&["image", "inspect", "-f", "{{.Config.Env}}", "app-web"]);
        assert!(variables.contains(&format!("COPY={word}")), "{variables}");
    }
}

#[test]
fn platforms_form_one_image_and_errors_say_what_to_install() {
    let node = Node::swarm();
    write_project(&node, "target: files, platforms: [linux/amd64, linux/arm64]");
    compose(&node, "up -d", 0);
    let platforms =
        node.api("/services/app_web")["Spec"]["TaskTemplate"]["Placement"]["Platforms"].to_string();
    assert!(platforms.contains("amd64") && platforms.contains("arm64"), "{platforms}");
    assert!(compose(&node, "build", 0).contains("is up to date"));

    // No emulator has this name, and the kernel cannot run this shell.
    write_project(&node, "target: app, platforms: [linux/mips64le]");
    fs::write(node.dir.join("my source/busybox"), b"\x7fELF").unwrap();
    assert!(compose(&node, "build", 1).contains("qemu-user-static"));
    let mut command = node.command("env");
    command
        .args(["PATH=/nonexistent", SKEP, "compose", "-p", "app", "build"])
        .current_dir(&node.dir);
    assert!(
        CommandOutput::from_output(command.output().unwrap()).err.contains("apt install buildah")
    );
}

#[test]
fn each_platform_is_exported_before_docker_drops_it() {
    let node = Node::swarm();
    script(&node, &node.dir.join("docker"), MOCK_DOCKER);
    for (step, (platforms, changed_files, exports)) in [
        ("linux/amd64", "amd64 arm64", 1),
        ("linux/amd64, linux/arm64", "", 2),
        ("linux/amd64, linux/arm64", "amd64 arm64", 2),
        ("linux/amd64, linux/arm64", "amd64", 2),
        ("linux/amd64, linux/arm64", "arm64", 2),
        ("linux/amd64, linux/arm64", "", 0),
    ]
    .into_iter()
    .enumerate()
    {
        let text =
            format!("services: {{web: {{build: {{context: ., platforms: [{platforms}]}}}}}}");
        fs::write(node.dir.join("compose.yaml"), text).unwrap();
        for name in changed_files.split_whitespace() {
            fs::write(node.dir.join(name), step.to_string()).unwrap();
        }
        let mut command = node.command("env");
        command.arg(format!("PATH={}:/usr/bin:/bin", node.dir.display()));
        command.args(["SKEP_BUILDER=docker", SKEP, "compose", "-p", "app", "build"]);
        let output = command.env("TMPDIR", &node.dir).current_dir(&node.dir).output().unwrap();
        let output = CommandOutput::from_output(output);
        let found = (output.code, output.err.matches("exporting").count());
        assert_eq!(found, (0, exports), "step {step}: {output:?}");
    }
}

#[test]
fn the_image_of_a_scheduled_job_is_kept_and_can_be_replaced() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    write_project(manager, "");
    let text = "services: {job: {command: /bin/cat /page, x-skep: {schedule: '@yearly'},
        build: {context: my source, dockerfile: Appfile, target: files}}}";
    fs::write(manager.dir.join("compose.yaml"), text).unwrap();
    let abandoned = manager.dir.join("skep-build-killed/image/blobs/sha256");
    fs::create_dir_all(&abandoned).unwrap();
    compose(manager, "up -d", 0);
    assert!(!abandoned.exists());
    let id = manager.ok(&["image", "inspect", "-f", "{{.Id}}", "app-job"]);
    worker.wait("a second copy", || {
        (worker.skep(&["image", "inspect", &id]).code == 0).then_some(())
    });
    // The leader copies no image to a paused node.
    manager.ok(&["node", "update", "--availability", "pause", &cluster.id(1)]);
    for node in [worker, manager] {
        node.ok(&["image", "prune", "-af"]);
        node.wait("the removal", || {
            (node.skep(&["image", "rm", "-f", &id]).code == 0).then_some(())
        });
    }
    assert!(compose(manager, "up -d", 0).contains("Updating service app_job"));
    manager.ok(&["service", "run", "app_job"]);
}

#[test]
fn a_service_is_a_build_context_and_a_tag_rolls_back() {
    let node = Node::swarm();
    write_project(&node, "target: files");
    let file = node.dir.join("compose.yaml");
    let user = "\n  user: {stop_signal: KILL, build: {context: my source, dockerfile_inline: FROM base, \
                additional_contexts: ['base=service:web']}}";
    fs::write(&file, fs::read_to_string(&file).unwrap() + user).unwrap();
    compose(&node, "build user", 0);
    node.ok(&["tag", "app-user", "previous"]);
    fs::write(node.dir.join("my source/page"), "second").unwrap();
    compose(&node, "up -d --build user", 0);
    wait_output(&node, "app_user", "cat /page", "second");
    node.ok(&["tag", "previous", "app-user"]);
    compose(&node, "up -d user", 0);
    wait_output(&node, "app_user", "cat /page", "first");
    let id = node.ok(&["image", "ls", "-q", "previous"]);
    assert_eq!(node.ok(&["run", "--rm", &id, "cat", "/page"]), "first");
}
