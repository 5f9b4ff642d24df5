//! From the text of a Compose file to specs and diagnostics.

use std::io;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use skep_model::dependency::Condition;

use super::translate;
use crate::diagnostic::Diagnostics;
use crate::load::{Need, Options, load};
use crate::project::Files;
use crate::stack::{Defaults, Stack};

/// A project in `/srv/shop` with this Compose file.
struct Directory<'a>(&'a str);

impl Files for Directory<'_> {
    fn read(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>> {
        match path.to_str().unwrap() {
            "/srv/shop/compose.yaml" => Ok(self.0.into()),
            "/srv/shop/key.txt" | "/srv/shop/run.sh" => Ok(b"from a file".into()),
            "/srv/shop/empty" => Ok(Vec::new()),
            "/srv/shop/large" => Ok(vec![0; limit + 1]),
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn is_executable(&self, path: &Path) -> bool {
        path == Path::new("/srv/shop/run.sh")
    }
}

fn run(text: &str) -> (Stack, Diagnostics) {
    run_with(text, Defaults::Swarm)
}

fn run_with(text: &str, defaults: Defaults) -> (Stack, Diagnostics) {
    let variables = [("HOME", "/home/pi"), ("TOKEN", "from a variable")];
    let options = Options {
        working_directory: PathBuf::from("/srv/shop"),
        environment: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        ..Options::default()
    };
    let (project, diagnostics) = load(&options, &Directory(text));
    assert_eq!(diagnostics.errors, [], "{text}");
    translate(&project.unwrap(), &Directory(text), defaults)
}

/// The service `start_web` with these keys, after the top-level keys that follow a `|`.
fn file(keys: &str) -> String {
    let (keys, top) = keys.split_once(" | ").unwrap_or((keys, ""));
    format!("services:\n  web: {{image: app, {keys}}}\n{top}")
}

fn spec(stack: &Stack, name: &str) -> Value {
    serde_json::to_value(&stack.services.iter().find(|it| it.spec.name == name).unwrap().spec)
        .unwrap()
}

/// Each case has service keys, a JSON pointer below `base`, and the expected value.
fn check(base: &str, cases: &[(&str, &str, Value)]) {
    for (keys, pointer, expected) in cases {
        let (stack, diagnostics) = run(&file(keys));
        assert_eq!([diagnostics.errors, diagnostics.warnings].concat(), [], "{keys}");
        let spec = spec(&stack, "shop_web");
        assert_eq!(
            spec.pointer(&format!("{base}/{pointer}")).unwrap_or(&Value::Null),
            expected,
            "{keys}"
        );
    }
}

#[test]
fn a_failover_delay_becomes_a_label_and_leaves_on_disconnect_alone() {
    let keys = "volumes: [a:/a] | volumes: {a: {x-skep: {standby: {failover_after: 2m}}}}";
    check(
        "",
        &[
            (keys, "Deployment/FailoverAfter", json!(120_000_000_000_u64)),
            (keys, "TaskTemplate/OnDisconnect", Value::Null),
        ],
    );
}

#[test]
fn container_keys() {
    let device =
        json!([{"PathOnHost": "/dev/a", "PathInContainer": "/dev/b", "CgroupPermissions": "r"}]);
    let ulimits =
        json!([{"Name": "core", "Soft": 0, "Hard": 0}, {"Name": "nofile", "Soft": 0, "Hard": 2}]);
    let health =
        json!({"Test": ["CMD-SHELL", "true"], "Interval": 90_000_000_000_i64, "Retries": 2});
    let templates = r#"environment: {A: "{{.Task.Slot}}", B: "{{range .}}{{end}}", C: }"#;
    check(
        "/TaskTemplate/ContainerSpec",
        &[
            ("labels: [a=b]", "Labels", json!({"a": "b", "com.docker.stack.namespace": "shop"})),
            ("entrypoint: sh -c, command: [ls]", "Command", json!(["sh", "-c"])),
            ("entrypoint: [], command: [ls, /]", "Command", json!(["ls", "/"])),
            ("entrypoint: '', command: [ls, /]", "Args", Value::Null),
            (templates, "Env", json!(["A={{.Task.Slot}}", r#"B={{"{{"}}range .}}{{"{{"}}end}}"#])),
            ("uts: host", "Hostname", json!("{{.Node.Hostname}}")),
            ("group_add: [44, video]", "Groups", json!(["44", "video"])),
            ("devices: ['/dev/a:/dev/b:r']", "Devices", device),
            ("device_cgroup_rules: ['c 189:* rwm']", "DeviceCgroupRules", json!(["c 189:* rwm"])),
            ("privileged: true", "Privileged", json!(true)),
            ("security_opt: ['no-new-privileges:true']", "Privileges/NoNewPrivileges", json!(true)),
            ("shm_size: 1gb", "ShmSize", json!(1 << 30)),
            ("pid: host", "PidMode", json!("host")),
            ("ipc: private", "IpcMode", Value::Null),
            ("cap_add: [net_raw, CAP_CHOWN]", "CapabilityAdd", json!(["CAP_CHOWN", "CAP_NET_RAW"])),
            ("ulimits: {core: 0, nofile: {soft: 0, hard: 2}}", "Ulimits", ulimits),
            (
                "extra_hosts: ['a:::1', 'b:host-gateway']",
                "Hosts",
                json!(["::1 a", "host-gateway b"]),
            ),
            ("dns: 1.1.1.1, expose: [80]", "DNSConfig/Nameservers", json!(["1.1.1.1"])),
            ("healthcheck: {test: 'true', interval: 1m30s, retries: 2}", "Healthcheck", health),
            ("healthcheck: {disable: true}", "Healthcheck/Test", json!(["NONE"])),
            ("stop_grace_period: 0s", "StopGracePeriod", json!(0)),
        ],
    );
}

#[test]
fn scheduling_keys() {
    let limits = json!({"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20});
    let both = "restart: always, deploy: {restart_policy: {condition: none}}";
    check(
        "/TaskTemplate",
        &[
            ("tty: true", "RestartPolicy/Condition", json!("on-failure")),
            ("deploy: {replicas: 1}", "RestartPolicy/Condition", json!("any")),
            ("restart: no", "RestartPolicy/Condition", json!("none")),
            ("restart: unless-stopped", "RestartPolicy/Condition", json!("any")),
            (
                "restart: 'on-failure:3'",
                "RestartPolicy",
                json!({"Condition": "on-failure", "MaxAttempts": 3}),
            ),
            (both, "RestartPolicy/Condition", json!("none")),
            ("mem_limit: 64m, cpus: 0.5, pids_limit: -1", "Resources/Limits", limits.clone()),
            ("mem_limit: 64m, cpu_quota: 50000", "Resources/Limits", limits.clone()),
            (
                "deploy: {resources: {limits: {memory: 64M, cpus: '0.5'}}}",
                "Resources/Limits",
                limits,
            ),
            (
                "deploy: {resources: {limits: {cpus: 0.1}}}",
                "Resources/Limits/NanoCPUs",
                json!(100_000_000),
            ),
            (
                "platform: linux/arm64/v8",
                "Placement/Constraints",
                json!(["node.platform.arch==arm64"]),
            ),
            (
                "platform: linux/arm/v7",
                "Placement/Constraints",
                json!(["node.platform.arch!=amd64"]),
            ),
            ("x-skep: {on_disconnect: stop}", "OnDisconnect", json!("stop")),
            (
                "logging: {driver: loki, options: {url: a}}",
                "LogDriver",
                json!({"Name": "loki", "Options": {"url": "a"}}),
            ),
            ("logging: {options: {max-size: 1m}}", "LogDriver/Options", json!({"max-size": "1m"})),
        ],
    );
    check(
        "",
        &[
            ("scale: 3", "Mode", json!({"Replicated": {"Replicas": 3}})),
            ("deploy: {replicas: 0}", "Mode", json!({"Replicated": {"Replicas": 0}})),
            ("restart: no", "UpdateConfig/FailureAction", json!("continue")),
            ("restart: no, scale: 2", "UpdateConfig", Value::Null),
            ("restart: always", "UpdateConfig", Value::Null),
            ("deploy: {mode: global}", "Mode", json!({"Global": {}})),
            ("deploy: {update_config: {order: start-first}}", "UpdateConfig/Parallelism", json!(1)),
            ("deploy: {update_config: {parallelism: 0}}", "UpdateConfig/Parallelism", json!(0)),
        ],
    );
}

#[test]
fn network_keys() {
    let names = json!([{"Target": "shop_default", "Aliases": ["front", "web", "www"]}]);
    let private = json!([{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080,
        "PublishMode": "ingress", "HostIP": "127.0.0.1"}]);
    let extended = "ports: [{target: 80, x-skep: {interface: eth0}}]";
    let host = "networks: [outside] | networks: {outside: {external: true, name: host}}";
    check(
        "",
        &[
            ("container_name: front, hostname: www", "TaskTemplate/Networks", names),
            ("network_mode: none", "TaskTemplate/Networks", json!([{"Target": "none"}])),
            (host, "TaskTemplate/Networks", json!([{"Target": "host"}])),
            ("ports: ['127.0.0.1:8080:80']", "EndpointSpec/Ports", private),
            ("ports: ['0.0.0.0:80:80', '[::]:80:80']", "EndpointSpec/Ports/0/HostIP", Value::Null),
            ("ports: ['0.0.0.0:80:80', '[::]:80:80']", "EndpointSpec/Ports/1", Value::Null),
            (extended, "EndpointSpec/Ports/0/Interface", json!("eth0")),
        ],
    );
    let pool = "{driver: bridge, internal: true, ipam: {config: [{subnet: 172.20.0.0/16}]}}";
    let (stack, _) =
        run(&file(&format!("networks: [back] | networks: {{back: {pool}, unused: }}")));
    let [network] = &stack.networks[..] else { panic!("{:?}", stack.networks) };
    let request = serde_json::to_value(&network.request).unwrap();
    assert_eq!((&request["Driver"], &request["Internal"]), (&json!("overlay"), &json!(true)));
    assert_eq!(request["IPAM"]["Config"], json!([{"Subnet": "172.20.0.0/16"}]));
}

#[test]
fn mount_keys() {
    let tmpfs = json!({"SizeBytes": 64 << 20, "Mode": 0o1770, "Options": [["exec"], ["uid", "5"]]});
    let device =
        "volumes: ['v:/a'] | volumes: {v: {driver_opts: {type: none, o: bind, device: ./d}}}";
    let unpinned = "volumes: ['v:/a'] | volumes: {v: {name: cache, x-skep: {pinned: false}}}";
    check(
        "/TaskTemplate/ContainerSpec/Mounts/0",
        &[
            ("volumes: ['../a/./b:/a']", "Source", json!("/srv/a/b")),
            ("volumes: ['~/a:/a:ro']", "Source", json!("/home/pi/a")),
            (
                "volumes: ['/a:/a:rslave']",
                "BindOptions",
                json!({"Propagation": "rslave", "CreateMountpoint": true}),
            ),
            ("volumes: ['/run/docker.sock:/a']", "BindOptions/CreateMountpoint", Value::Null),
            ("volumes: [{type: bind, source: /a, target: /a}]", "BindOptions", Value::Null),
            ("volumes: ['v:/a'] | volumes: {v: }", "Source", json!("shop_v")),
            ("volumes: [/var/lib/db]", "Source", json!("shop_web_var-lib-db_{{.Task.Slot}}")),
            ("volumes: [/a-b/c_d]", "Source", json!("shop_web_a.2db-c.5fd_{{.Task.Slot}}")),
            (device, "VolumeOptions/DriverConfig/Options/device", json!("/srv/shop/d")),
            (unpinned, "VolumeOptions/Labels/skep.pinned", json!("false")),
            ("tmpfs: '/run:rw,exec,size=64M,mode=1770,uid=5'", "TmpfsOptions", tmpfs),
            ("tmpfs: '/tmp:size=10%'", "TmpfsOptions", json!({"Options": [["size", "10%"]]})),
            (
                "volumes: [{type: tmpfs, target: /a, tmpfs: {mode: 0o770}}]",
                "TmpfsOptions/Mode",
                json!(0o770),
            ),
        ],
    );
    for (keys, expected) in [
        ("volumes: ['./a:/a', '/b:/b', '~:/c']", &["/srv/shop/a", "/home/pi"][..]),
        ("volumes: ['./a:/a'], x-skep: {shared_binds: true}", &[]),
        (device, &["/srv/shop/d"]),
    ] {
        let expected: Vec<PathBuf> = expected.iter().map(PathBuf::from).collect();
        assert_eq!(run(&file(keys)).0.services[0].local_paths, expected, "{keys}");
    }
}

#[test]
fn secrets_and_configs_get_their_content() {
    let (stack, diagnostics) = run(&file(
        "secrets: [a, {source: b, target: /etc/b, uid: '5', mode: 0440}, c], configs: [d] | \
         secrets: {a: {file: key.txt}, b: {environment: TOKEN}, c: {external: true}}\n\
         configs: {d: {content: inline, template_driver: golang}}",
    ));
    assert_eq!(diagnostics.errors, []);
    let payloads = stack.secrets.iter().chain(&stack.configs);
    let found: Vec<_> =
        payloads.map(|it| (it.name.as_str(), it.data.as_deref(), it.templating)).collect();
    assert_eq!(
        found,
        [
            ("shop_a", Some(&b"from a file"[..]), false),
            ("shop_b", Some(b"from a variable"), false),
            ("c", None, false),
            ("shop_d", Some(b"inline"), true),
        ]
    );
    let secrets = &spec(&stack, "shop_web")["TaskTemplate"]["ContainerSpec"]["Secrets"];
    assert_eq!(secrets[0]["File"], json!({"Name": "a", "UID": "0", "GID": "0", "Mode": 0o444}));
    assert_eq!(
        secrets[1]["File"],
        json!({"Name": "/etc/b", "UID": "5", "GID": "0", "Mode": 0o440})
    );
}

#[test]
fn dependencies_make_jobs_and_links_make_aliases() {
    let (stack, diagnostics) = run(
        "services:
  db: {image: db}
  init: {image: app}
  web: {image: app, links: ['db:database'], depends_on: {init: {condition: service_completed_successfully}}}",
    );
    assert_eq!(diagnostics.errors, []);
    assert_eq!(
        spec(&stack, "shop_db")["TaskTemplate"]["Networks"][0]["Aliases"],
        json!(["database", "db"])
    );
    let init = spec(&stack, "shop_init");
    assert_eq!(init["Mode"]["ReplicatedJob"]["TotalCompletions"], 1);
    assert_eq!(init["TaskTemplate"]["RestartPolicy"]["Condition"], "none");
    let found: Vec<_> =
        stack.services[2].depends_on.iter().map(|it| (it.service.as_str(), it.condition)).collect();
    assert_eq!(found, [("shop_db", Condition::Started), ("shop_init", Condition::Completed)]);
}

/// Each case has service keys, and the start of the only diagnostic after the file's name.
fn check_diagnostics(are_errors: bool, cases: &[(&str, &str)]) {
    for (keys, expected) in cases {
        let (_, Diagnostics { errors, warnings, .. }) = run(&file(keys));
        let (found, others) = if are_errors { (errors, warnings) } else { (warnings, errors) };
        assert_eq!((found.len(), &others[..]), (1, &[][..]), "{keys}: {found:?}");
        let text = found[0].to_string();
        assert!(text.starts_with(&format!("compose.yaml:{expected}")), "{keys}: {text}");
    }
}

#[test]
fn keys_without_an_effect_get_a_warning() {
    check_diagnostics(
        false,
        &[
            ("build: .", "2: services.web.build: ignored: 'stack deploy' runs"),
            ("logging: {options: {tag: a}}", "2: services.web.logging.options.tag: ignored"),
            ("cpuset: '0'", "2: services.web.cpuset: ignored"),
            ("network_mode: host, ports: [80]", "2: services.web.ports: ignored"),
            ("volumes: ['/a:/a:z']", "2: services.web.volumes.bind.selinux: ignored"),
            (
                "ports: ['8000-8005:80']",
                "2: services.web.ports.published: skep publishes the first",
            ),
        ],
    );
}

#[test]
fn unsupported_keys_get_an_error_with_a_remedy() {
    check_diagnostics(
        true,
        &[
            (
                "tty: true}\n  app: {build: {context: ., platforms: [a/b/c/d]}",
                "3: services.app.build.platforms",
            ),
            (
                "networks: [a] | networks: {a: {driver: macvlan, driver_opts: {parent: eth0}}}",
                "3: networks.a.driver: the",
            ),
            (
                "networks: {default: {ipv4_address: 10.1.0.5}}",
                "2: services.web.networks.default.ipv4_address: ",
            ),
            (
                "networks: [a] | networks: {a: {enable_ipv4: false}}",
                "3: networks.a.enable_ipv4: networks use IPv4",
            ),
            (
                "volumes: ['v:/a'] | volumes: {v: {driver: pxd}}",
                "3: volumes.v.driver: the volume driver",
            ),
            ("gpus: all", "2: services.web.gpus: device requests"),
            ("runtime: nvidia", "2: services.web.runtime: \"nvidia\" is not supported: use runc"),
            ("cpu_rt_period: 5", "2: services.web.cpu_rt_period: not supported by skep"),
            ("entrypoint: []", "2: services.web.entrypoint: an empty entrypoint needs"),
            ("dns: example.com", "2: services.web.dns: \"example.com\" is not an IP address"),
            (
                "x-skep: {on_disconect: stop}",
                "2: services.web.x-skep.on_disconect: skep has no such setting here (did you",
            ),
            (
                "secrets: [a] | secrets: {a: {file: missing}}",
                "3: secrets.a.file: cannot read /srv/shop/missing",
            ),
            (
                "secrets: [a] | secrets: {a: {file: large}}",
                "3: secrets.a.file: the content must be smaller than 500 KiB",
            ),
            (
                "secrets: [a] | secrets: {a: {environment: UNSET}}",
                "3: secrets.a.environment: the variable UNSET is not",
            ),
        ],
    );
}

#[test]
fn executable_files_and_unset_variables_depend_on_the_defaults() {
    let text = file(
        "environment: {X: }, configs: [a, {source: a, target: /c, mode: 0400}, b] | \
         configs: {a: {file: run.sh}, b: {file: empty}}",
    );
    for (defaults, mode, warnings, env) in
        [(Defaults::Compose, 0o555, 0, json!(["X"])), (Defaults::Swarm, 0o444, 1, Value::Null)]
    {
        let (stack, diagnostics) = run_with(&text, defaults);
        assert_eq!((diagnostics.errors, diagnostics.warnings.len()), (vec![], warnings));
        let container = &spec(&stack, "shop_web")["TaskTemplate"]["ContainerSpec"];
        let modes = [0, 1, 2].map(|index| container["Configs"][index]["File"]["Mode"].clone());
        assert_eq!(modes, [mode, 0o400, 0o444]);
        assert_eq!(container["Env"], env);
    }
}

#[test]
fn the_kill_switch_is_on_for_an_owner_that_may_be_a_vpn() {
    let tailscale = "image: tailscale/tailscale, cap_add: [net_admin]";
    for (keys, expected) in [
        ("image: app", false),
        ("image: app, devices: [/dev/net/tun]", true),
        ("image: app, cap_add: [NET_ADMIN]", true),
        ("image: app, privileged: true", true),
        ("image: app, privileged: true, x-skep: {kill_switch: False}", false),
        ("image: 'pihole/pihole:6', cap_add: [NET_ADMIN]", false),
        ("image: ghcr.io/wg-easy/wg-easy, cap_add: [NET_ADMIN]", false),
        ("image: pihole/pihole-vpn, cap_add: [NET_ADMIN]", true),
        ("image: pihole/pihole, x-skep: {kill_switch: true}", true),
        (tailscale, false),
        (&format!("{tailscale}, environment: [TS_EXTRA_ARGS=--exit-node=home]"), true),
    ] {
        let owner = format!("  vpn: {{container_name: tunnel, {keys}}}");
        let (stack, diagnostics) = run(&(file("network_mode: 'container:tunnel'") + &owner));
        assert_eq!(diagnostics.errors, []);
        let field = |name, key| spec(&stack, name)["TaskTemplate"]["ContainerSpec"][key].take();
        assert_eq!(field("shop_web", "NetworkMode"), "service:shop_vpn");
        assert_eq!(field("shop_vpn", "KillSwitch") == true, expected, "{keys}");
    }
}

#[test]
fn each_build_value_stays_one_argument() {
    let keys = "build: {context: --help, dockerfile: ../A b, target: -x, args: [A=1 --pull, TOKEN, UNSET], \
                secrets: [{source: key, target: id}]} | secrets: {key: {file: key.txt}}";
    let build = run_with(&file(keys), Defaults::Compose).0.services.remove(0).build.unwrap();
    assert_eq!(build.context, "/srv/shop/--help");
    let flags = [
        "--file=/srv/shop/--help/../A b",
        "--target=-x",
        "--build-arg=A=1 --pull",
        "--build-arg=TOKEN=from a variable",
        "--secret=id=id,src=/srv/shop/key.txt",
    ];
    assert_eq!(build.flags, flags);
}

#[test]
fn the_active_profiles_do_not_change_an_owner() {
    let text = "services:
  vpn: {image: app, container_name: tunnel}
  a: {image: app, PROFILES network_mode: 'container:tunnel'}
  b: {image: app, PROFILES networks: {default: {ipv4_address: 10.1.0.2}}}
networks: {default: {ipam: {config: [{subnet: 10.1.0.0/24}]}}}";
    let [all, some] = ["", "profiles: [extra],"].map(|it| run(&text.replace("PROFILES", it)).0);
    assert_eq!(spec(&all, "shop_vpn"), spec(&some, "shop_vpn"));
    assert_eq!(all.services[0].depends_on[0].service, "shop_vpn");
}

#[test]
fn ipv6_keys_get_one_warning() {
    let keys = "networks: {a: {ipv4_address: 10.1.0.5, ipv6_address: 'fd00::5'}} | networks: {a: \
                {enable_ipv6: true, ipam: {config: [{subnet: 'fd00::/64', gateway: 'fd00::1'}, {subnet: 10.1.0.0/24}]}}}";
    let (stack, diagnostics) = run_with(&file(keys), Defaults::Compose);
    assert_eq!((diagnostics.errors, diagnostics.warnings.len()), (Vec::new(), 1));
    assert_eq!(stack.networks[0].request.ipam.as_ref().unwrap().config[0].subnet, "10.1.0.0/24");
    assert_eq!(stack.services[0].spec.task_template.networks[0].ipv4_address, "10.1.0.5");
}

fn select(text: &str, options: Options) -> Result<Stack, String> {
    let options = Options { working_directory: PathBuf::from("/srv/shop"), ..options };
    let (project, diagnostics) = load(&options, &Directory(text));
    let project = project.ok_or_else(|| diagnostics.errors[0].to_string())?;
    let (stack, diagnostics) = translate(&project, &Directory(text), Defaults::Compose);
    diagnostics.errors.first().map_or(Ok(stack), |error| Err(error.to_string()))
}

fn only(key: &str) -> Options {
    Options { services: vec![key.to_owned()], ..Options::default() }
}

#[test]
fn only_the_problems_of_needed_services_count() {
    for (keys, definitions) in [
        ("mac_address: '02:00:00:00:00:01'", ""),
        ("env_file: missing", ""),
        ("label_file: missing", ""),
        ("secrets: [s]", "secrets: {s: {file: missing}}"),
        ("configs: [c]", "configs: {c: {environment: UNSET}}"),
        ("networks: [lan]", "networks: {lan: {driver: macvlan}}"),
        ("networks: [undefined]", ""),
        ("volumes: ['v:/v']", "volumes: {v: {driver: rexray}}"),
        ("volumes: ['undefined:/v']", ""),
        ("depends_on: [undefined]", ""),
        ("depends_on: [b]", ""),
        ("x-skep: {schedule: never}, deploy: {mode: other}", ""),
    ] {
        let text = format!(
            "services:\n  a: {{image: app}}\n  b: {{image: app, {keys}}}\n  \
             c: {{image: app, depends_on: [b]}}\n{definitions}"
        );
        let stack = select(&text, only("a")).unwrap();
        assert_eq!((stack.networks.len(), stack.secrets.len() + stack.configs.len()), (1, 0));
        assert!(select(&text, only("c")).is_err(), "{keys}");
        assert!(select(&text, Options { skip_dependencies: true, ..only("c") }).is_ok(), "{keys}");
        let build = select(&text, Options { need: Need::Builds, ..only("b") });
        assert_eq!(build.is_ok(), !keys.starts_with("depends_on"), "{keys}: {build:?}");
    }
}

#[test]
fn a_service_has_the_same_spec_whichever_others_are_selected() {
    let text = "
services:
  init: {image: app}
  db: {image: app, networks: {default: {ipv4_address: 10.1.0.5}}}
  vpn: {image: app, container_name: tunnel}
  member: {image: app, network_mode: 'container:tunnel', deploy: {placement: {constraints: [node.role==manager]}}}
  web:
    image: app
    links: ['db:sql']
    secrets: [key]
    depends_on: {init: {condition: service_completed_successfully}}
networks: {default: {ipam: {config: [{subnet: 10.1.0.0/24}]}}}
secrets: {key: {file: key.txt}}";
    let whole = select(text, Options::default()).unwrap();
    for key in ["init", "db", "vpn", "member", "web"] {
        let part = select(text, Options { skip_dependencies: true, ..only(key) }).unwrap();
        let name = format!("shop_{key}");
        assert_eq!(spec(&part, &name), spec(&whole, &name));
    }
    let mut services = select(text, only("member")).unwrap().services;
    services.retain(|it| !it.is_skipped);
    assert_eq!(
        Vec::from_iter(services.iter().map(|it| &it.spec.name)),
        ["shop_member", "shop_vpn"]
    );
}
