//! Tests of template expansion: every field, every error and arbitrary input.

use proptest::prelude::*;
use skep_base::id::NodeId;
use skep_model::node::NodeDescription;
use skep_model::service::{ContainerSpec, Labels, Mount, MountKind, Propagation};
use skep_model::task::Task;

use super::{Context, EXPANDED_BYTES_MAX, TemplateError, expand, expand_container, task_name};
use crate::fixture;

const NODE: NodeId = NodeId::new(7);

fn task() -> Task {
    let mut task = fixture::task(2, 3);
    task.slot = 4;
    let labels =
        [("zone", "east"), ("com.example.tier", "front"), ("spaces", " x "), ("empty", "")];
    task.service_labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    task
}

fn description() -> NodeDescription {
    let mut description = NodeDescription { hostname: "pi".to_owned(), ..Default::default() };
    description.platform.os = "linux".to_owned();
    description.platform.arch = "arm64".to_owned();
    description
}

fn expanded(text: &str, task: &Task) -> Result<String, TemplateError> {
    let description = description();
    expand(text, Some(&Context { task, node: NODE, description: &description }))
}

#[test]
fn a_quoted_delimiter_is_text() {
    let entry = r#"A={{"{{"}}.Name}}"#;
    assert_eq!(expand(entry, None).as_deref(), Ok("A={{.Name}}"));
}

