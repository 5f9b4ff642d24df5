//! Tests of the configuration file's syntax, keys and precedence.

use std::fs;

use super::*;

fn load_with(bytes: &[u8], flags: &str, previous_root: Option<&Path>) -> Result<Config, String> {
    let args: Vec<String> = flags.split_whitespace().map(str::to_owned).collect();
    let mut config = Config::from_flags(Options::parse(&args).unwrap());
    let path = Path::new("f");
    config.apply_file(path, bytes, &args, previous_root).map_err(|it| describe(path, &it))?;
    Ok(config)
}

fn load(text: &str) -> Result<Config, String> {
    load_with(text.as_bytes(), "", None)
}

#[test]
fn keys_have_the_effect_of_their_flags() {
    let text = r#"{
        "data-root": "/nonexistent/skep/", "ip-forward-no-drop": true, "labels": ["a=\"b\"", "c="],
        "insecure-registries": ["pi:5000", "http://nas:5000/", "10.0.0.0/8"],
        "metrics-addr": ":9323", "node-generic-resources": ["gpu=2"], "live-restore": true,
        "registry-mirrors": ["https://m.lan"], "log-level": "warn", "registry-ca": "",
        "proxies": {"http-proxy": "http://proxy.lan:3128", "https-proxy": null, "no-proxy": ".lan"}
    }"#;
    let flags = "--data-root /nonexistent/skep --ip-forward-no-drop --label a=\"b\" --label c= \
        --insecure-registry pi:5000 --insecure-registry nas:5000 --insecure-registry 10.0.0.0/8 \
        --metrics-addr :9323 --node-generic-resource gpu=2 --registry-mirror https://m.lan";
    let config = load(text).unwrap();
    assert_eq!(config.options, load_with(b"", flags, None).unwrap().options);
    assert_eq!((config.log_level, &config.warnings), (Some(LevelFilter::Warn), &Vec::new()));
    let proxy = format!("{:?}", config.proxy().unwrap());
    assert!(proxy.contains("proxy.lan") && proxy.contains("no_proxy: \".lan\""), "{proxy}");
    for text in [r#"{"debug":true,"log-level":"warn"}"#, r#"{"log-level":"warn","debug":true}"#] {
        assert_eq!(load(text).unwrap().log_level, Some(LevelFilter::Debug));
    }
}

#[test]
fn a_flag_overrides_its_key_with_a_warning() {
    let text = b"{\"labels\": [\"a=1\"],\n\"metrics-addr\": \":1\", \"data-root\": \"/x\"}";
    let config = load_with(text, "--metrics-addr=:2 --data-root /x", None).unwrap();
    assert_eq!(config.options.label, ["a=1"]);
    assert_eq!(config.options.metrics_addr.as_deref(), Some(":2"));
    let warning = "f:2: \"metrics-addr\": ignored: the daemon's option --metrics-addr overrides it";
    assert_eq!(config.warnings, [warning]);
}

