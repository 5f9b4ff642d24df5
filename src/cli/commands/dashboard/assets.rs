//! The files of the page, embedded in the binary.

use crate::embedded::{Embedded, embed};

macro_rules! asset {
    ($name:literal, $content_type:literal) => {
        ($name, $content_type, embed!("dashboard/", $name))
    };
}

/// Name, content type and content. `types.js` holds only JSDoc types, which browsers never load.
static ASSETS: [(&str, &str, Embedded); 13] = [
    asset!("index.html", "text/html"),
    asset!("style.css", "text/css"),
    asset!("icon.svg", "image/svg+xml"),
    asset!("cluster.js", "text/javascript"),
    asset!("details.js", "text/javascript"),
    asset!("dom.js", "text/javascript"),
    asset!("format.js", "text/javascript"),
    asset!("logs.js", "text/javascript"),
    asset!("main.js", "text/javascript"),
    asset!("overview.js", "text/javascript"),
    asset!("storage.js", "text/javascript"),
    asset!("stream.js", "text/javascript"),
    asset!("widgets.js", "text/javascript"),
];

/// The content type and content of a file. The empty name means the page itself.
pub(super) fn find(name: &str) -> Option<(&'static str, &'static str)> {
    let name = if name.is_empty() { "index.html" } else { name };
    ASSETS.iter().find(|asset| asset.0 == name).map(|asset| (asset.1, asset.2.text()))
}
