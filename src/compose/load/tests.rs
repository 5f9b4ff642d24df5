//! Tests of the loader on files in memory.

use std::fmt::Write;
use std::io;

use expect_test::expect;
use serde_json::json;
use skep_base::rng::Rng;

use super::*;
use crate::print::{Format, print, remove_profiles};

/// Files by their path relative to [`DIRECTORY`].
struct MemoryFiles(BTreeMap<PathBuf, Vec<u8>>);

const DIRECTORY: &str = "/home/app";

impl MemoryFiles {
    fn new(files: &[(&str, impl AsRef<[u8]>)]) -> Self {
        let path = |name| paths::clean(&Path::new(DIRECTORY).join(name));
        Self(files.iter().map(|(name, bytes)| (path(name), bytes.as_ref().to_vec())).collect())
    }
}

impl Files for MemoryFiles {
    fn read(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>> {
        let bytes = self.0.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(bytes[..bytes.len().min(limit + 1)].to_vec())
    }
}

fn defaults() -> Options {
    Options { working_directory: DIRECTORY.into(), ..Options::default() }
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|&text| text.to_owned()).collect()
}

fn with_variables(variables: &[(&str, &str)]) -> Options {
    let environment = variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    Options { environment, ..defaults() }
}

fn project(options: &Options, files: &[(&str, impl AsRef<[u8]>)]) -> Project {
    let (project, diagnostics) = load(options, &MemoryFiles::new(files));
    project.unwrap_or_else(|| panic!("{:#?}", diagnostics.errors))
}

fn as_json(project: Project) -> serde_json::Value {
    serde_json::from_str(&print(project, Format::Json, false)).unwrap()
}

/// The errors and warnings, one on each line.
fn report(options: &Options, files: &[(&str, impl AsRef<[u8]>)]) -> String {
    let (project, diagnostics) = load(options, &MemoryFiles::new(files));
    assert_eq!(project.is_some(), diagnostics.errors.is_empty());
    let errors = diagnostics.errors.iter().map(|error| format!("{error}\n"));
    errors.chain(diagnostics.warnings.iter().map(|it| format!("warning: {it}\n"))).collect()
}

/// A file whose service `a` has the one-line `entry`.
fn service_with(entry: &str) -> String {
    format!("services:\n  a:\n    image: a\n    {entry}\n")
}

macro_rules! sample {
    ($project:literal: $($file:literal),*) => {
        ($project, &[$(
            ($file, include_str!(concat!("../../../tests/data/compose/", $project, "/", $file)))
        ),*])
    };
}

/// Projects whose `expected.json` is the output of Docker Compose; see
/// `tests/long/compose/corpus.py`.
const SAMPLES: [(&str, &[(&str, &str)]); 4] = [
    sample!("syntax": "expected.json", "compose.yaml", ".env", "web.env"),
    sample!("override": "expected.json", "compose.yaml", "compose.override.yaml"),
    sample!("extends": "expected.json", "compose.yaml", "base.yaml", "common/app.yaml",
        "common/app.env"),
    sample!("include": "expected.json", "compose.yaml", ".env", "db/compose.yaml", "db/.env",
        "shared/log.yaml", "shared/cache.yaml", "shared/cache.large.yaml", "shared/cache.env"),
];

fn assert_yaml_loads_again(project: Project) {
    let mut root = project.root.clone();
    remove_profiles(&mut root);
    let yaml = print(project, Format::Yaml, true);
    assert_eq!(self::project(&defaults(), &[("compose.yaml", &yaml)]).root, root, "{yaml}");
}

#[test]
fn samples_agree_with_compose_and_their_yaml_loads_again() {
    let parse = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    for (name, files) in SAMPLES {
        let expected = parse(files[0].1);
        let options = Options { name: (name != "syntax").then(|| name.into()), ..defaults() };
        assert_eq!(parse(&print(project(&options, files), Format::Json, true)), expected, "{name}");
        assert_yaml_loads_again(project(&options, files));
    }
}

