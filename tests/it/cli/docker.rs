//! Checks that the Docker CLI and skep give the same output and exit code on one real node.
//!
//! Each table line is one command. Arguments are separated by spaces, and `~` is a space inside an
//! argument. [`KNOWN_DIFFERENCES`] lists the deliberate differences and their reasons.

use std::time::{Duration, Instant};

use crate::budgets::sample;
use crate::client::Docker;
use crate::node::without_rpc_prefix;
use crate::node::{CommandOutput, Node};

/// Read-only commands whose output must be identical.
const READ_ONLY_COMMANDS: &str = "
node ls
node ls -q
node ls --format {{.Hostname}}~{{.Self}}~{{.ManagerStatus}}
node ls --format table~{{.ID}}\\t{{.TLSStatus}}
node ls -f role=worker
node ls -f role=manager
node ls -f bogus=1
node ls -f role
node inspect self
node inspect --pretty self
node inspect --format pretty self
node inspect -f {{.Status.State}}~{{.Spec.Role}} self
node inspect -f {{.ManagerStatus.Leader}}~{{.Status.Message}} self
node inspect missing
node inspect self missing
node inspect --pretty missing
node inspect --pretty self missing
node ps
node ps self
node ps -q
node ps --format {{.Name}} self
node ps missing
service ls
service ls -q
service ls -fname=we -q
service ls --filter name=we
service ls -f mode=global
service ls -f label=x
service ls -f label=x=y
service ls -f bogus=1
service ls -f bogus
service ls --format table
service ls --format table~{{.Name}}\\t{{.Ports}}
service ls --format table~{{json~.Name}}\\t{{upper~.Mode}}
service ls --format {{.Name}}:~{{upper~.Mode}}~{{.Replicas}}
service ls --format {{range~.}}
service ls --format {{foo~.ID}}
service ls -q --format {{.Name}}
service ls -q --format table
service ps web every
service ps -q web
service ps -q --no-trunc web
service ps --no-trunc big
service ps --no-resolve web
service ps --format {{.Name}}~{{.DesiredState}}~{{.Image}} web
service ps --format table~{{.ID}}\\t{{.Node}} web
service ps --filter=node=self web
service ps -f name=web.1 web
service ps -f desired-state=running web
service ps -f desired-state=bogus web
service ps -f node=missing web
service ps -f bogus=1 web
service ps web missing
service ps missing
service ps missing gone
service inspect web every big
service inspect --pretty web
service inspect --pretty every
service inspect --pretty big
service inspect --pretty web every
service inspect -f {{.ID}} web every
service inspect -f {{.Spec.Name}}~{{json~.Spec.Labels}} every
service inspect -f {{range~.Endpoint.Ports}}{{.TargetPort}};{{end}} web
service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Env}} every
service inspect -f {{.Spec.Mode.Replicated.Replicas}} web
service inspect -f {{len~.Endpoint.Ports}} web
service inspect -f {{index~.Spec.Labels~\"x\"}} every
service inspect -f {{println~.ID}} web
service inspect -f {{range~$k,~$v~:=~.Spec.Labels}}{{$k}}={{$v}}{{\"\\n\"}}{{end}}\\n every
service inspect -f {{printf~\"%-5s|%03d\"~.Spec.Name~7}} web
service inspect -f {{if~.UpdateStatus}}yes{{else}}no{{end}} web
service inspect -f {{if~.Spec.Mode.Global}}yes{{else}}no{{end}} every
service inspect -f {{if~.Spec.TaskTemplate.Resources.Limits}}yes{{else}}no{{end}} every
service inspect -f {{.Spec.UpdateConfig.Delay}}~{{.Spec.TaskTemplate.ContainerSpec.StopGracePeriod}} big
service inspect -f {{.CreatedAt}}~{{json~.CreatedAt}} web
service inspect -f {{.Endpoint.Ports}}~{{.Spec.TaskTemplate.ContainerSpec.Sysctls}} every
service inspect -f {{print~.Spec.Name~\"=\"~.ID}}~{{title~\"hello~world\"}}~{{printf~\"%05d\"~-7}} web
service inspect -f {{truncate~.ID~5}}~{{slice~.ID~1~3}}~{{pad~.Spec.Name~1~2}}|{{lt~1~2}} web
service inspect -f pretty web
service inspect missing
service inspect web missing
service inspect missing gone
service inspect --pretty missing
service inspect --pretty web missing
service inspect --pretty -f x web
service logs every
service logs -t every
service logs --tail 1 every
service logs -t -n 1 --no-task-ids every
service logs --no-trunc every
service logs --no-resolve every
service logs --details every
service logs --raw every
service logs --tail x every
service logs missing
network ls -f name=^ingress$
network ls -f name=^ngress
network ls --format {{.Name}}~{{.Label~\"x\"}}
volume ls --format table~{{.Name}}\\t{{.Label~\"a.b-c\"}}
info -f {{.Swarm.Nodes}}~{{.Swarm.Managers}}
";

/// Commands that change state or are rejected, run by each client in turn.
const MUTATING_COMMANDS: &str = "
service scale -d web=3 talk=2
service scale -d missing=1 web=2
service scale every=1
service scale -d web=x
service scale -d web=-1
service scale -d web=1=2
service update -d --env-add=C=3 --publish-rm=8081 web
service update -d --replicas=1 every
service update missing
service inspect -f {{json~.Spec.TaskTemplate.ContainerSpec.Env}} web
service rollback -d web
service rollback missing
service create -d --name web skep/hello
service create -d --name a~b skep/hello
service create -d --mode bogus skep/hello
service create -d --mode global --replicas 2 skep/hello
service create -d -p 80:80 --no-resolve-image skep/hello
service create -d --constraint foo --no-resolve-image skep/hello
service create -d --limit-memory 1 --no-resolve-image skep/hello
service create -d --endpoint-mode bogus --no-resolve-image skep/hello
service create -d --env-file /missing skep/hello
service create -d Bad/Image
service rm missing gone
service rm own-a missing
swarm init
swarm leave
";

/// Command lines that never reach the daemon.
const USAGE: &str = "
node ls extra
node ls --nope
node inspect
service ls extra
service ls -z
service ps
service inspect
service logs
service logs a b
service scale --nope
service update
service update a b
service update -d --nope web
service update -d --env-add
service update -d --replicas x web
service rollback
service rm
service create
service create --name
service create -d --replicas x skep/hello
service create -d -p 99999:80 skep/hello
service create -d -p abc skep/hello
service create -d -p mode=bogus,target=80 skep/hello
service create -d --limit-memory x skep/hello
service create -d --limit-cpu x skep/hello
service create -d --restart-delay x skep/hello
service create -d --mount type=bogus,dst=/x skep/hello
service create -d --mount x skep/hello
service create -d --ulimit x skep/hello
service create -d --host x skep/hello
service create -d --placement-pref x skep/hello
";

/// Commands with JSON output. Values are compared, ignoring escaping and field order.
const JSON: &str = "
node ls --format {{json~.}}
node inspect -f {{json~.}} self
node inspect -f {{json~.Description}} self
service ls --format {{json~.}}
service ps --format {{json~.}} web
service inspect -f {{json~.}} big
service inspect -f {{json~.Spec.TaskTemplate}} big
service inspect -f {{json~.Endpoint}} web
";

/// Deliberate differences: the command, skep's exit code, part of its output, and the reason.
const KNOWN_DIFFERENCES: &[(&str, i32, &str, &str)] = &[
    (
        "service ls --format json",
        0,
        "\"Name\":\"web\"",
        "as Docker 23 and later do; earlier ones print the literal `json`",
    ),
    ("service ps --format json web", 0, "\"Name\":\"web.1\"", "as above"),
    ("node ls --format json", 0, "\"Self\":true", "as above"),
    (
        "service ls --format {{.Nope}}",
        1,
        "can't evaluate field Nope",
        "Docker adds the names of its Go types",
    ),
    ("node ls --format {{.Nope}}", 1, "can't evaluate field Nope", "as above"),
    ("service inspect -f {{.Nope}} web", 1, "can't evaluate field Nope", "as above"),
    (
        "service inspect -f {{.Spec.Mode}} web",
        0,
        "map[Replicated:map[Replicas:2]]",
        "templates are filled from JSON; Docker prints the address of a pointer",
    ),
    (
        "node inspect --pretty -f x self",
        1,
        "--format is incompatible with human friendly format",
        "Docker rejects this for services but ignores the format for nodes",
    ),
    (
        "service scale -d web",
        1,
        "Usage:  skep service scale [OPTIONS] SERVICE=REPLICAS",
        "Docker's usage line leaves its options out",
    ),
    ("service scale", 1, "\"skep service scale\" requires at least 1 argument.", "as above"),
    ("service scale -d web=", 1, "Invalid scale specifier 'web='.", "as Docker 26 and later do"),
    ("service scale -d =1", 1, "Invalid scale specifier '=1'.", "as above"),
    (
        "service create --replica 2 skep/hello",
        125,
        "Did you mean --replicas?",
        "skep also suggests the closest flag",
    ),
    ("service lss", 1, "Did you mean 'ls'?", "Docker 20 prints the help of the group"),
    ("nope", 1, "skep: unknown command: skep nope", "matches the wording of Docker 28"),
    (
        "service create -d --dns x skep/hello",
        125,
        "IP address is not correctly formatted: x",
        "matches the wording of Docker 28",
    ),
    (
        "service create -d --network missing skep/hello",
        1,
        "network missing not found",
        "matches the wording of Docker 28",
    ),
];

/// How long to retry a comparison. During the first minute ages are shown in seconds, and with
/// several tasks one may always change between the two runs.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(90);

/// Rounds ages down to ten seconds, because the two clients do not run at the same instant.
fn round_ages(text: &str) -> String {
    (1..10).fold(text.to_owned(), |text, digit| {
        text.replace(&format!("{digit} seconds ago"), "0 seconds ago")
    })
}

/// Both clients and their node.
struct Clients {
    node: Node,
    docker: Docker,
    /// Whether errors are compared too. Docker 28 reworded its usage and not-found errors; skep
    /// matches earlier versions.
    compare_stderr: bool,
}

impl Clients {
    /// Starts a node with services to inspect.
    fn start() -> Self {
        let node = Node::swarm();
        let docker = Docker::on(&node);
        let version = docker.ok(&["version", "--format", "{{.Client.Version}}"]);
        let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        let compare_stderr = major.unwrap_or_else(|| panic!("no version: {version}")) < 28;
        let clients = Self { node, docker, compare_stderr };
        for create in [
            "--name web --replicas=2 -p80:8080 -p81:8081 -p 53:53/udp skep/hello",
            "--name=every --mode global -eA=1 -e B=2 -lx=y --label z skep/hello",
            "--name big --limit-memory=64m --limit-cpu=.5 --reserve-memory 32m --mount \
             type=tmpfs,dst=/t --mount type=volume,src=vol,dst=/v --constraint node.role==manager \
             --placement-pref spread=node.labels.x --replicas-max-per-node 4 -w/ -u1 \
             --update-delay=1m30s --update-max-failure-ratio .1 --cap-add=NET_ADMIN --cap-drop ALL \
             --ulimit=nofile=100:200 --log-driver json-file --log-opt=max-size=1m --log-opt \
             max-file=3 --hostname h --stop-grace-period 3s --stop-signal SIGTERM --restart-condition \
             on-failure --restart-max-attempts 3 --host a:1.2.3.4 --dns 1.1.1.1 --group 3 \
             --read-only --limit-pids 100 --sysctl net.core.somaxconn=10 --init skep/hello",
            "--name talk --log-driver json-file skep/hello",
            "--name own-a skep/hello",
            "--name own-b skep/hello",
        ] {
            let create = create.split_whitespace();
            let line: Vec<&str> =
                ["service", "create", "-d", "-q"].into_iter().chain(create).collect();
            clients.node.ok(&line);
        }
        clients.node.wait_running("web", 2);
        clients.node.wait_running("every", 1);
        clients.node.wait("the log of every", || {
            let output = clients.node.skep(&["service", "logs", "every"]);
            output.err.contains("listens on port 80").then_some(())
        });
        clients
    }

    /// Runs a line with both clients, replacing Docker's program name with skep's. Docker uses
    /// `own-b` in place of `own-a`.
    fn run(&self, line: &str) -> (CommandOutput, CommandOutput) {
        let theirs = line.replace("own-a", "own-b");
        let split_args = |line: &str| -> Vec<String> {
            line.split(' ').map(|arg| arg.replace('~', " ")).collect()
        };
        let (ours, theirs) = (split_args(line), split_args(&theirs));
        let mut ours = self.node.skep(&ours.iter().map(String::as_str).collect::<Vec<_>>());
        let mut theirs = self.docker.run(&theirs.iter().map(String::as_str).collect::<Vec<_>>());
        for text in [&mut ours.out, &mut ours.err, &mut theirs.out, &mut theirs.err] {
            *text = round_ages(&text.replace("docker", "skep"));
        }
        if line.contains("own-a") {
            for text in [&mut theirs.out, &mut theirs.err] {
                *text = text.replace("own-b", "own-a");
            }
        }
        (ours, theirs)
    }

    fn outputs_match(&self, (ours, theirs): &(CommandOutput, CommandOutput)) -> bool {
        let stderr_matches = !self.compare_stderr || ours.err == without_rpc_prefix(&theirs.err);
        stderr_matches && ours.out == theirs.out && ours.code == theirs.code
    }

    /// Retries until both clients agree, because an age may change between the two runs.
    fn run_until_equal(
        &self,
        line: &str,
        agree: impl Fn(&(CommandOutput, CommandOutput)) -> bool,
    ) -> (CommandOutput, CommandOutput) {
        let start = Instant::now();
        loop {
            let output = self.run(line);
            if agree(&output) || start.elapsed() > COMPARE_TIMEOUT {
                return output;
            }
        }
    }

    /// Compares a [`sample`] of the lines of a table.
    fn compare(&self, table: &str, step: usize, retry: bool) {
        let mut mismatches = Vec::new();
        for line in sample(step, table.lines().filter(|line| !line.is_empty())) {
            let output = if retry {
                self.run_until_equal(line, |output| self.outputs_match(output))
            } else {
                self.run(line)
            };
            if !self.outputs_match(&output) {
                let (ours, theirs) = output;
                mismatches.push(format!("{line}\n  ours:   {ours:?}\n  theirs: {theirs:?}"));
            }
        }
        assert!(mismatches.is_empty(), "{} differ:\n{}", mismatches.len(), mismatches.join("\n"));
    }
}

#[test]
fn read_only_commands_match_docker() {
    let clients = Clients::start();
    clients.compare(READ_ONLY_COMMANDS, 4, true);
    clients.compare(USAGE, 4, false);
    let values = |output: &CommandOutput| -> Vec<serde_json::Value> {
        let line =
            |line: &str| serde_json::from_str(line).unwrap_or_else(|err| panic!("{err}: {line}"));
        output.out.lines().map(line).collect()
    };
    for line in JSON.lines().filter(|line| !line.is_empty()) {
        let output = clients.run_until_equal(line, |output| values(&output.0) == values(&output.1));
        assert_eq!(values(&output.0), values(&output.1), "{line}");
        assert!(!output.0.out.is_empty() && output.0.code == 0, "{line}: {output:?}");
    }
}

#[test]
fn mutating_commands_match_docker() {
    let clients = Clients::start();
    clients.compare(MUTATING_COMMANDS, 1, false);
}

#[test]
fn deliberate_differences_are_as_listed() {
    let clients = Clients::start();
    for (line, code, part, reason) in KNOWN_DIFFERENCES {
        let (ours, theirs) = clients.run(line);
        assert_eq!(ours.code, *code, "{line}: {ours:?}");
        assert!(format!("{}{}", ours.out, ours.err).contains(part), "{line} ({reason}): {ours:?}");
        let same_code =
            theirs.code == *code || line.contains("{{.Nope}}") || line.contains("--pretty -f");
        assert!(same_code, "{line}: {theirs:?}");
    }
    // A command group without a subcommand prints its help, but not to stdout.
    for group in ["service", "node", "swarm"] {
        let (ours, theirs) = clients.run(group);
        assert_eq!((&*ours.out, ours.code), (&*theirs.out, theirs.code), "{group}");
        assert!(ours.err.contains(&format!("Usage:  skep {group} COMMAND\n")), "{ours:?}");
    }
}

#[test]
fn convergence_output_matches_docker() {
    let clients = Clients::start();
    for (line, first, progress) in [
        ("service scale own-a=2", "own-a scaled to 2", "overall progress: 2 out of 2 tasks"),
        ("service update --env-add A=1 own-a", "own-a", "overall progress: 2 out of 2 tasks"),
        (
            "service rollback own-a",
            "own-a",
            "overall progress: rolling back update: 2 out of 2 tasks",
        ),
    ] {
        let (ours, theirs) = clients.run(line);
        for output in [&ours, &theirs] {
            assert_eq!(
                (output.out.lines().next(), output.code),
                (Some(first), 0),
                "{line}: {output:?}"
            );
            let last = output.out.lines().next_back().unwrap_or_default();
            // Docker names the service since 27.
            let final_lines = ["verify: Service own-a converged", "verify: Service converged"];
            assert!(final_lines.contains(&last), "{line}: {output:?}");
            assert!(output.out.contains(progress), "{line}: {output:?}");
        }
        assert!(ours.out.ends_with("verify: Service own-a converged\n"), "{line}: {ours:?}");
    }
}
