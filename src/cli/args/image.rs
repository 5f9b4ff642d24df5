//! `image …`, `pull` and `load`.

use argh::{ArgsInfo, FromArgs};

use super::group::command_group;
use crate::parse::value::{self, Filter};

command_group! {
    /// Manage images
    Image = "image", ImageCommand {
        History(History),
        Inspect(Inspect),
        Load(Load),
        Ls(Ls),
        Patch(Patch),
        Prune(Prune),
        Pull(Pull),
        Rm(Rm),
        Save(Save),
        Tag(Tag),
    }
}

/// Show the history of an image
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "history", note = "IMAGE")]
pub struct History {
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// print sizes and dates in human readable format (default true)
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean), short = 'H')]
    pub human: Option<bool>,
    /// don't truncate output
    #[argh(switch)]
    pub no_trunc: bool,
    /// show the history of this platform, such as "linux/arm64"
    #[argh(option, arg_name = "string")]
    pub platform: Option<String>,
    /// only show image IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    #[argh(positional)]
    pub image: String,
}

/// Display detailed information on one or more images
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "inspect", note = "IMAGE [IMAGE...]")]
pub struct Inspect {
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
    #[argh(positional)]
    pub images: Vec<String>,
}

/// Load an image from a tar archive or STDIN
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "load")]
pub struct Load {
    /// read from tar archive file, instead of STDIN
    #[argh(option, arg_name = "string", short = 'i')]
    pub input: Option<String>,
    /// suppress the load output
    #[argh(switch, short = 'q')]
    pub quiet: bool,
}

/// List images
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ls", note = "[REPOSITORY[:TAG]]")]
pub struct Ls {
    /// show all images (default hides intermediate images)
    #[argh(switch, short = 'a')]
    pub all: bool,
    /// show digests
    #[argh(switch)]
    pub digests: bool,
    /// filter output based on conditions provided
    #[argh(option, arg_name = "filter", from_str_fn(value::filter), short = 'f')]
    pub filter: Vec<Filter>,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// don't truncate output
    #[argh(switch)]
    pub no_trunc: bool,
    /// only show image IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// only list images that match this reference
    #[argh(positional)]
    pub reference: Option<String>,
}

/// Write the difference between two image archives, which `image load` applies
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "patch", note = "OLD_ARCHIVE NEW_ARCHIVE")]
pub struct Patch {
    /// the patch archive to write, such as "shop.patch"
    #[argh(option, arg_name = "string", short = 'o')]
    pub output: String,
    #[argh(positional)]
    pub old: String,
    #[argh(positional)]
    pub new: String,
}

/// Remove unused images
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "prune")]
pub struct Prune {
    /// remove all unused images, not just dangling ones
    #[argh(switch, short = 'a')]
    pub all: bool,
    /// provide filter values (e.g. "until=<timestamp>")
    #[argh(option, arg_name = "filter", from_str_fn(value::filter))]
    pub filter: Vec<Filter>,
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
}

/// Download an image from a registry
#[derive(Debug, Default, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "pull", note = "NAME[:TAG|@DIGEST]")]
pub struct Pull {
    /// set platform if server is multi-platform capable
    #[argh(option, arg_name = "string")]
    pub platform: Option<String>,
    /// suppress verbose output
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    #[argh(positional)]
    pub image: String,
}

/// Remove one or more images
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm", note = "IMAGE [IMAGE...]")]
pub struct Rm {
    /// force removal of the image
    #[argh(switch, short = 'f')]
    pub force: bool,
    /// do not delete untagged parents
    #[argh(switch)]
    pub no_prune: bool,
    #[argh(positional)]
    pub images: Vec<String>,
}

/// Save one or more images to a tar archive (streamed to STDOUT by default)
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "save", note = "IMAGE [IMAGE...]")]
pub struct Save {
    /// write to a file, instead of STDOUT
    #[argh(option, arg_name = "string", short = 'o')]
    pub output: Option<String>,
    /// save only these platforms, such as "linux/arm64,linux/arm/v7"
    #[argh(option, arg_name = "strings")]
    pub platform: Vec<String>,
    #[argh(positional)]
    pub images: Vec<String>,
}

/// Create a tag TARGET_IMAGE that refers to SOURCE_IMAGE
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "tag", note = "SOURCE_IMAGE[:TAG] TARGET_IMAGE[:TAG]")]
pub struct Tag {
    #[argh(positional)]
    pub source: String,
    /// the new name
    #[argh(positional)]
    pub target: String,
}
