//! Chooses the manifests of an image that the nodes of a service would run.
//!
//! An index changes whenever any of its platforms does, so only these manifests show whether a
//! service would get another image. A service is still pinned to the index where possible, because
//! a standby may have another architecture.

use std::collections::BTreeSet;

use super::digest::Digest;
use super::platform::Platform;

/// The manifest that an image has for one platform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageVariant {
    pub platform: Platform,
    pub manifest: Digest,
}

/// Which of the variants that a node can run it may use.
#[derive(Clone, Copy, Debug)]
pub enum Need<'a> {
    Any,
    /// The file's `platform`.
    Platform(&'a Platform),
    /// The architecture that the node runs of this earlier image.
    Like(&'a [ImageVariant]),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection<'a> {
    pub manifests: BTreeSet<Digest>,
    /// The service must name this manifest, because a node would choose another from the index.
    pub pin: Option<&'a ImageVariant>,
}

/// `hosts` has the platforms of the service's nodes. With [`Need::Like`] each needs a variant, and
/// otherwise one does.
///
/// # Errors
/// The platform that the image lacks.
pub fn select<'a>(
    image: &'a [ImageVariant],
    hosts: &[Platform],
    need: Need<'_>,
) -> Result<Selection<'a>, Platform> {
    let (mut selection, mut missing) = (Selection::default(), None);
    for host in hosts {
        let (wanted, is_exact) = match need {
            Need::Any => (None, false),
            Need::Platform(platform) => (Some(platform), true),
            Need::Like(old) => (best(old.iter(), host).map(|it| &it.platform), old.len() == 1),
        };
        let fits = |ImageVariant { platform, .. }: &&ImageVariant| {
            wanted.is_none_or(|wanted| {
                wanted.architecture == platform.architecture
                    && (!is_exact || wanted.rank(platform).is_some())
            })
        };
        match (best(image.iter().filter(fits), host), need, wanted) {
            (Some(chosen), ..) => {
                selection.manifests.insert(chosen.manifest);
                if best(image.iter(), host) != Some(chosen) {
                    selection.pin = Some(chosen);
                }
            }
            (None, Need::Like(_), Some(running)) => return Err(running.clone()),
            (None, ..) => missing = Some(wanted.unwrap_or(host)),
        }
    }
    if let Some(pin) = selection.pin {
        selection.manifests = [pin.manifest].into();
    }
    missing.filter(|_| selection.manifests.is_empty()).cloned().map_or(Ok(selection), Err)
}

/// The variant that a node of this platform pulls.
fn best<'a>(
    variants: impl Iterator<Item = &'a ImageVariant>,
    host: &Platform,
) -> Option<&'a ImageVariant> {
    let ranked = variants.filter_map(|it| Some((host.rank(&it.platform)?, it)));
    ranked.min_by_key(|it| it.0).map(|it| it.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platforms(text: &str) -> Vec<Platform> {
        text.split(' ').map(|it| Platform::parse(&format!("linux/{it}")).unwrap()).collect()
    }

    /// The digest of a manifest is its position.
    fn image(text: &str) -> Vec<ImageVariant> {
        let variant = |(platform, n)| ImageVariant { platform, manifest: Digest([n; 32]) };
        platforms(text).into_iter().zip(0..).map(variant).collect()
    }

    #[test]
    fn a_service_gets_its_platform_and_keeps_its_architecture() {
        for (new, hosts, need, expected) in [
            ("amd64 arm64 arm/v7", "arm64", "", "[1]"),
            ("amd64 arm64 arm/v7", "amd64 arm/v7", "", "[0, 2]"),
            ("amd64", "arm64 amd64", "", "[0]"),
            ("amd64", "arm/v7", "", "lacks linux/arm/v7"),
            ("arm/v7", "arm/v6", "", "lacks linux/arm/v6"),
            ("amd64/v2", "amd64", "", "[0]"),
            ("arm64 arm/v7", "arm64", "file arm/v7", "[1] pinned"),
            ("arm64 arm/v7", "arm/v7", "file arm/v7", "[1]"),
            ("arm/v6 arm/v7", "arm/v7", "file arm/v6", "[0] pinned"),
            ("arm64 arm/v7", "arm64", "file arm64", "[0]"),
            ("arm64", "arm64", "file arm/v7", "lacks linux/arm/v7"),
            ("arm/v7 arm64", "arm64", "runs arm64 arm/v7", "[1]"),
            ("arm/v7", "arm64", "runs arm64 arm/v7", "lacks linux/arm64"),
            ("amd64", "amd64 arm64", "runs amd64 arm64", "lacks linux/arm64"),
            ("arm64 arm/v7", "arm64", "runs arm/v7", "[1] pinned"),
            ("arm/v6 arm/v7", "arm/v7", "runs amd64 arm/v6", "[1]"),
            ("amd64", "amd64 arm64", "runs amd64", "[0]"),
        ] {
            let (kind, text) = need.split_once(' ').unwrap_or(("", "amd64"));
            let (old, new_image) = (image(text), image(new));
            let need = match kind {
                "file" => Need::Platform(&old[0].platform),
                "runs" => Need::Like(&old),
                _ => Need::Any,
            };
            let found = match select(&new_image, &platforms(hosts), need) {
                Ok(Selection { manifests, pin }) => {
                    let positions = Vec::from_iter(manifests.iter().map(|it| it.0[0]));
                    format!("{positions:?}{}", pin.map_or("", |_| " pinned"))
                }
                Err(platform) => format!("lacks {platform}"),
            };
            assert_eq!(found, expected, "{new} on {hosts} with {need:?}");
        }
    }
}
