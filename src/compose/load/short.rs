//! Expands the short syntax of mounts, devices and other keys into their long syntax.
//!
//! Unlike in Compose, a source of one letter is a volume and not a Windows drive.

use crate::node::{Node, Value};

type Expanded = Result<Value, String>;

pub(super) const PROPAGATIONS: &[&str] =
    &["private", "rprivate", "shared", "rshared", "slave", "rslave"];

/// A mapping whose entries all have the location of `origin`.
pub(super) fn mapping<'a>(
    origin: &Node,
    entries: impl IntoIterator<Item = (&'a str, Value)>,
) -> Value {
    let entry = |(key, value): (&str, Value)| (key.to_owned(), Node::new(value, &origin.location));
    Value::Map(entries.into_iter().map(entry).collect())
}

pub(super) fn single_item(text: &str, node: &Node) -> Expanded {
    Ok(Value::List(if text.is_empty() { Vec::new() } else { vec![node.clone()] }))
}

pub(super) fn path(text: &str, node: &Node) -> Expanded {
    Ok(mapping(node, [("path", text.into())]))
}

pub(super) fn build(text: &str, node: &Node) -> Expanded {
    Ok(mapping(node, [("context", text.into())]))
}

pub(super) fn extends(text: &str, node: &Node) -> Expanded {
    Ok(mapping(node, [("service", text.into())]))
}

pub(super) fn file_mount(text: &str, node: &Node) -> Expanded {
    Ok(mapping(node, [("source", text.into())]))
}

pub(super) fn gpus(text: &str, node: &Node) -> Expanded {
    if text != "all" {
        return Err("expected \"all\" or a list of device requests".into());
    }
    Ok(Value::List(vec![Node::new(mapping(node, [("count", text.into())]), &node.location)]))
}

pub(super) fn dependency(node: &Node) -> Value {
    mapping(node, [("condition", "service_started".into()), ("required", Value::Bool(true))])
}

pub(super) fn no_settings(_: &Node) -> Value {
    Value::Null
}

/// Expands `SOURCE[:TARGET][:PERMISSIONS]`.
pub(super) fn device(text: &str, node: &Node) -> Expanded {
    let is_permissions = |text: &str| !text.is_empty() && text.chars().all(|c| "rwm".contains(c));
    let (source, target, permissions) = match text.splitn(4, ':').collect::<Vec<_>>()[..] {
        [source] => (source, source, "rwm"),
        [source, permissions] if is_permissions(permissions) => (source, source, permissions),
        [source, target] => (source, target, "rwm"),
        [source, target, permissions] => (source, target, permissions),
        _ => return Err("expected SOURCE[:TARGET][:PERMISSIONS]".into()),
    };
    let entries = [("source", source), ("target", target), ("permissions", permissions)];
    Ok(mapping(node, entries.map(|(key, text)| (key, text.into()))))
}

/// Expands `[SOURCE:]TARGET[:OPTIONS]`.
pub(super) fn mount(text: &str, node: &Node) -> Expanded {
    let parts: Vec<&str> = text.splitn(4, ':').collect();
    if parts.contains(&"") {
        return Err("a part of [SOURCE:]TARGET[:OPTIONS] is empty; check its variables".into());
    }
    let (source, target, options) = match parts[..] {
        [drive, path, _, ..]
            if drive.len() == 1 && (path.starts_with('\\') || parts[2].starts_with('/')) =>
        {
            return Err("the source is a Windows path; use a path of the Linux host".into());
        }
        [target] => (None, target, None),
        [source, target] => (Some(source), target, None),
        [source, target, options] => (Some(source), target, Some(options)),
        _ => return Err("too many colons; expected [SOURCE:]TARGET[:OPTIONS]".into()),
    };
    let is_bind = source.is_some_and(|source| source.starts_with(['.', '/', '~']));
    let (mut bind, mut volume, mut read_only) = (Vec::new(), Vec::new(), false);
    for option in options.into_iter().flat_map(|options| options.split(',')) {
        match option {
            "ro" | "rw" => read_only = option == "ro",
            "nocopy" => volume.push(("nocopy", Value::Bool(true))),
            "z" | "Z" => bind.push(("selinux", option.into())),
            // These only tune file sharing on macOS.
            "cached" | "delegated" | "consistent" => {}
            _ if PROPAGATIONS.contains(&option) => bind.push(("propagation", option.into())),
            _ => {
                let known = "ro, rw, nocopy, z, Z, or a propagation such as rshared";
                return Err(format!("unknown mount option; expected {known}"));
            }
        }
    }
    let mut entries = vec![
        ("type", if is_bind { "bind" } else { "volume" }.into()),
        ("target", target.into()),
        ("read_only", Value::Bool(read_only)),
    ];
    entries.extend(source.map(|source| ("source", source.into())));
    if is_bind || !bind.is_empty() {
        entries.push(("bind", mapping(node, bind)));
    }
    if !is_bind || !volume.is_empty() {
        entries.push(("volume", mapping(node, volume)));
    }
    Ok(mapping(node, entries))
}
