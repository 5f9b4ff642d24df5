//! `secret` and `config` on a real node: skep's CLI, Docker's CLI and the API.

use expect_test::expect_file;
use serde_json::{Value, json};

use crate::client::Docker;
use crate::node::{CommandOutput, Node, run_checked};

/// Commands for both clients. `~` is a space within a word, and standard input follows ` < `.
const SESSION: &str = "
secret create db_pass - < s3cr3t
secret create db_pass - < s3cr3t
secret create bad~name - < x
secret create db_ - < x
secret create -l a=b -l c --template-driver golang db_pass10 - < x
secret create db_pass2 - < x
secret create
secret create a b c
secret ls --format {{.Name}}|{{.Driver}}|{{.Label~\"a\"}}
secret ls -f label=a=b -f name=db --format table~{{.Name}}\\t{{.Driver}}\\t{{.ID}}
secret ls -f name=none
secret ls -f bogus=1
secret inspect db_pass db_pass10
secret inspect --pretty db_pass db_pass10
secret inspect nope
config create --label a=b web_conf - < listen 80;
config create web_conf - < listen 80;
config ls -q
config ls -f name=none
config inspect --pretty web_conf
config inspect web_conf
config inspect -f {{printf~\"%s\"~.Spec.Data}}~{{json~.Spec.Data}} web_conf
service create -d --name sc --replicas 0 --no-resolve-image --secret nope skep/hello
service create -d --name sc --replicas 0 --no-resolve-image --init --secret db_pass \
--secret source=db_pass,target=other,uid=3,gid=4,mode=0400 \
--config source=web_conf,target=/etc/web.conf skep/hello
service inspect -f {{range~.Spec.TaskTemplate.ContainerSpec.Secrets}}{{.File.Name}}:{{.File.UID}}:{{.File.GID}};{{end}} sc
service inspect --pretty sc
secret rm db_pass
config rm web_conf
service update -d --secret-rm db_pass --secret-add src=db_pass2,target=db_pass --config-rm web_conf sc
service inspect -f {{range~.Spec.TaskTemplate.ContainerSpec.Secrets}}{{.SecretName}}:{{.File.Name}};{{end}} sc
secret rm db_pass
service rm sc
secret rm db_pass db_pass2 db_pass10
config rm web_conf nope
";

/// Replaces IDs, times and versions, which differ between runs.
fn normalise(text: &str) -> String {
    let word = |word: &str| {
        let bare = word.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
        let is_id = bare.len() == 25 && bare.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if is_id { word.replace(bare, "<id>") } else { word.to_owned() }
    };
    let line = |line: &str| {
        let varying = ["At\": ", "\"Index\": ", "ated at:"];
        match varying.iter().find_map(|mark| Some(line.find(mark)? + mark.len())) {
            Some(end) => format!("{}…\n", &line[..end]),
            None => line.split_inclusive([' ', '\t', '"']).map(word).collect(),
        }
    };
    text.replace("docker", "skep").split_inclusive('\n').map(line).collect()
}

fn transcript(with_errors: bool, run: impl Fn(&[&str], &[u8]) -> CommandOutput) -> String {
    let mut all = String::new();
    for line in SESSION.lines().skip(1) {
        let (command, input) = line.split_once(" < ").unwrap_or((line, ""));
        let args: Vec<String> = command.split(' ').map(|word| word.replace('~', " ")).collect();
        let output = run(&args.iter().map(String::as_str).collect::<Vec<_>>(), input.as_bytes());
        all += &format!("$ {line}\n{}", normalise(&output.out));
        for line in normalise(&output.err).lines().filter(|_| with_errors) {
            all += &format!("[stderr] {line}\n");
        }
        all += &format!("[rc={}]\n\n", output.code);
    }
    all
}

#[test]
fn both_clients_manage_secrets_and_configs_alike() {
    let node = Node::swarm();
    let ours = transcript(true, |args, input| node.skep_with_input(args, input));
    expect_file!["../../data/cli/secret-config.txt"].assert_eq(&ours);
    let docker = Docker::on(&node);
    // Docker 28 reworded its client-side errors.
    let version = docker.ok(&["version", "--format", "{{.Client.Version}}"]);
    let with_errors = version.as_str() < "28";
    let theirs = transcript(with_errors, |args, input| {
        CommandOutput::from_output(
            docker.command(args).stdin(node.input(input)).output().expect("docker"),
        )
    });
    let theirs = crate::node::without_rpc_prefix(&theirs);
    let ours = ours.lines().filter(|line| with_errors || !line.starts_with("[stderr]"));
    for (ours, theirs) in String::from_iter(ours.flat_map(|it| [it, "\n"]))
        .split("\n\n$ ")
        .zip(theirs.split("\n\n$ "))
    {
        // Docker's CLI sends a service's secrets in random order, and they read back that way.
        let parts = |text: &str| {
            let mut parts: Vec<_> = text.split(['\n', ';']).map(str::to_owned).collect();
            if text.starts_with("service inspect") {
                parts.sort();
            }
            parts
        };
        assert_eq!(parts(ours), parts(theirs));
    }
}

/// Posts `body`, and returns the response's body followed by its status.
fn post(node: &Node, path: &str, body: &Value) -> String {
    let mut curl = node.command("curl");
    curl.args(["-s", "-w", "%{http_code}", "-H", "Content-Type: application/json", "-d", "@-"]);
    curl.arg("--unix-socket").arg(node.socket()).arg(format!("http://localhost{path}"));
    let output = run_checked(curl.stdin(node.input(body.to_string().as_bytes())));
    String::from_utf8_lossy(&output.stdout).replace('\n', "")
}

#[test]
fn the_api_enforces_limits_and_never_returns_a_secret() {
    let node = Node::swarm();
    for (kind, limit) in [("secret", 512_000), ("config", 1_024_000)] {
        let output = node.skep_with_input(&[kind, "create", "big", "-"], &vec![0xff; limit - 1]);
        assert_eq!(output.code, 0, "{output:?}");
        let rule = format!("{kind} data must be larger than 0 and less than {limit} bytes");
        assert!(node.fails(&[kind, "create", "endless", "/dev/zero"]).err.contains(&rule));
        let data = skep_base::base64::encode(&vec![0; limit]);
        let refused = post(&node, &format!("/{kind}s/create"), &json!({"Name": "x", "Data": data}));
        assert!(refused.contains(&rule) && refused.ends_with("400"), "{refused}");
    }
    let data = "aHVudGVyMg==";
    assert!(post(&node, "/secrets/create", &json!({"Name": "key", "Data": data})).ends_with("201"));
    let version = || node.api("/secrets/key")["Version"]["Index"].clone();
    let (first, golang) = (version(), json!({"Name": "golang"}));
    let (create, compare) = ("/secrets/create", "/skep/secrets/key/compare");
    let update = &*format!("/secrets/key/update?version={first}");
    assert_eq!(post(&node, update, &json!({"Name": "key", "Data": data})), "200");
    assert_eq!(version(), first, "an update that changes nothing writes nothing");
    for (path, body, part, status) in [
        (create, json!(data), "a value of the wrong type at line 1", "400"),
        (create, json!({"Name": "x", "Labels": data}), "a value of the wrong type", "400"),
        (create, json!({"Name": "x", "Data": "hunter2!"}), "not base64", "400"),
        (create, json!({"Name": "key", "Data": data}), "already exists", "409"),
        (create, json!({"Name": "x", "Driver": {"Name": "vault"}}), "secret drivers", "501"),
        (create, json!({"Name": "x", "Templating": {"Name": "j2"}}), "template driver", "400"),
        (compare, json!({"Data": data}), "{\"Equal\":true}", "200"),
        (compare, json!({"Data": "eA=="}), "{\"Equal\":false}", "200"),
        (compare, json!({"Data": data, "Templating": golang}), "{\"Equal\":false}", "200"),
        ("/skep/secrets/nope/compare", json!({}), "secret nope not found", "404"),
        (update, json!({"Name": "key", "Data": "eA=="}), "only updates to Labels", "400"),
        (update, json!({"Name": "other"}), "only updates to Labels", "400"),
        (update, json!({"Name": "key", "Labels": {"a": "b"}}), "", "200"),
        (update, json!({"Name": "key", "Labels": {"a": "b"}}), "out of sequence", "500"),
    ] {
        let response = post(&node, path, &body);
        assert!(response.contains(part) && response.ends_with(status), "{body}: {response}");
        assert!(!response.contains(data) && !response.contains("hunter2"), "{response}");
    }
    assert_eq!(node.api("/secrets/key")["Spec"], json!({"Name": "key", "Labels": {"a": "b"}}));
    let exposed = node.api("/secrets").to_string() + &node.daemon_log();
    assert!(!exposed.contains(data) && !exposed.contains("hunter2"), "{exposed}");

    let run = |line: &str| node.skep(&line.split(' ').collect::<Vec<_>>());
    run("service create -d --name s --replicas 0 --secret key --secret big skep/hello");
    let output = run("service update -d --secret-add src=big,target=key --config-rm typo s");
    assert_eq!(output.err, "warning: the service has no config typo to remove\n");
    let pretty = run("service inspect --pretty s").out;
    assert!(
        pretty.contains("Secrets:\n Target:\tkey\n  Source:\tbig\n Target:\tbig\n"),
        "{pretty}"
    );
}