#[test]
fn awkward_strings_survive_printing() {
    let long = "k".repeat(2000);
    let texts =
        ["no", "1.10", "~", "", "a: b #c", "a:", "<<", "\"\\\n\t\u{1b}\u{85}\u{2028}", &long];
    let entries: serde_json::Map<_, _> =
        texts.map(|text| (text.into(), json!([[text]]))).into_iter().collect();
    let mut text = String::from("x-texts:\n");
    for (key, value) in entries {
        writeln!(text, "  ? {}\n  : {value}", json!(key)).unwrap();
    }
    let text = skep_base::escape::multi_line(&text);
    assert_yaml_loads_again(project(&defaults(), &[("compose.yaml", &*text)]));
}

#[test]
fn every_encoding_gives_the_same_project() {
    let (_, files) = SAMPLES[0];
    let utf16 = |text: &str| {
        let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()
    };
    let saved: Vec<_> = files.iter().map(|(name, text)| (*name, utf16(text))).collect();
    assert_eq!(project(&defaults(), &saved).root, project(&defaults(), files).root);
}

#[test]
fn the_variables_of_an_unreadable_env_file_are_not_reported_as_unset() {
    let files: [(&str, &[u8]); 2] =
        [("compose.yaml", b"services: {a: {image: $IMAGE}}"), (".env", b"IMAGE=m\xfcnchen")];
    let text = report(&defaults(), &files);
    assert!(text.contains("save it as UTF-8") && !text.contains("is not set"), "{text}");
}

#[test]
fn scalars_keep_their_meaning() {
    let mode = |mode| format!("volumes: [{{type: tmpfs, target: /t, tmpfs: {{mode: {mode}}}}}]");
    let mut cases: Vec<(String, &str, serde_json::Value)> = Vec::new();
    for text in ["1.10", "1.0", "007", "0x1F", "1e3", "1_000", "22:22", "no", "True", "2024-01-02"]
    {
        cases.push((format!("environment: {{A: {text}}}"), "/environment/A", json!(text)));
    }
    for text in ["0440", "0o440", "'440'", "440", "288"] {
        cases.push((mode(text), "/volumes/0/tmpfs/mode", json!(0o440)));
    }
    cases.extend([
        (mode("1777"), "/volumes/0/tmpfs/mode", json!(0o1777)),
        (mode("420"), "/volumes/0/tmpfs/mode", json!(0o644)),
        ("user: 1000".into(), "/user", json!("1000")),
        ("scale: 010".into(), "/scale", json!(10)),
        ("read_only: 'On'".into(), "/read_only", json!(true)),
        ("hostname: !!str null".into(), "/hostname", json!("null")),
        ("ulimits: {core: {soft: 0, hard: 0}}".into(), "/ulimits/core/soft", json!(0)),
        ("devices: [/dev/a:r]".into(), "/devices/0/permissions", json!("r")),
        ("cpu_rt_runtime: 400ms".into(), "/cpu_rt_runtime", json!(400_000)),
        ("x-skep: {a: false}".into(), "/x-skep/a", json!(false)),
    ]);
    for (entry, pointer, expected) in cases {
        let loaded = as_json(project(&defaults(), &[("compose.yaml", service_with(&entry))]));
        assert_eq!(loaded["services"]["a"].pointer(pointer), Some(&expected), "{entry}");
    }
}

#[test]
fn interpolation_has_every_form() {
    let options = with_variables(&[("SET", "v"), ("EMPTY", ""), ("DOLLAR", "$SET")]);
    for (text, expected) in [
        ("$SET ${SET}x $$SET $DOLLAR", "v vx $SET $SET"),
        ("$ $1 $(a) {a} }$", "$ $1 $(a) {a} }$"),
        ("${SET:-d} ${EMPTY:-d} ${UNSET:-d}", "v d d"),
        ("${SET-d} ${EMPTY-d} ${UNSET-d}", "v  d"),
        ("${SET:+a} ${EMPTY:+a} ${UNSET:+a}", "a  "),
        ("${SET+a} ${EMPTY+a} ${UNSET+a}", "a a "),
        ("${SET:?why} ${EMPTY?why}", "v "),
        ("${UNSET:-${EMPTY:-$SET}/x} ${SET:-${UNSET:?why}$UNSET}", "v/x v"),
        ("${UNSET:-{{.Node.ID}}}", "{{.Node.ID}}"),
    ] {
        let files = [("compose.yaml", format!("x-a: '{text}'"))];
        assert_eq!(as_json(project(&options, &files))["x-a"], expected, "{text}");
        assert_eq!(report(&options, &files), "", "{text}");
    }
}

