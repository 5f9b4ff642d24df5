//! Warns before data goes to a node that runs the images of another architecture.

use skep_base::escape;
use skep_model::engine::node::Node;
use skep_model::image::platform::Platform;

use crate::client::Client;
use crate::context::Context;
use crate::error::CliError;

/// A node's name, and the architecture of the images that it runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Machine<'a> {
    pub(crate) name: &'a str,
    /// As in an image, or as in a node's description. Empty if it is unknown.
    pub(crate) architecture: &'a str,
}

/// `None` if both have one architecture. ARMv6 and ARMv7 lay data out alike, so they count as one.
pub(crate) fn warning(from: Machine<'_>, to: Machine<'_>) -> Option<String> {
    let [old, new] =
        [from, to].map(|it| Platform::linux(it.architecture, "").with_oci_names().architecture);
    (old != new && !old.is_empty() && !new.is_empty()).then(|| {
        escape::single_line(&format!(
            "WARNING: {} has the architecture {new}, but the data comes from {} with {old}. Some \
             programs, such as PostgreSQL, cannot use the files of another architecture.",
            to.name, from.name
        ))
        .into_owned()
    })
}

/// The warning for two nodes, given by ID or name. `None` also if the request fails, because advice
/// must not fail its command.
pub(crate) fn between(client: &Client, from: &str, to: &str) -> Option<String> {
    let nodes: Vec<Node> = client.get("/nodes").ok()?;
    // A description has the platform of the node's images, even with a 64-bit kernel below them.
    let find = |key: &str| {
        let node = nodes.iter().find(|it| it.id == key || it.description.hostname == key)?;
        let description = &node.description;
        Some(Machine {
            name: &description.hostname,
            architecture: &description.platform.architecture,
        })
    };
    warning(find(from)?, find(to)?)
}

/// Prints the warning of [`between`], if there is one.
pub(crate) fn warn(from: &str, to: &str, ctx: &mut Context) -> Result<(), CliError> {
    between(&ctx.client, from, to).map_or(Ok(()), |it| ctx.print_error(&it))
}
