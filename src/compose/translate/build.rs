//! The `build` section of a service.

use skep_model::image::platform::Platform;

use super::Scope;
use super::field::Field;
use crate::stack::{Build, Defaults};

/// Compose's name for the image of a service that names none.
pub fn default_image(project: &str, key: &str) -> String {
    format!("{project}-{key}").to_lowercase()
}

pub(super) fn translate(scope: &Scope<'_>, service: &Field<'_>) -> Option<Build> {
    let field = service.get("build")?;
    if scope.defaults == Defaults::Swarm && service.text("image").is_some_and(|it| !it.is_empty()) {
        field.ignore(
            "'stack deploy' runs the image that `image` names; 'skep compose build' builds it",
        );
        return None;
    }
    let platforms = service.get("platform").filter(|it| it.node.as_str() != Some(""));
    let platforms = field.list("platforms").into_iter().chain(platforms);
    let parse = |text: &str| Platform::parse(text).ok_or("write a platform such as linux/arm64");
    let mut build = Build {
        context: location(scope, &field, &field.text("context").unwrap_or_default()),
        dockerfile: field.text("dockerfile_inline"),
        platforms: platforms.filter_map(|it| it.parse(parse)).collect(),
        is_forced: service.node.str_at("pull_policy") == Some("build"),
        ..Build::default()
    };
    let full_name = |it: String| Some(format!("{}_{}", scope.stack, it.strip_prefix("service:")?));
    build.context_services =
        field.text_map("additional_contexts").into_values().filter_map(full_name).collect();
    build.flags = flags(scope, &field, &build.context);
    // Any other isolation would confine the build more than the builder's default does.
    field.choice("isolation", &["default"]);
    field.list("secrets").iter().for_each(|it| add_secret(scope, it, &mut build));
    for (_, other) in
        field.children().iter().filter(|it| !it.1.was_read() && !it.0.starts_with("x-"))
    {
        other.ignore("skep does not pass it to the builder");
    }
    field.skip();
    Some(build)
}

fn flags(scope: &Scope<'_>, field: &Field<'_>, context: &str) -> Vec<String> {
    let pairs =
        |key| field.text_map(key).into_iter().map(|(name, value)| format!("{name}={value}"));
    let dockerfile = field.text("dockerfile").map(|name| match context.starts_with('/') {
        true => std::path::Path::new(context).join(name).display().to_string(),
        false => name,
    });
    let contexts = field.text_map("additional_contexts").into_iter();
    let contexts =
        contexts.map(|(name, value)| format!("{name}={}", location(scope, field, &value)));
    let values: [(&str, Vec<String>); 9] = [
        ("file", dockerfile.into_iter().collect()),
        ("target", field.text("target").into_iter().collect()),
        ("network", field.text("network").into_iter().collect()),
        ("shm-size", field.bytes("shm_size").iter().map(i64::to_string).collect()),
        ("build-arg", pairs("args").collect()),
        ("label", pairs("labels").collect()),
        ("build-context", contexts.collect()),
        (
            "add-host",
            field.texts("extra_hosts").iter().map(|it| it.replacen('=', ":", 1)).collect(),
        ),
        ("ssh", field.texts("ssh").into_iter().chain(pairs("ssh")).collect()),
    ];
    let switches = [("no_cache", "--no-cache"), ("pull", "--pull")].into_iter();
    let mut flags: Vec<_> =
        switches.filter(|it| field.flag(it.0)).map(|it| it.1.to_owned()).collect();
    for (name, values) in values {
        flags.extend(values.iter().filter(|it| !it.is_empty()).map(|it| format!("--{name}={it}")));
    }
    flags
}

/// A URL as it is, the image of a service, or a path in its absolute form.
fn location(scope: &Scope<'_>, field: &Field<'_>, text: &str) -> String {
    if let Some(key) = text.strip_prefix("service:") {
        let service = scope.root.node.get("services").and_then(|all| all.get(key));
        if service.and_then(|it| it.get("build")).is_none() {
            field.error(format!("{text:?} names no active service with a build section"));
        }
        let default = default_image(scope.stack, key);
        return format!(
            "docker-image://{}",
            service.and_then(|it| it.str_at("image")).unwrap_or(&default)
        );
    }
    if (text.contains("://") || text.starts_with("git@")) && !text.starts_with('-') {
        return text.to_owned();
    }
    scope.resolve(field, text).display().to_string()
}

/// The content appears in no argument, and stays on this machine.
fn add_secret(scope: &Scope<'_>, reference: &Field<'_>, build: &mut Build) {
    let key = reference.text("source").unwrap_or_default();
    let Some((definition, _)) = scope.definition("secrets", &key) else { return };
    let source = match (definition.text("file"), definition.text("environment")) {
        (Some(path), _) => format!("src={}", scope.resolve(&definition, &path).display()),
        (None, Some(name)) => {
            build
                .variables
                .extend(scope.project.environment.get(&name).map(|it| (name.clone(), it.clone())));
            format!("env={name}")
        }
        (None, None) => return reference.error("a build secret needs `file` or `environment`"),
    };
    let id = reference.text("target").unwrap_or(key);
    if id.contains([',', '"']) || source.contains([',', '"']) {
        reference.error("builders accept no comma or quote in a secret's name or path: rename it");
    }
    build.flags.push(format!("--secret=id={id},{source}"));
}