#[test]
fn label_files_and_raw_env_files_are_merged_in() {
    let entries =
        "label_file: vars\n    labels: [B=own]\n    env_file: [{path: ~/vars, format: raw}]";
    let files = [("compose.yaml", &*service_with(entries)), ("vars", "A='$x' # y\nB=file")];
    let loaded = as_json(project(&with_variables(&[("HOME", DIRECTORY)]), &files));
    assert_eq!(loaded["services"]["a"]["labels"], json!({"A": "$x", "B": "own"}));
    assert_eq!(loaded["services"]["a"]["environment"], json!({"A": "'$x' # y", "B": "file"}));
}

#[test]
fn files_and_variables_are_found_in_order_of_precedence() {
    let images = |options: Options, files: &[(&str, &str)]| {
        let project = project(&options, files);
        let services = project.root.entries_at("services");
        let images: Vec<_> = services.filter_map(|(_, it)| it.str_at("image")).collect();
        let name = project.root.str_at("name").unwrap();
        format!("{} {name} {}", project.directory.display(), images.join(","))
    };
    let a = "services: {a: {image: 'a${V-}'}}";
    let b = "services: {b: {image: b}, p: {image: p, profiles: [x]}}";
    let named = |files| Options { files: strings(files), ..defaults() };
    assert_eq!(images(defaults(), &[("compose.yml", a), ("stack.yml", b)]), "/home/app app a");
    assert_eq!(images(defaults(), &[("../compose.yml", a), ("stack.yml", b)]), "/home/app app b");
    assert_eq!(images(defaults(), &[("../compose.yml", a), ("../.env", "V=1")]), "/home home a1");

    let env = "V=1\nCOMPOSE_FILE=d/a.yml:b.yml\nCOMPOSE_PROFILES=y, x\nCOMPOSE_PROJECT_NAME=N";
    let files = [("d/a.yml", a), ("b.yml", b), (".env", env), ("d/.env", "V=2"), ("e", "V=3")];
    assert_eq!(images(defaults(), &files), "/home/app/d n a1,b,p");
    assert_eq!(images(with_variables(&[("V", "0")]), &files), "/home/app/d n a0,b,p");
    assert_eq!(images(named(&["d/a.yml", "b.yml"]), &files), "/home/app/d d a2,b");
    let options = Options { env_files: strings(&["d/.env", "e"]), ..named(&["d/a.yml"]) };
    assert_eq!(images(options, &files), "/home/app/d d a3");
    let options = Options {
        standard_input: Some(a.into()),
        name: Some("Upper".into()),
        profiles: strings(&["other"]),
        ..named(&["-", "b.yml"])
    };
    assert_eq!(images(options, &files), "/home/app Upper a1,b");
}

#[test]
fn locations_survive_merging_and_expansion() {
    let location = |sample: usize, path: &str| {
        let mut found = String::new();
        let path: Vec<&str> = path.split('.').collect();
        project(&defaults(), SAMPLES[sample].1).root.visit_mut(&path, &mut |node| {
            write!(found, "{}:{} ", node.location.file, node.location.line).unwrap();
        });
        found
    };
    assert_eq!(location(0, "services.web.mem_limit"), "compose.yaml:5 ");
    assert_eq!(location(0, "services.web.environment.COLON"), "web.env:8 ");
    assert_eq!(location(0, "services.cache.depends_on.db.condition"), "compose.yaml:63 ");
    assert_eq!(
        location(1, "services.web.volumes.*.source"),
        "compose.override.yaml:8 compose.yaml:9 "
    );
    assert_eq!(location(2, "services.worker"), "compose.yaml:7 ");
    assert_eq!(location(2, "services.worker.image"), "base.yaml:3 ");
}

