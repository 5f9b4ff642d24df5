//! `inspect`: finds objects by name or ID, whatever their type.
//!
//! For a task's ID, it prints the fields of both the container and the task, unless `--type` is
//! set.

use skep_model::error_code::ErrorCode;
use skep_model::label;

use crate::args::container::InspectAny;
use crate::client::{Client, encode};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::output::format;

/// A type of object.
struct ObjectType {
    /// The value of `--type`.
    name: &'static str,
    /// The parts of the request path before and after the object's name.
    path: (&'static str, &'static str),
    /// The struct that templates see; empty for plain JSON.
    template: &'static str,
}

/// All types, in the order in which Docker tries them.
const TYPES: [ObjectType; 9] = [
    ObjectType { name: "container", path: ("/containers/", "/json"), template: "" },
    ObjectType { name: "image", path: ("/images/", "/json"), template: "ImageInspect" },
    ObjectType { name: "network", path: ("/networks/", ""), template: "NetworkResource" },
    ObjectType { name: "volume", path: ("/volumes/", ""), template: "Volume" },
    ObjectType {
        name: "service",
        path: ("/services/", "?insertDefaults=true"),
        template: "Service",
    },
    ObjectType { name: "task", path: ("/tasks/", ""), template: "" },
    ObjectType { name: "node", path: ("/nodes/", ""), template: "Node" },
    ObjectType { name: "secret", path: ("/secrets/", ""), template: "Payload" },
    ObjectType { name: "config", path: ("/configs/", ""), template: "Payload" },
];

/// Prints the objects as one JSON array, or each through a template.
pub(crate) fn any(args: &InspectAny, ctx: &mut Context) -> Result<(), CliError> {
    let is_selected =
        |object_type: &&ObjectType| args.kind.as_ref().is_none_or(|kind| kind == object_type.name);
    let types: Vec<&ObjectType> = TYPES.iter().filter(is_selected).collect();
    let kind = args.kind.as_deref().unwrap_or("object");
    if types.is_empty() {
        let names = TYPES.map(|it| it.name).join(", ");
        return Err(plain(format!("unknown type {kind:?}: use one of {names}")));
    }
    let template = args.format.as_deref().filter(|template| !template.is_empty());
    let (mut found, mut errors) = (Vec::new(), Vec::new());
    for name in &args.names {
        match find(&ctx.client, &types, name) {
            Ok(Some((it, json))) if template.is_some() => {
                ctx.print(&format::inspect(it.template, &[json], template)?)?;
            }
            Ok(Some((_, json))) => found.push(json),
            Ok(None) => errors.push(format!("Error: No such {kind}: {name}").into()),
            Err(error @ CliError::Daemon { .. }) => errors.push(error.problem()),
            Err(error) => return Err(error),
        }
    }
    if template.is_none() {
        ctx.print(&format::inspect("", &found, None)?)?;
    }
    format::report_errors(ctx, &errors)
}

/// Returns the JSON of the first of `types` that has an object with this name.
fn find<'a>(
    client: &Client,
    types: &[&'a ObjectType],
    name: &str,
) -> Result<Option<(&'a ObjectType, String)>, CliError> {
    let (mut unavailable, mut replica) = (None, None);
    for it in types {
        match client.get_text(&format!("{}{}{}", it.path.0, encode(name), it.path.1)) {
            // A service's name means its container only if no other object has that name.
            Ok(json) if it.name == "container" && is_replica_of(&json, name) => {
                replica = Some((*it, json.trim().to_owned()));
            }
            Ok(json) => return Ok(Some((it, json.trim().to_owned()))),
            Err(error) if error.is_not_found() => {}
            Err(_) if replica.is_some() => {}
            // A name such as `Web` is valid for other types, but not for an image.
            Err(CliError::Daemon { status: 400, .. }) if types.len() > 1 && it.name == "image" => {}
            Err(CliError::Daemon {
                code: ErrorCode::NotManager | ErrorCode::NotInSwarm, ..
            }) if types.len() > 1 => {}
            // Without a quorum, local images and volumes can still be found.
            Err(error @ CliError::Daemon { status: 503, .. }) if it.name == "container" => {
                unavailable = Some(error);
            }
            Err(CliError::Daemon { status: 503, .. })
                if it.name == "network" && unavailable.is_some() => {}
            Err(error) => return Err(error),
        }
    }
    unavailable.map_or(Ok(replica), Err)
}

fn is_replica_of(container: &str, service: &str) -> bool {
    let container: serde_json::Value =
        serde_json::from_slice(container.as_bytes()).unwrap_or_default();
    let labels = serde_json::from_value(container["Config"]["Labels"].clone()).unwrap_or_default();
    label::SERVICE_NAME.get(&labels) == Some(service)
}
