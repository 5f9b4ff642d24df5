//! How stored and transmitted data is framed and versioned.

pub mod schema;
pub mod wire;

/// The highest feature level that this release supports ([`schema`]).
/// Levels up to 13 are released and frozen: an addition needs a higher one.
pub const FEATURE_LEVEL: u32 = 14;

/// The feature level of [`OLDEST_RELEASE`]. Nodes and commands below it are refused, and an older
/// store rises to it. Stored data of all levels stays readable.
pub const OLDEST_LEVEL: u32 = 13;

/// The oldest release with which this one can share a cluster.
pub const OLDEST_RELEASE: &str = "0.10.0";

/// Whether `version`, such as `0.9.0`, is below [`OLDEST_RELEASE`]. False if it is no version.
#[must_use]
pub fn is_unsupported_release(version: &str) -> bool {
    let major_and_minor = |version: &str| {
        let mut numbers = version.split('.').map(str::parse::<u32>);
        Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
    };
    major_and_minor(version).is_some_and(|found| Some(found) < major_and_minor(OLDEST_RELEASE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_by_their_numbers() {
        for old in ["0.1.0", "0.9.0", "0.9.0-9300000-17.5"] {
            assert!(is_unsupported_release(old), "{old}");
        }
        for other in [OLDEST_RELEASE, env!("CARGO_PKG_VERSION"), "1.0.0", "28.3.2", "test", ""] {
            assert!(!is_unsupported_release(other), "{other}");
        }
    }
}
