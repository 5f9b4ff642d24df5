//! Which platforms a node runs (containerd `platforms.Only`; `host::images` picks an image's
//! manifest by the same rules).

use skep_model::node::Platform;

use super::constraint::normalize_arch;

/// Whether a node of platform `node` can run `image`. Empty fields match anything: Docker sends no
/// variant, and no architecture for ARM images.
pub(crate) fn can_run(node: &Platform, image: &Platform) -> bool {
    let (node_arch, node_version) = parts(node);
    let (arch, version) = parts(image);
    let any_variant = image.variant.is_empty();
    let same_os = image.os.is_empty() || image.os.eq_ignore_ascii_case(&node.os);
    same_os
        && match (node_arch, arch) {
            (_, "") => true,
            // 64-bit ARM runs binaries for every 32-bit variant.
            ("arm64", "arm") => any_variant || version.is_some(),
            ("arm", "arm") => any_variant || version.is_some_and(|it| Some(it) <= node_version),
            ("amd64", "386") => true,
            (node_arch, arch) => {
                node_arch == arch
                    && (any_variant || version.is_some_and(|it| Some(it) <= node_version))
            }
        }
}

/// The normalized architecture and variant number. The default variant is the architecture's first,
/// except 7 for `arm`. `None` for an unknown variant.
fn parts(platform: &Platform) -> (&str, Option<u8>) {
    let arch = normalize_arch(&platform.arch);
    let number = platform.variant.trim_start_matches(['v', 'V']);
    let version = match (arch, number) {
        ("arm", "") => Some(7),
        ("arm", "5") => Some(5),
        ("arm", "6") => Some(6),
        ("arm", "7") => Some(7),
        ("arm" | "arm64", "8") | ("arm64", "") => Some(8),
        (_, "") => Some(1),
        (_, number) => number.parse().ok(),
    };
    (arch, version)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(text: &str) -> Platform {
        let mut parts = text.split('/').map(str::to_owned);
        let mut next = || parts.next().unwrap_or_default();
        Platform { os: next(), arch: next(), variant: next() }
    }

    #[test]
    fn node_runs_its_own_and_older_variants() {
        for (node, image, fits) in [
            ("linux/arm64/v8", "linux/arm64", true),
            ("linux/arm64", "linux/arm64/v8", true),
            ("linux/aarch64", "linux/arm64/v8", true),
            ("linux/arm64/v8", "linux/arm64/v9", false),
            ("linux/arm64/v8", "linux/arm64/x", false),
            ("linux/arm64/v8", "linux/arm/x", false),
            ("linux/arm64/v8", "linux/arm/v8", true),
            ("linux/arm64/v8", "linux/arm/v7", true),
            ("linux/arm64/v8", "linux/arm/v6", true),
            ("linux/arm64/v8", "linux/arm/v5", true),
            ("linux/arm64/v8", "linux/arm", true),
            ("linux/arm/v7", "linux/arm64", false),
            ("linux/arm/v7", "linux/arm/v8", false),
            ("linux/arm/v7", "linux/arm/v7", true),
            ("linux/arm/v7", "linux/arm/v6", true),
            ("linux/arm/v7", "linux/arm/v5", true),
            ("linux/arm/v6", "linux/arm/v7", false),
            ("linux/arm/v6", "linux/arm/v6", true),
            ("linux/arm/v6", "linux/arm", true),
            ("linux/arm", "linux/arm/v7", true),
            ("linux/arm/v7", "linux/arm/x", false),
            ("linux/amd64", "linux/x86_64", true),
            ("linux/amd64", "linux/386", true),
            ("linux/386", "linux/amd64", false),
            ("linux/amd64", "linux/amd64/v1", true),
            ("linux/amd64", "linux/amd64/v3", false),
            ("linux/amd64/v3", "linux/amd64/v2", true),
            ("linux/amd64", "linux/arm64", false),
            ("linux/riscv64", "linux/riscv64", true),
            ("linux/amd64", "windows/amd64", false),
            ("linux/amd64", "windows", false),
            ("linux/amd64", "/amd64", true),
            ("linux/amd64", "linux", true),
            ("linux/amd64", "", true),
            ("", "linux/amd64", false),
        ] {
            assert_eq!(can_run(&platform(node), &platform(image)), fits, "{image} on {node}");
        }
    }
}
