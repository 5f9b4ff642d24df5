//! A cluster in which every node has its own disk and project folder, at the same paths.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use crate::busybox::{archive, busybox_archive};
use crate::cluster::{Cluster, task_nodes};
use crate::daemon::crash_recovery::power_cut;
use crate::node::{CommandOutput, Node, quoted_skep, remedies, run_checked};

pub(crate) const PI1: usize = 0;
pub(crate) const PI2: usize = 1;
pub(crate) const PI3: usize = 2;

/// The nodes pi1, pi2, …. In commands and Compose files, `~` stands for the mount point of a node's
/// disk. Commands run in the project folder `~/app`.
pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    /// The node on which commands run.
    pub(crate) manager: usize,
    /// The folder below `~` in which they run.
    pub(crate) folder: &'static str,
    home: String,
}

impl Site {
    /// pi1 is the manager, and the others are workers.
    pub(crate) fn new(count: usize) -> Self {
        Self::from_nodes((0..count).map(|_| Node::start()).collect())
    }

    pub(crate) fn from_nodes(mut nodes: Vec<Node>) -> Self {
        let home = nodes[PI1].dir.join("home").display().to_string();
        fs::create_dir(&home).unwrap();
        for (n, node) in nodes.iter_mut().enumerate() {
            let (disk, text) = (node.dir.join("disk"), node.dir.join("wrapper.txt"));
            fs::create_dir_all(disk.join("app")).unwrap();
            let script = format!(
                "#!/bin/sh\nexec unshare --mount --uts sh -ec 'echo pi{} >/proc/sys/kernel/hostname; \
                 mount --bind {} {home}; cd {home}/${{FOLDER:-app}}; exec \"$0\" \"$@\"' {} \"$@\"\n",
                n + 1,
                disk.display(),
                quoted_skep()
            );
            fs::write(&text, script).unwrap();
            node.stop_daemon();
            node.program = node.dir.join("wrapper");
            // Another process writes the program, so that no thread of this one has it open.
            run_checked(Command::new("install").arg(&text).arg(&node.program));
            node.start_daemon();
        }
        let roles = vec!["worker"; nodes.len() - 1];
        let site = Self {
            cluster: Cluster::from_nodes(nodes).into_swarm(&roles),
            manager: PI1,
            folder: "app",
            home,
        };
        site.load_images();
        site
    }

    /// Loads `plain`, and `db`, which declares `/data` as a `VOLUME`.
    fn load_images(&self) {
        let (dir, tarball) = (&self.node().dir, self.node().dir.join("image.tar"));
        busybox_archive(&tarball, "plain:latest", dir);
        for (name, volumes) in [("plain:latest", json!({})), ("db:latest", json!({"/data": {}}))] {
            let config = json!({
                "Cmd": ["sleep", "1000"], "Env": ["PATH=/bin"], "StopSignal": "SIGKILL",
                "Volumes": volumes,
            });
            archive(&tarball, name, &dir.join("busybox-root"), &config);
            for node in &self.cluster.nodes {
                node.ok(&["image", "load", "-q", "-i", tarball.to_str().unwrap()]);
            }
        }
    }

    pub(crate) fn node(&self) -> &Node {
        &self.cluster.nodes[self.manager]
    }

    pub(crate) fn expand(&self, text: &str) -> String {
        text.replace('~', &self.home)
    }

    /// Where the test finds a node's volume, or its path that starts with `~/`.
    pub(crate) fn path(&self, n: usize, name: &str) -> PathBuf {
        let node = &self.cluster.nodes[n];
        match name.strip_prefix("~/") {
            Some(path) => node.dir.join("disk").join(path),
            None => node.data_root().join("volumes").join(name).join("_data"),
        }
    }