#[test]
fn skipping_interpolation_keeps_variables() {
    let entries = "ports: ['${P}:80', 81]\n    scale: $N\n    env_file: absent\n    user: $$x";
    let options = Options { skip_interpolation: true, ..defaults() };
    let loaded = as_json(project(&options, &[("compose.yaml", service_with(entries))]));
    let service = &loaded["services"]["a"];
    assert_eq!(
        (&service["ports"][0], &service["ports"][1]["target"]),
        (&json!("${P}:80"), &json!(81))
    );
    assert_eq!((&service["scale"], &service["user"]), (&json!("$N"), &json!("$$x")));
    assert_eq!(service["env_file"], json!([{"path": "absent"}]));
}

const FAULTY_FILE: &str = r#"services:
  web:
    imgae: web
    ports: [$SECRET, "1-3:1-2", {published: 1}, "${PORT:?choose one}"]
    mem_limit: $SECRET
    tty: $UNSET
    user: ${SECRET!}
    environment:
      - A: 1
    env_file: [bad.env, absent.env]
    volumes: ["dta:/a", "conf/x:/b", "$UNSET:/c", "./d:/d:$SECRET", 'C:\x:/e']
    networks: [front, back]
    network_mode: host
    secrets: [{source: key, mode: 500}, other]
    depends_on: [db, bd, debug]
    healthcheck: {test: [curl], interval: 5}
    command: echo "$SECRET
  db:
    image: db
    image: db
    links: [web]
    command: run; $SECRET
    scale: 1
    deploy: {replicas: 2, colour: red, x-skep: {}}
    volumes: [/a:/same, /b:/same]
  debug: {image: debug, profiles: [tools]}
  no good: {image: a}
volumes:
  data: {name: a, external: {name: b}}
secrets:
  key: {file: a, environment: B}
"#;

