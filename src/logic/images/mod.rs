//! Decisions about the images of a cluster. They depend on a view of the store and on a
//! [`Survey`], which a manager collects from the nodes when it needs one.
//!
//! * [`tags`]: which loaded image a tag stands for.
//! * [`pulled`]: which pulled image a tag stands for.
//! * [`platforms`]: which manifests a loaded index has.
//! * [`turns`]: which node may fetch an image now, and from which nodes.
//! * [`standby`]: which node gets a second copy.

#[cfg(test)]
mod fixture;
pub mod platforms;
pub mod pulled;
pub mod standby;
pub mod tags;
pub mod turns;

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_model::image::inventory::{HeldImage, Inventory};
use skep_model::image::reference::Reference;
use skep_model::node::Node;

use super::scheduler::can_run;
use crate::view::View;

/// The images of each node that responded.
pub type Survey = BTreeMap<NodeId, Inventory>;

/// One node's copy of an image.
#[derive(Clone, Copy, Debug)]
pub struct ImageCopy<'a> {
    pub node: &'a Node,
    pub image: &'a HeldImage,
}

impl ImageCopy<'_> {
    /// Whether the copy has a platform that `node` runs.
    fn runs_on(&self, node: &Node) -> bool {
        self.image.platforms.iter().any(|it| can_run(&node.description.platform, it))
    }
}

/// The copies that the nodes have under this name.
#[must_use]
pub fn copies<'a>(view: &'a View, survey: &'a Survey, name: &Reference) -> Vec<ImageCopy<'a>> {
    let copy = |node: &'a Node| Some(ImageCopy { node, image: survey.get(&node.id)?.find(name)? });
    view.nodes.iter().filter_map(|(node, _)| copy(node)).collect()
}