    pub(crate) fn put(&self, n: usize, path: &str, content: &str) {
        let path = self.path(n, path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Writes a Compose file with services that are given as `NAME: KEYS`.
    pub(crate) fn compose_file(&self, services: &[impl AsRef<str>]) {
        let mut text = "volumes: {data: , dta: , logs: , cache: }\nservices:\n".to_owned();
        for service in services {
            let (name, keys) = service.as_ref().split_once(": ").unwrap();
            text += &format!("  {name}: {{restart: always, pull_policy: never, {keys}}}\n");
        }
        self.put(self.manager, "~/app/compose.yaml", &self.expand(&text));
    }

    /// Runs `skep LINE` in a shell, and confirms any question.
    pub(crate) fn try_run(&self, line: &str) -> CommandOutput {
        let (node, script) = (self.node(), format!("exec \"$0\" {}", self.expand(line)));
        let mut command = node.command("timeout");
        command.args(["120", "sh", "-c", &script]).arg(&node.program).stdin(node.input(b"y\n"));
        CommandOutput::from_output(command.env("FOLDER", self.folder).output().unwrap())
    }

    /// Runs each command of a message that starts with `verb`, and those after it.
    #[track_caller]
    pub(crate) fn follow(&self, message: &str, verb: &str) {
        let commands = remedies(message);
        let commands = Vec::from_iter(commands.skip_while(|it| !it.starts_with(verb)));
        assert!(!commands.is_empty(), "no 'skep {verb}' in: {message}");
        commands.into_iter().for_each(|it| _ = self.run(it));
    }

    /// The rows of `check --cluster` about projects and standbys that fail the strict check.
    pub(crate) fn problems(&self) -> String {
        self.problems_in(&["projects", "standbys"])
    }

    /// The same for the warnings of the nodes.
    pub(crate) fn node_problems(&self) -> String {
        self.problems_in(&["node warnings"])
    }

    /// The same for the services.
    pub(crate) fn service_problems(&self) -> String {
        self.problems_in(&["services"])
    }

    fn problems_in(&self, checks: &[&str]) -> String {
        let report = self.try_run("check --cluster --format json").out;
        let report: serde_json::Value = serde_json::from_str(&report).unwrap();
        let rows = report["Checks"].as_array().unwrap().iter();
        let rows = rows
            .filter(|it| it["Problem"] == true && checks.iter().any(|name| it["Check"] == *name));
        Vec::from_iter(rows.map(|it| it["Detail"].as_str().unwrap())).join("\n")
    }

    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> CommandOutput {
        let output = self.try_run(line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output
    }

    /// Returns the error of a command that must fail.
    #[track_caller]
    pub(crate) fn fails(&self, line: &str) -> String {
        let output = self.try_run(line);
        assert_eq!(output.code, 1, "{line}: {output:?}");
        output.err
    }

    /// The first command in a message that starts with `verb` and has `name` as an argument.
    #[track_caller]
    pub(crate) fn remedy(&self, message: &str, verb: &str, name: &str) -> String {
        let name = self.expand(name);
        let mut commands = remedies(message);
        let found = commands.find(|command| {
            command.starts_with(verb) && command.split(' ').any(|word| word == name)
        });
        found.unwrap_or_else(|| panic!("no 'skep {verb}' for {name} in: {message}")).to_owned()
    }

    pub(crate) fn wait_on(&self, service: &str, n: usize) {
        let (name, expected) = (format!("app_{service}"), [self.cluster.id(n)]);
        let is_there = || (task_nodes(self.node(), &name) == expected).then_some(());
        self.node().wait(&format!("{name} runs on pi{}", n + 1), is_there);
    }

    /// Reads a file in the service's container.
    #[track_caller]
    pub(crate) fn read(&self, service: &str, path: &str) -> String {
        self.run(&format!("compose exec -T {service} cat {path}")).out
    }

    pub(crate) fn wait_for_output(&self, line: &str, expected: &str) {
        let is_printed = || (self.try_run(line).out == expected).then_some(());
        self.node().wait(&format!("{line}: {expected}"), is_printed);
    }

    /// Makes pi2 the second of two managers.
    pub(crate) fn promote_second(&self) {
        self.run("node promote pi2");
        self.wait_for_output("node ls --format {{.ManagerStatus}}", "Leader\nReachable\n");
    }

    /// Cuts the power of one of two nodes. Commands then run on the other one.
    pub(crate) fn lose(&mut self, n: usize) {
        power_cut(&mut self.cluster.nodes[n]);
        self.manager = 1 - n;
    }

    pub(crate) fn boot(&mut self, n: usize) {
        self.cluster.reattach_interface(n);
        self.cluster.nodes[n].start_daemon();
    }

    /// Cuts a worker's power, and waits until it is down.
    pub(crate) fn switch_off(&mut self, n: usize) {
        power_cut(&mut self.cluster.nodes[n]);
        self.cluster.wait_state(self.manager, n, "down");
    }
}