#[test]
fn one_run_reports_every_error_without_a_secret() {
    let env =
        "hunter2 hunter2\nA=\"x\"hunter2\nB=a$hunter2\nC=${hunter2\nD= # hunter2\nE='hunter2\n";
    let options = with_variables(&[("SECRET", "hunter2")]);
    let report = report(&options, &[("compose.yaml", FAULTY_FILE), ("bad.env", env)]);
    assert!(!report.contains("hunter2"), "{report}");
    expect![[r##"
        bad.env:1: expected NAME=VALUE, with a name of letters, digits, "_", "." and "-"; start a comment with "#"
        bad.env:2: text follows the closing quote; quote the whole value and escape inner quotes with \
        bad.env:4: C: invalid interpolation; write ${NAME} or ${NAME:-default}, or $$ for a literal $
        bad.env:6: the value has no closing quote; add it
        compose.yaml:2: services.web: the service has no image; add "image:"
        compose.yaml:3: services.web.imgae: unknown key; did you mean "image"?
        compose.yaml:4: services.web.ports[0]: expected a port from 1 to 65535, or an ascending range such as 8000-8010; the form is [[ADDRESS:]PUBLISHED:]TARGET[/udp]
        compose.yaml:4: services.web.ports[1]: the published and the target range must have the same length
        compose.yaml:4: services.web.ports[2]: the key "target" is missing or empty
        compose.yaml:4: services.web.ports[3]: required variable PORT has no value: choose one
        compose.yaml:5: services.web.mem_limit: expected a size such as 512m or 1.5g
        compose.yaml:6: services.web.tty: the value is empty: expected true or false
        compose.yaml:7: services.web.user: invalid interpolation; write ${NAME} or ${NAME:-default}, or $$ for a literal $
        compose.yaml:9: services.web.environment[0]: expected a single value, but found a mapping; quote text that contains ": "
        compose.yaml:10: services.web.env_file: cannot read absent.env: no such file; create it or correct the path
        compose.yaml:11: services.web.volumes: volume "conf/x" is not defined; start the path of a bind mount with "./"
        compose.yaml:11: services.web.volumes: volume "dta" is not defined; did you mean "data"?
        compose.yaml:11: services.web.volumes[2]: a part of [SOURCE:]TARGET[:OPTIONS] is empty; check its variables
        compose.yaml:11: services.web.volumes[3]: unknown mount option; expected ro, rw, nocopy, z, Z, or a propagation such as rshared
        compose.yaml:11: services.web.volumes[4]: the source is a Windows path; use a path of the Linux host
        compose.yaml:12: services.web.networks: network "back" is not defined; add it under the top-level "networks:"
        compose.yaml:12: services.web.networks: network "front" is not defined; add it under the top-level "networks:"
        compose.yaml:13: services.web.network_mode: cannot be combined with "networks"; remove one
        compose.yaml:14: services.web.secrets: secret "other" is not defined; add it under the top-level "secrets:"
        compose.yaml:14: services.web.secrets[0].mode: the mode could be octal or decimal; write it like 0440
        compose.yaml:15: services.web.depends_on: dependency cycle: db -> web -> db; remove one dependency
        compose.yaml:15: services.web.depends_on: service "bd" is not defined; did you mean "db"?
        compose.yaml:15: services.web.depends_on: service "debug" is in an inactive profile; add --profile tools
        compose.yaml:16: services.web.healthcheck.interval: expected a duration with a unit, such as 30s or 1m30s
        compose.yaml:16: services.web.healthcheck.test: the list must start with CMD, CMD-SHELL or NONE
        compose.yaml:17: services.web.command: the command has an unclosed quote; close it, or write the command as a list
        compose.yaml:20: image: duplicate key, also on line 19; remove one
        compose.yaml:23: services.db.scale: differs from deploy.replicas; remove one
        compose.yaml:24: services.db.deploy.colour: unknown key; check its indentation, remove it, or prefix it with "x-" to ignore it
        compose.yaml:24: services.db.deploy.x-skep: x-skep belongs in a service, a port or a volume
        compose.yaml:27: services.no good: invalid name; use at most 255 letters, digits, ".", "_" and "-"
        compose.yaml:29: volumes.data.external.name: conflicts with "name"; write external: true
        compose.yaml:31: secrets.key: needs exactly one of: file, environment, external
        warning: bad.env:3: B: the value refers to a variable that is not set, which is replaced by an empty string; put the value in single quotes to keep a literal $
        warning: bad.env:5: D: the text from "#" on is the value, as in Compose, and not a comment; write "" before the comment for an empty value
        warning: compose.yaml:6: services.web.tty: variable UNSET is not set and is replaced by an empty string; set it in the environment or in .env, or write $$ for a literal $
        warning: compose.yaml:22: services.db.command: no shell runs the command, so the text from the first unquoted ;, &, |, < or > is ignored, as in Compose; use sh -c '...' to run all of it
        warning: compose.yaml:25: services.db.volumes: ignored, because the entry on line 25 has the same target
        warning: compose.yaml:29: volumes.data: no service uses this volume, so it is ignored
    "##]].assert_eq(&report);
}

#[test]
fn unusable_files_are_explained() {
    let mut reports = report(&defaults(), &[("other.yaml", "")]);
    for text in [
        &b"# only a comment"[..],
        b"PASSWORD=hunter2",
        b"web:\n  image: web",
        b"services:\n\tweb: {}",
        b"services:\n  a: {image: caf\xe9}",
        b"services:\n\0",
        "x-a:\u{a0}1\nx-b: 2".as_bytes(),
        b"```yaml",
        b"x-a: *.log",
        b"x-a: &a [*a]",
        b"x-a: !secret b",
        b"x-a: {{.Node.ID}}",
        b"x-a: {<<: 1}",
        b"include: [compose.yaml]",
        b"include: [absent.yaml, 'https://example.org/a.yaml', {env_file: a}]",
        b"services: {a: {extends: b}, b: {extends: a}, web: {extends: wbe}}",
        b"services: {a: {extends: {file: absent.yaml, service: a}}}",
    ] {
        reports += &report(&defaults(), &[("compose.yaml", text)]);
    }
    let files = [
        ("compose.yaml", "include: [a.yaml, a.yaml, b.yaml]"),
        ("docker-compose.yml", ""),
        ("a.yaml", "services: {a: {image: a}}"),
        ("b.yaml", "services: {a: {image: b}}"),
    ];
    reports += &report(&Options { profiles: strings(&["typo"]), ..defaults() }, &files);
    expect![[r#"
        /home/app: no Compose file found; change to the folder with compose.yaml, or name the file with -f (stack: -c)
        compose.yaml: the file is empty; define services under "services:"
        compose.yaml:1: this is not a Compose file: expected a mapping with a "services:" key
        compose.yaml:1: services at the top level are the obsolete format of version 1; indent them under a "services:" key
        compose.yaml:2: invalid YAML in column 2: tabs disallowed within this context (block indentation); indent with spaces, not tabs
        compose.yaml:2: the file is not valid UTF-8; save it as UTF-8
        compose.yaml:2: the file contains a NUL byte; save it as UTF-8
        compose.yaml:2: invalid YAML in column 4: mapping values are not allowed in this context; replace the non-breaking spaces in this or the previous line by plain spaces
        compose.yaml:1: invalid YAML in column 1: unexpected character: ``'; remove the Markdown fence
        compose.yaml:1: invalid YAML in column 6: while parsing node, found unknown anchor; define the anchor first, or quote a value that starts with "*"
        compose.yaml:1: the alias is inside the value that it refers to; move it
        compose.yaml:1: unsupported YAML tag; use !reset or !override, or quote a value that starts with "!"
        compose.yaml:1: a key must be a string; quote a value that starts with "{"
        compose.yaml:1: << needs a mapping or a list of mappings
        compose.yaml:1: include: compose.yaml includes itself; remove the cycle
        compose.yaml:1: include: cannot read absent.yaml: no such file; create it or correct the path
        compose.yaml:1: include: remote files are not supported; download the file and include the copy
        compose.yaml:1: include: the key "path" is missing or empty
        compose.yaml:1: services.b.extends: extends has a cycle: a -> b -> a; remove it
        compose.yaml:1: services.web.extends: the file has no service "wbe"; did you mean "web"?
        compose.yaml:1: services.a.extends: cannot read absent.yaml: no such file; create it or correct the path
        warning: b.yaml:1: services.a: merged with another definition at a.yaml:1
        warning: compose.yaml: no service is in the profile "typo"
        warning: docker-compose.yml: ignored in favour of compose.yaml; choose a file with -f (stack: -c)
    "#]].assert_eq(&reports);
}

fn repeated(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(line).collect()
}

#[test]
fn input_past_a_limit_is_refused() {
    let aliases = |count, items: &dyn Fn(usize) -> String| {
        format!(
            "x-0: &a0 x\n{}",
            repeated(count, |n| format!("x-{0}: &a{0} [{1}]\n", n + 1, items(n)))
        )
    };
    let services = |lines: String| format!("services:\n{lines}");
    let included: Vec<_> =
        (0..40).map(|n| (format!("{n}.yaml"), format!("include: [{}.yaml]", n + 1))).collect();
    let env_files: Vec<_> =
        (0..limits::FILES_MAX).map(|n| (format!("{n}.env"), String::new())).collect();
    let doubling = format!("A={}\n{}", "x".repeat(1 << 16), "A=$A$A\n".repeat(7));
    for (text, others, limit) in [
        ("#".repeat(limits::FILE_BYTES_MAX + 1), vec![], "file exceeds the limit of 4 MiB"),
        ("[".repeat(100_000), vec![], "64 levels"),
        ("- ".repeat(100_000), vec![], "64 levels"),
        (aliases(70, &|n| format!("*a{n}")), vec![], "64 levels"),
        (aliases(30, &|n| format!("*a{n}, *a{n}")), vec![], "250000 values"),
        (
            format!("x-a: &a {}\nx-b: [{}]", "x".repeat(10_000), "*a,".repeat(4000)),
            vec![],
            "32 MiB",
        ),
        (format!("x-a: {}", "${A:-".repeat(10_000)), vec![], "32 levels"),
        ("x-a: 1".into(), vec![(".env".into(), doubling)], "value exceeds the limit of 4 MiB"),
        (service_with("ports: [1-65535]"), vec![], "16384 ports"),
        (
            services(repeated(40, |n| format!("  s{n}: {{extends: s{}}}\n", n + 1))),
            vec![],
            "32 levels",
        ),
        ("include: [0.yaml]".into(), included, "32 levels"),
        (
            service_with(&format!(
                "env_file: [{}]",
                repeated(limits::FILES_MAX, |n| format!("{n}.env,"))
            )),
            env_files,
            "1000 files",
        ),
        (format!("name: {}", "x".repeat(256)), vec![], "255 bytes"),
    ] {
        let mut files = vec![("compose.yaml", &text)];
        files.extend(others.iter().map(|(name, text)| (name.as_str(), text)));
        let report = report(&defaults(), &files);
        assert!(report.contains(limit) && report.lines().count() == 1, "{limit}: {report:.500}");
    }
}

#[test]
fn mutated_input_never_panics_and_what_loads_can_be_printed() {
    const FRAGMENTS: [&str; 24] = [
        "[", "]", "{", "}", ": ", ":", "- ", "\n", "  ", "'", "\"", "\\", "$", "${", "&a ", "*a",
        "!reset ", "<<: ", "é", "null", "0", "-", "\n---\n", "#",
    ];
    let mut loaded = 0;
    for seed in 0..600 {
        let mut rng = Rng::new(seed);
        let mut below = |bound: usize| usize::try_from(rng.below(bound as u64)).unwrap();
        let sample = &SAMPLES[below(SAMPLES.len())].1[1..];
        let mut files: Vec<_> =
            sample.iter().map(|&(name, text)| (name, text.to_owned())).collect();
        for _ in 0..=below(3) {
            let text = &mut files[below(sample.len())].1;
            let start = text.floor_char_boundary(below(text.len() + 1));
            let end = text.floor_char_boundary(start + below(6));
            text.replace_range(start..end, FRAGMENTS[below(FRAGMENTS.len())]);
        }
        let options = Options { skip_interpolation: seed % 8 == 0, ..defaults() };
        match load(&options, &MemoryFiles::new(&files)) {
            (Some(project), _) => {
                let yaml = print(project, Format::Yaml, !options.skip_interpolation);
                let report = report(&options, &[("compose.yaml", &yaml)]);
                assert!(!report.contains("invalid YAML"), "seed {seed}: {report}");
                loaded += 1;
            }
            (None, diagnostics) => assert!(!diagnostics.errors.is_empty(), "seed {seed}"),
        }
    }
    assert!((30..570).contains(&loaded), "{loaded} of 600 loaded");
}

#[test]
fn an_env_file_in_latin_1_is_refused() {
    let compose = service_with("env_file: .env");
    let files = |env: &'static [u8]| [("compose.yaml", compose.as_bytes()), (".env", env)];
    for env in [&b"A=1\r\n# caf\xe9"[..], b"\nA=caf\xe9", b"A='\n# \xe9\n'"] {
        let expected = ".env:2: the file is not valid UTF-8; save it as UTF-8\n";
        assert_eq!(report(&defaults(), &files(env)), expected);
    }
}

#[test]
fn a_blank_after_a_variable_name_is_refused() {
    let text = service_with("environment: [TZ = Europe/Rome, A= b, map to guest=never]");
    assert_eq!(
        report(&defaults(), &[("compose.yaml", text)]),
        "compose.yaml:4: services.a.environment: the name \"TZ \" has a blank; write NAME=VALUE\n"
    );
}