#[test]
fn each_unimplemented_docker_key_gets_a_warning() {
    for key in docker_keys::all() {
        let config = load(&format!("{{\n\"{key}\": {{\"a\": [1.5e3, null]}}}}")).unwrap();
        let [warning] = &config.warnings[..] else { panic!("{key}: {:?}", config.warnings) };
        assert!(warning.starts_with(&format!("f:2: \"{key}\": ignored: ")), "{warning}");
        assert!(!config.has_settings);
    }
    assert_eq!(load(r#"{"live-restore": false}"#).unwrap().warnings.len(), 1);
}

#[test]
fn errors_name_the_line_and_key() {
    // `|` stands for a line break.
    let cases = r#"
        {|"lables": []} => 2: "lables": unknown key; did you mean "labels"?
        {"insecure-registry": []} => 1: "insecure-registry": unknown key; did you mean "insecure-registries"?
        {"Data_Root": ""} => 1: "Data_Root": unknown key; did you mean "data-root"?
        {"log-drivr": ""} => 1: "log-drivr": unknown key; did you mean "log-driver"?
        {"no-proxy": ""} => 1: "no-proxy": unknown key; put it inside "proxies"
        {"\u001b[0m": 1} => 1: "\u{1b}[0m": unknown key; for the list
        {"debug": true,||"debug": true} => 3: "debug": duplicate key: it is already set on line 1
        {"proxies": {"no-proxy": "",|"no-proxy": ""}} => 2: "proxies.no-proxy": duplicate key
        {"debug": "true"} => 1: "debug": expected true or false without quotes, found a string
        {"labels": "a=b"} => 1: "labels": expected a list
        {"labels": [|"a=b",|7]} => 3: "labels": expected a string in double quotes, found a number
        {"labels": [|"a=b",|"c"]} => 3: "labels": "c": bad attribute format
        {"registry-mirrors": ["https://me:secret@m"]} => 1: "registry-mirrors": "m": the URL must not
        {"insecure-registries": ["10.0.0.0/33"]} => 1: "insecure-registries": "10.0.0.0/33": write
        {"insecure-registries": ["http://me:secret@pi"]} => 1: "insecure-registries": "pi": remove the user
        {"metrics-addr": "9323"} => 1: "metrics-addr": "9323": write an IP address
        {"node-generic-resources": ["gpu"]} => 1: "node-generic-resources": could not parse
        {"log-level": "loud"} => 1: "log-level": "loud": use debug
        {"data-root": "data"} => 1: "data-root": "data": write an absolute path
        {"registry-ca": "/dev/null"} => 1: "registry-ca": /dev/null: no certificate found
        {"proxies": {|"httpProxy": ""}} => 2: "proxies.httpProxy": unknown key; use http-proxy
        {"proxies": {"http-proxy": "socks5://me:secret@p"}} => 1: "proxies.http-proxy": write an http
        {|"debug": true,|} => 2: "debug": remove the comma before the closing }
        {"labels": ["a=b",|]} => 1: "labels": remove the comma before the closing ]
        {|"labels": []|"debug": true} => 2: "labels": expected a comma or } after the value
        {|// note|} => 2: JSON has no comments
        {"debug": true # note|} => 1: "debug": JSON has no comments
        {'debug': true} => 1: use straight double quotes
        {|debug: true} => 2: expected a key in double quotes
        {"debug" true} => 1: "debug": expected a colon
        {"debug": True} => 1: "debug": expected a JSON value
        {"data-root": "/a|} => 1: "data-root": the closing double quote is missing
        {"data-root": "C:\data"} => 1: "data-root": the string has an invalid
        {"debug": true|| => 1: "debug": the file ends before the closing }
        {}|{} => 2: unexpected text
        [] => 1: put the settings inside braces"#;
    let nested = load(&format!("{{\"dns\": {}", "[".repeat(60_000))).unwrap_err();
    assert_eq!(nested, "f:1: \"dns\": the value is nested too deeply");
    for case in cases.lines().skip(1) {
        let (text, expected) = case.trim().split_once(" => ").unwrap();
        let error = load(&text.replace('|', "\n")).expect_err(text);
        assert!(error.starts_with(&format!("f:{expected}")), "{text}: {error}");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn files_from_any_editor_are_read() {
    let text = "\u{feff}{\r\n\t\"labels\": [\"room=küche\"]\r\n}\r\n";
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes(), &utf16] {
        assert_eq!(load_with(bytes, "", None).unwrap().options.label, ["room=küche"]);
    }
    for empty in ["", " \n", "\u{feff}", "{}"] {
        assert!(!load(empty).unwrap().has_settings);
    }
    let error = load_with(b"{\n\"labels\": [\"k\xfcche\"]}", "", None).unwrap_err();
    assert_eq!(error, "f:2: the file is not valid UTF-8; save it as UTF-8");
    assert_eq!(load("{\u{a0}}").unwrap_err(), "f:1: remove the invisible character \\u{a0}");
}

#[test]
fn data_root_neither_uses_dockers_nor_abandons_cluster_state() {
    let dir = std::env::temp_dir().join(format!("skep-config-{}", std::process::id()));
    let (old, new) = (dir.join("old"), dir.join("new"));
    let text = format!("{{\"data-root\": {new:?}}}");
    let load = |flags| load_with(text.as_bytes(), flags, Some(&old));
    assert_eq!(load("").unwrap().options.data_root, new);
    fs::create_dir_all(old.join("node")).unwrap();
    fs::write(Identity::path(&old), "").unwrap();
    assert!(load("").unwrap_err().contains("cluster state is in"));
    assert!(load("--data-root /other").is_ok());
    fs::rename(&old, &new).unwrap();
    assert_eq!(load("").unwrap().options.data_root, new);
    fs::write(new.join("engine-id"), "").unwrap();
    assert!(load("").unwrap_err().contains("holds Docker's data"));
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn a_docker_setting_that_restricts_access_is_refused() {
    let icc =
        |value| format!(r#"{{"bridge": {{"com.docker.network.bridge.enable_icc": "{value}"}}}}"#);
    for (key, refused, accepted) in [
        ("icc", "false", "true"),
        ("ip-masq", "false", "true"),
        ("bridge", r#""none""#, r#""docker0""#),
        ("ip", r#""127.0.0.1""#, r#""0.0.0.0""#),
        ("no-new-privileges", "true", "false"),
        ("userns-remap", r#""default""#, r#""""#),
        ("seccomp-profile", r#""/etc/strict.json""#, r#""unconfined""#),
        ("selinux-enabled", "true", "false"),
        ("default-runtime", r#""runsc""#, r#""nvidia""#),
        ("cgroup-parent", r#""jail.slice""#, "null"),
        ("authorization-plugins", r#"["opa"]"#, "[]"),
        ("default-network-opts", &icc("false"), &icc("true")),
    ] {
        let error = load(&format!("{{\"{key}\": {refused}}}")).unwrap_err();
        assert!(error.starts_with(&format!("f:1: \"{key}\": skep cannot enforce")), "{error}");
        assert_eq!(load(&format!("{{\"{key}\": {accepted}}}")).unwrap().warnings.len(), 1);
    }
}
