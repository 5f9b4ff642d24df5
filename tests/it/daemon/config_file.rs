//! Tests the daemon's configuration file with the commands that read it.

use std::fs;
use std::path::PathBuf;

use crate::node::{CommandOutput, Node, SKEP, run_checked};
use crate::upgrades::install::script;

/// A host with its own copy of the binary, a configuration file and no running daemon.
struct Host {
    node: Node,
    program: PathBuf,
    file: PathBuf,
}

impl Host {
    fn new() -> Self {
        let mut node = Node::start();
        node.stop_daemon();
        let (program, file) = (node.dir.join("skep"), node.dir.join("daemon.json"));
        run_checked(node.command("cp").arg(SKEP).arg(&program));
        Self { node, program, file }
    }

    /// Writes the file with the node's data root on line 2, and `members` from line 3 on.
    fn configure(&self, members: &str) {
        let root = self.node.data_root();
        fs::write(&self.file, format!("{{\n\"data-root\": {root:?},\n{members}\n}}\n")).unwrap();
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        let mut command = self.node.command(&self.program);
        command.env("SKEP_CONFIG_FILE", &self.file).args(args);
        CommandOutput::from_output(command.output().unwrap())
    }

    fn init(&self) -> CommandOutput {
        let root = self.node.exec_root();
        self.run(&["init", "--advertise-addr", "127.0.0.1", "--exec-root", root.to_str().unwrap()])
    }

    fn daemon_pid(&self) -> String {
        fs::read_to_string(self.node.data_root().join("lock")).unwrap()
    }
}

#[test]
fn every_command_shows_the_error_of_a_bad_file() {
    let host = Host::new();
    let missing = host.run(&["daemon", "--validate"]);
    assert!(missing.code == 1 && missing.err.contains("cannot read"), "{missing:?}");
    host.configure(r#""lables": []"#);
    let expected =
        format!("{}:3: \"lables\": unknown key; did you mean \"labels\"?", host.file.display());
    let token = format!("SWMTKN-1-{}-{}", "a".repeat(50), "b".repeat(25));
    for output in [
        host.run(&["daemon", "--validate"]),
        host.node.skep(&["daemon", "--config-file", host.file.to_str().unwrap(), "--validate"]),
        host.init(),
        host.run(&["join", "--token", &token, "127.0.0.1"]),
        host.run(&["check"]),
        host.run(&["upgrade", SKEP]),
        host.run(&["--print-data-root"]),
        // Without --force and without input, this could remove nothing.
        host.run(&["uninstall"]),
    ] {
        assert_eq!(output.code, 1, "{output:?}");
        assert!(output.err.contains(&expected) || output.out.contains(&expected), "{output:?}");
    }
}

#[test]
fn settings_apply_from_init_through_upgrades_to_uninstall() {
    let host = Host::new();
    let node = &host.node;
    let settings = r#""storage-driver": "overlay2", "labels": ["room=attic"], "debug": true,
        "registry-mirrors": ["https://mirror.invalid"], "metrics-addr": "127.0.0.1:9323""#;
    host.configure(settings);
    let warning = "daemon.json:3: \"storage-driver\": ignored";
    let valid = host.run(&["daemon", "--validate"]);
    assert!(valid.out == "configuration OK\n" && valid.err.contains(warning), "{valid:?}");
    assert_eq!(host.run(&["--print-data-root"]).out.trim(), node.data_root().to_str().unwrap());
    let initialized = host.init();
    assert!(initialized.code == 0 && initialized.err.contains(warning), "{initialized:?}");
    let info = node.api("/info");
    assert_eq!(info["DockerRootDir"], node.data_root().to_str().unwrap());
    assert!(info["Labels"][0] == "room=attic" && info["Debug"] == true, "{info}");
    assert_eq!(info["RegistryConfig"]["Mirrors"][0], "https://mirror.invalid/");
    assert!(info["Warnings"].to_string().contains("storage-driver"), "{info}");
    assert!(node.ok(&["check"]).contains(warning));
    let listeners = run_checked(node.command("ss").arg("-ltn")).stdout;
    assert!(String::from_utf8_lossy(&listeners).contains("127.0.0.1:9323"));

    let pid = host.daemon_pid();
    let assert_refused = |binary: &str, reason: &str| {
        let refused = host.run(&["upgrade", binary]);
        assert!(refused.code == 1 && refused.err.contains(reason), "{refused:?}");
        assert_eq!(host.daemon_pid(), pid, "the daemon must keep running");
    };
    let other = node.dir.join("other");
    let answers = "--version) echo skep version 9;; --feature-level) echo 99;;";
    script(node, &other, &format!("case $1 in {answers} *) echo obsolete key >&2; exit 1;; esac"));
    assert_refused(other.to_str().unwrap(), "nothing was changed: obsolete key");
    host.configure(r#""debug": 1"#);
    assert_refused(SKEP, "daemon.json:3: \"debug\": expected true or false");
    fs::write(&host.file, format!("{{\"data-root\": {:?}}}", node.dir.join("moved"))).unwrap();
    assert_refused(SKEP, "but would restart with");

    host.configure(r#""labels": ["room=cellar"]"#);
    let text = fs::read(&host.file).unwrap();
    let upgraded = host.run(&["upgrade", SKEP]);
    assert_eq!(upgraded.code, 0, "{upgraded:?}");
    assert_eq!(node.api("/info")["Labels"][0], "room=cellar");
    let uninstalled = host.run(&["uninstall", "--force"]);
    assert!(uninstalled.code == 0 && !node.data_root().exists(), "{uninstalled:?}");
    assert_eq!(fs::read(&host.file).unwrap(), text);
}