#[test]
fn every_field() {
    for (text, value) in [
        ("{{.Service.ID}}", "0000000000000000000000003"),
        ("{{.Service.Name}}", "web"),
        ("{{.Service.Labels.zone}}", "east"),
        ("{{.Service.Labels.nope}}", ""),
        ("{{.Service.Labels.empty}}", ""),
        (r#"{{index .Service.Labels "com.example.tier"}}"#, "front"),
        ("{{index .Service.Labels `com.example.tier`}}", "front"),
        (r#"{{ index  .Service.Labels  "zone" }}"#, "east"),
        (r#"{{index .Service.Labels "nope"}}"#, ""),
        ("{{.Node.ID}}", "0000000000000000000000007"),
        ("{{.Node.Hostname}}", "pi"),
        ("{{.Node.Platform.OS}}", "linux"),
        ("{{.Node.Platform.Architecture}}", "aarch64"),
        ("{{.Task.ID}}", "0000000000000000000000002"),
        ("{{.Task.Name}}", "web.4.0000000000000000000000002"),
        ("{{.Task.Slot}}", "4"),
        ("a{{.Task.Slot}}b{{ .Node.Hostname }}c", "a4bpic"),
        ("{{.Task.Slot}}{{.Task.Slot}}", "44"),
        ("}} { {", "}} { {"),
        ("", ""),
    ] {
        assert_eq!(expanded(text, &task()).as_deref(), Ok(value), "{text}");
        assert!(expand(text, None).is_ok(), "{text} is refused before there is a task");
    }
}

#[test]
fn global_task_uses_its_node_as_slot() {
    let task = Task { slot: 0, node: Some(NODE), ..task() };
    let node = NODE.to_string();
    assert_eq!(expanded("{{.Task.Slot}}", &task), Ok(node.clone()));
    assert_eq!(task_name(&task), format!("web.{node}.{}", task.id));
    assert_eq!(task_name(&Task { node: None, ..task }), "web.0.0000000000000000000000002");
}

#[test]
fn trim_markers_remove_only_literal_whitespace() {
    for (text, value) in [
        ("a  {{- .Task.Slot}}  b", "a4  b"),
        ("a  {{.Task.Slot -}}  b", "a  4b"),
        ("a \t\r\n{{- .Task.Slot -}} \t\r\n b", "a4b"),
        ("{{.Task.Slot -}}  {{- .Task.Slot}}", "44"),
        ("{{- .Task.Slot -}}", "4"),
        // Action output and characters that Go does not treat as whitespace are preserved.
        ("{{.Service.Labels.spaces}}{{- .Task.Slot}}", " x 4"),
        ("{{.Service.Labels.spaces}} {{- .Task.Slot}}", " x 4"),
        ("a\u{a0}{{- .Task.Slot -}}\u{a0}b", "a\u{a0}4\u{a0}b"),
    ] {
        assert_eq!(expanded(text, &task()).as_deref(), Ok(value), "{text}");
    }
}

#[test]
fn invalid_template_is_rejected_with_or_without_a_task() {
    for (text, error) in [
        ("{{", "unclosed action"),
        ("a {{.Task.Slot", "unclosed action"),
        ("{{.Task.Slot}} {{.Task.Slot}", "unclosed action"),
        ("{{}}", "missing value for command"),
        ("{{  }}", "missing value for command"),
        ("{{Task.Slot}}", "function \"Task.Slot\" not defined"),
        ("{{-.Task.Slot}}", "function \"-.Task.Slot\" not defined"),
        ("{{.Nope}}", "executing \"expansion\" at <.Nope>: can't evaluate field .Nope"),
        ("{{.}}", "executing \"expansion\" at <.>: can't evaluate field ."),
        ("{{.Task}}", "executing \"expansion\" at <.Task>: can't evaluate field .Task"),
        (
            "{{.task.slot}}",
            "executing \"expansion\" at <.task.slot>: can't evaluate field .task.slot",
        ),
        ("{{.Task.Slot | printf}}", "unexpected \" \" in operand"),
        ("{{.Task.Slot|printf}}", "unexpected \"|\" in operand"),
        ("{{$x}}", "unexpected \"$\" in operand"),
        ("{{\"text\"}}", "unexpected \"\"\" in operand"),
        ("{{(.Task.Slot)}}", "unexpected \"(\" in operand"),
        ("{{if .Task.Slot}}x{{end}}", "unexpected \" \" in operand"),
        ("{{index .Service.Labels}}", "unexpected \"\" in operand"),
        ("{{index .Service.Labels zone}}", "unexpected \"zone\" in operand"),
        ("{{index .Node \"x\"}}", "executing \"expansion\" at <.Node>: can't evaluate field .Node"),
    ] {
        let text_of = |error: TemplateError| error.to_string();
        let expected = format!("template: expansion:1: {error}");
        assert_eq!(expanded(text, &task()).map_err(text_of), Err(expected.clone()), "{text}");
        assert_eq!(expand(text, None).map_err(text_of), Err(expected), "{text}");
    }
}

#[test]
fn a_result_is_not_longer_than_the_limit() {
    let longest = "x".repeat(EXPANDED_BYTES_MAX);
    assert_eq!(expanded(&longest, &task()), Ok(longest.clone()));
    for text in [format!("{longest}x"), format!("{longest}{{{{.Task.Slot}}}}")] {
        let error = expanded(&text, &task()).unwrap_err();
        let expected = "template: expansion:1: the result is longer than 65536 bytes";
        assert_eq!(error.to_string(), expected);
    }
    let mut task = task();
    task.service_labels.insert("zone".to_owned(), "y".repeat(EXPANDED_BYTES_MAX / 4));
    let grows = "{{.Service.Labels.zone}}".repeat(4);
    assert_eq!(expanded(&grows, &task).map(|text| text.len()), Ok(EXPANDED_BYTES_MAX));
    assert_eq!(expanded(&grows.repeat(2), &task), Err(TemplateError::TooLong));
}

fn bind(source: &str, target: &str) -> Mount {
    let (propagation, non_recursive) = (Propagation::Rprivate, false);
    let kind = MountKind::Bind { source: source.to_owned(), propagation, non_recursive };
    Mount::new(target.to_owned(), false, kind)
}

fn volume(name: &str) -> Mount {
    let (labels, no_copy, subpath) = (Labels::new(), false, String::new());
    let kind = MountKind::Volume { name: name.to_owned(), labels, no_copy, subpath };
    Mount::new("/v".to_owned(), false, kind)
}

fn container(env: &str, hostname: &str, mounts: Vec<Mount>) -> ContainerSpec {
    let (env, hostname) = (vec![env.to_owned()], hostname.to_owned());
    // As in Docker, the image and labels are not expanded.
    let image = "{{.Nope}}".to_owned();
    ContainerSpec { env, hostname, mounts, image, ..ContainerSpec::default() }
}

#[test]
fn env_hostname_and_mounts_are_expanded_and_nothing_else() {
    let (task, description) = (task(), description());
    let context = Context { task: &task, node: NODE, description: &description };
    let slot = "{{.Task.Slot}}";
    let mounts =
        vec![bind(&format!("/d/{slot}"), &format!("/t/{slot}")), volume(&format!("v{slot}"))];
    let expected = container("N=4", "h4", vec![bind("/d/4", "/t/4"), volume("v4")]);
    let input = container(&format!("N={slot}"), &format!("h{slot}"), mounts);
    assert_eq!(expand_container(&input, Some(&context)), Ok(expected));
}

#[test]
fn an_error_names_the_value() {
    let unclosed = "template: expansion:1: unclosed action";
    for (container, error) in [
        (container("A={{", "", Vec::new()), "expanding env failed: expanding \"A={{\""),
        (container("", "h{{", Vec::new()), "expanding hostname failed"),
        (
            container("", "", vec![bind("/a{{", "/b")]),
            "expanding mounts failed: expanding mount source \"/a{{\"",
        ),
        (
            container("", "", vec![bind("/a", "/b{{")]),
            "expanding mounts failed: expanding mount target \"/b{{\"",
        ),
        (
            container("", "", vec![volume("v{{")]),
            "expanding mounts failed: expanding mount source \"v{{\"",
        ),
    ] {
        assert_eq!(expand_container(&container, None), Err(format!("{error}: {unclosed}")));
    }
    let long = container(&format!("A={}{{{{", "é".repeat(200)), "", Vec::new());
    let error = expand_container(&long, None).unwrap_err();
    assert!(error.contains(&format!("\"A={}\"…", "é".repeat(98))), "{error}");
}

/// Random concatenations of template fragments.
fn fragments() -> impl Strategy<Value = String> {
    const FRAGMENTS: &[&str] = &[
        "{{",
        "}}",
        "{",
        "}",
        "- ",
        " -",
        " ",
        "\n",
        ".",
        "index ",
        ".Service.Labels",
        ".Task.Slot",
        "\"",
        "`",
        "zone",
        "é",
        "$",
        "|",
        "{{.Task.Slot}}",
        "{{- .Service.Labels.spaces -}}",
    ];
    let fragment = proptest::sample::select(FRAGMENTS);
    proptest::collection::vec(fragment, 0..12).prop_map(|fragments| fragments.concat())
}

proptest! {
    #[test]
    fn arbitrary_input_is_validated_and_expanded_consistently(text in prop_oneof![fragments(), any::<String>()]) {
        let with_task = expanded(&text, &task());
        prop_assert_eq!(with_task.is_ok(), expand(&text, None).is_ok(), "validation matches expansion");
        if let Ok(result) = with_task {
            prop_assert!(result.len() <= EXPANDED_BYTES_MAX);
            // The task's values contain no braces, so nothing is expanded twice.
            prop_assert!(!text.contains("{{") || result != text);
        }
    }

    #[test]
    fn text_without_actions_is_unchanged(text in any::<String>()) {
        let text = text.replace("{{", "{");
        prop_assume!(!text.contains("{{"));
        prop_assert_eq!(expanded(&text, &task()), Ok(text.clone()));
        prop_assert_eq!(expand(&text, None), Ok(text));
    }
}

/// Expands `template` as the secret `s2`, or as the config `c1`, beside a binary secret `s1`.
fn expanded_file(template: &[u8], is_secret: bool) -> Result<Vec<u8>, String> {
    use skep_model::protocol::delivery::{Content, Contents};
    let mut container =
        ContainerSpec { env: vec!["A=1".into(), "A=2=3".into()], ..Default::default() };
    container.secrets.push(fixture::secret_ref(1));
    if is_secret {
        container.secrets.push(fixture::secret_ref(2));
    } else {
        container.configs.push(fixture::config_ref(1));
    }
    let contents = [(&b"\xff{{raw}}"[..], false), (template, true)];
    let contents = contents.map(|(data, templating)| Content { data: data.into(), templating });
    let stored: Contents = container.files().map(|file| file.key).zip(contents).collect();
    let (task, description) = (task(), description());
    let context = Context { task: &task, node: NODE, description: &description };
    let files =
        super::task_files(&container, &context, &stored).map_err(|error| error.to_string())?;
    assert_eq!(*files[0].data, *b"\xff{{raw}}", "only templates are expanded");
    assert!(!format!("{files:?} {stored:?}").contains("255"), "Debug omits the data");
    Ok(files[1].data.to_vec())
}

#[test]
fn templated_secrets_and_configs() {
    for (template, expected) in [
        ("a={{secret \"s1\"}};", &b"a=\xff{{raw}};"[..]),
        ("{{ env `A` }}|{{env \"B\"}}", b"2=3|"),
        ("{{.Service.Name}}.{{.Task.Slot}}@{{.Node.Hostname}}", b"web.4@pi"),
        ("a \n{{- /* note */ -}}\n {{\"{{\"}}", b"a{{"),
        ("{{config \"c1\"}}", b"{{config \"c1\"}}"),
    ] {
        assert_eq!(expanded_file(template.as_bytes(), false).unwrap(), expected, "{template}");
    }
    let huge = format!("{}{}", "x".repeat(500_000), "{{secret \"s2\"}}".repeat(9));
    for (template, expected) in [
        (&b"hunter2\n{{hunter2"[..], "line 2: unclosed action"),
        (b"{{hunter2}}", "line 1: unsupported action"),
        (b"{{.hunter2}}", "line 1: unknown field"),
        (b"{{index .Service.Labels hunter2}}", "line 1: unsupported action"),
        (b"\n\n{{secret \"hunter2\"}}", "line 3: target not found"),
        (b"{{config \"s1\"}}", "line 1: target not found"),
        (b"hunter2\xff", "it is not UTF-8 text"),
        (huge.as_bytes(), "line 1: the result exceeds"),
    ] {
        let error = expanded_file(template, true).unwrap_err();
        let start = format!("failed to expand templated secret s2: {expected}");
        assert!(error.starts_with(&start) && !error.contains("hunter2"), "{error}");
    }
    let error = expanded_file(b"a {{.Nope}} b", false).unwrap_err();
    assert_eq!(error, "failed to expand templated config c1: line 1: \"{{.Nope}}\": unknown field");
}
