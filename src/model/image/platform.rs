//! Platform matching, used to select a manifest from an image index. An ARM host runs images for
//! its own version and all older ones, and prefers the closest.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An OCI platform.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// `linux`.
    #[serde(default)]
    pub os: String,
    /// `amd64`, `arm64`, `arm`.
    #[serde(default)]
    pub architecture: String,
    /// `v6`, `v7`, `v8` or empty.
    #[serde(default)]
    pub variant: String,
}

impl Platform {
    #[must_use]
    pub fn linux(architecture: &str, variant: &str) -> Self {
        Self {
            os: "linux".to_owned(),
            architecture: architecture.to_owned(),
            variant: variant.to_owned(),
        }
    }

    /// Parses `OS/ARCHITECTURE[/VARIANT]`, with OCI or kernel architecture names. A bare
    /// `ARCHITECTURE` implies Linux.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('/');
        let (first, second, variant) = (parts.next()?, parts.next(), parts.next());
        let (os, architecture) = second.map_or(("linux", first), |second| (first, second));
        let given = [Some(os), Some(architecture), variant];
        let is_valid_part = |part: &str| {
            !part.is_empty()
                && part.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
        };
        if parts.next().is_some() || !given.into_iter().flatten().all(is_valid_part) {
            return None;
        }
        let os = os.to_ascii_lowercase();
        let architecture = architecture.to_ascii_lowercase();
        match variant {
            Some(variant) => Some(Self { os, architecture, variant: variant.to_ascii_lowercase() }),
            None => Some(Self { os, architecture, variant: String::new() }.with_oci_names()),
        }
    }

    /// The platform that a binary built for `built` can run if `uname -m` reports `machine`. A
    /// 32-bit system such as Raspberry Pi OS may have a 64-bit kernel. Its containers must still be
    /// 32-bit, because skep only allows them the system calls of its own architecture.
    #[must_use]
    pub fn for_binary(built: &str, machine: &str) -> Self {
        match (built, machine) {
            ("arm", "aarch64" | "armv8l") => Self::linux("arm", "v7"),
            _ => Self::from_uname(machine),
        }
    }

    /// Whether this binary blocks an `image` that the host could run. False for foreign
    /// architectures, because an emulator may run them.
    pub fn blocks(&self, image: &Self) -> bool {
        self.architecture == "arm" && image.architecture == "arm64"
    }

    /// Converts a kernel architecture name to the OCI name.
    #[must_use]
    pub fn with_oci_names(self) -> Self {
        match Self::from_uname(&self.architecture) {
            known if known.architecture != self.architecture => known,
            _ => self,
        }
    }

    /// Converts the output of `uname -m`.
    fn from_uname(machine: &str) -> Self {
        match machine {
            "x86_64" => Self::linux("amd64", ""),
            "aarch64" => Self::linux("arm64", "v8"),
            "i386" | "i486" | "i586" | "i686" => Self::linux("386", ""),
            arm if arm.starts_with("armv6") => Self::linux("arm", "v6"),
            arm if arm.starts_with("armv5") => Self::linux("arm", "v5"),
            arm if arm.starts_with("armv") => Self::linux("arm", "v7"),
            other => Self::linux(other, ""),
        }
    }

    /// Ranks `image` for this platform: 0 is the best match, `None` is incompatible.
    #[must_use]
    pub fn rank(&self, image: &Self) -> Option<usize> {
        if self.os != image.os {
            return None;
        }
        let image = image.normalised();
        self.compatible().iter().position(|(architecture, variant)| {
            *architecture == image.architecture && *variant == image.variant
        })
    }

    /// Compatible architectures and variants, best first.
    fn compatible(&self) -> Vec<(&str, &str)> {
        let arm = [("arm", "v8"), ("arm", "v7"), ("arm", "v6"), ("arm", "v5")];
        let host = self.normalised();
        match (host.architecture.as_str(), host.variant.as_str()) {
            ("arm64", _) => [&[("arm64", "")], &arm[..]].concat(),
            ("arm", "v8") => arm.to_vec(),
            ("arm", "v7") => arm[1..].to_vec(),
            ("arm", "v6") => arm[2..].to_vec(),
            ("arm", _) => arm[3..].to_vec(),
            ("amd64", _) => vec![("amd64", ""), ("amd64", "v2"), ("386", "")],
            _ => vec![(self.architecture.as_str(), self.variant.as_str())],
        }
    }

    /// Drops the default variant, except on 32-bit ARM, where the variant is made explicit.
    fn normalised(&self) -> Self {
        let variant = match (self.architecture.as_str(), self.variant.as_str()) {
            ("arm64", "v8" | "8") | ("amd64", "v1") => "",
            ("arm", "" | "7") => "v7",
            ("arm", "5") => "v5",
            ("arm", "6") => "v6",
            ("arm", "8") => "v8",
            (_, variant) => variant,
        };
        Self { variant: variant.to_owned(), ..self.clone() }
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        if self.variant.is_empty() { Ok(()) } else { write!(f, "/{}", self.variant) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn best(host: (&str, &str), offered: &[(&str, &str)]) -> Option<usize> {
        let host = Platform::linux(host.0, host.1);
        (0..offered.len())
            .filter_map(|i| Some((host.rank(&Platform::linux(offered[i].0, offered[i].1))?, i)))
            .min()
            .map(|(_, i)| i)
    }

    #[test]
    fn parses_platforms() {
        for (text, expected) in [
            ("linux/amd64", Some("linux/amd64")),
            ("linux/arm/v7", Some("linux/arm/v7")),
            ("Linux/x86_64", Some("linux/amd64")),
            ("arm64", Some("linux/arm64")),
            ("linux/arm/v7/x", None),
            ("linux/", None),
            ("", None),
            ("linux/a b", None),
        ] {
            let read = Platform::parse(text).map(|platform| platform.to_string());
            assert_eq!(read.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn arm_runs_its_own_and_older_versions() {
        let all = [("amd64", ""), ("arm", "v5"), ("arm", "v6"), ("arm", "v7"), ("arm64", "v8")];
        assert_eq!(best(("arm64", "v8"), &all), Some(4));
        assert_eq!(best(("arm64", ""), &all[..4]), Some(3));
        assert_eq!(best(("arm", "v7"), &all), Some(3));
        assert_eq!(best(("arm", "v7"), &all[..3]), Some(2));
        assert_eq!(best(("arm", "v6"), &all), Some(2));
        assert_eq!(best(("arm", "v6"), &[("arm", "v7"), ("arm64", "")]), None);
        assert_eq!(best(("arm", "v6"), &[("arm", "")]), None, "no variant means v7");
        assert_eq!(best(("arm", "v7"), &[("arm", "")]), Some(0));
        assert_eq!(best(("amd64", ""), &[("386", ""), ("amd64", "v1")]), Some(1));
        assert_eq!(best(("amd64", ""), &[("amd64", "v3")]), None);
        let windows = Platform { os: "windows".to_owned(), ..Platform::linux("amd64", "") };
        assert_eq!(Platform::linux("amd64", "").rank(&windows), None);
    }

    #[test]
    fn a_32_bit_program_on_a_64_bit_kernel_runs_32_bit_images() {
        for (built, machine, expected) in [
            ("arm", "aarch64", "linux/arm/v7"),
            ("arm", "armv8l", "linux/arm/v7"),
            ("arm", "armv7l", "linux/arm/v7"),
            ("arm", "armv6l", "linux/arm/v6"),
            ("aarch64", "aarch64", "linux/arm64/v8"),
            ("x86_64", "x86_64", "linux/amd64"),
        ] {
            let found = Platform::for_binary(built, machine).to_string();
            assert_eq!(found, expected, "{built} on {machine}");
        }
    }

    #[test]
    fn kernel_architecture_names_map_to_oci_names() {
        assert_eq!(Platform::from_uname("armv6l").to_string(), "linux/arm/v6");
        assert_eq!(Platform::from_uname("armv7l").to_string(), "linux/arm/v7");
        assert_eq!(Platform::from_uname("aarch64").to_string(), "linux/arm64/v8");
        assert_eq!(Platform::from_uname("x86_64").to_string(), "linux/amd64");
        let convert =
            |architecture, variant| Platform::linux(architecture, variant).with_oci_names();
        assert_eq!(convert("aarch64", "").to_string(), "linux/arm64/v8");
        assert_eq!(convert("armv6l", "").to_string(), "linux/arm/v6");
        assert_eq!(convert("arm", "v6").to_string(), "linux/arm/v6");
        assert_eq!(convert("arm64", "").to_string(), "linux/arm64");
        assert_eq!(convert("amd64", "").to_string(), "linux/amd64");
    }
}
