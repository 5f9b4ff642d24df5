//! Finds the images of other services that a build starts from or copies from.
//!
//! A builder holds one platform under an image's name, and may use it for any other platform.

use skep_compose::stack::{Build, Service, Stack};
use skep_model::image::platform::Platform;

use super::cache_keys::scan_dockerfile;
use super::{dependencies_first, tag};

pub(super) struct Base<'a> {
    pub(super) image: String,
    pub(super) build: &'a Build,
    /// The platform that `FROM --platform` names. Otherwise the build needs its own.
    pub(super) platform: Option<Platform>,
    /// `additional_contexts` names it, so it is built even if its service is not selected.
    pub(super) is_context: bool,
}

/// The direct and indirect bases of the service's image, in build order.
pub(super) fn of<'a>(stack: &'a Stack, service: &Service) -> Vec<Base<'a>> {
    let mut found: Vec<Base<'a>> = Vec::new();
    let read =
        |build: &Build| references(&scan_dockerfile(build).unwrap_or_default(), &build.flags);
    let mut used: Vec<_> = service.build.iter().flat_map(read).collect();
    let services = dependencies_first(stack).into_iter().rev();
    for earlier in services.skip_while(|it| it.spec.name != service.spec.name).skip(1) {
        let (image, Some(build)) = (tag(earlier), &earlier.build) else { continue };
        if let Some((_, platform)) = used.iter().find(|(name, _)| names(name, &image)).cloned() {
            used.extend(
                read(build).into_iter().map(|(name, own)| (name, own.or(platform.clone()))),
            );
            let mut users = service.build.iter().chain(found.iter().map(|it| it.build));
            let is_context = users.any(|it| it.context_services.contains(&earlier.spec.name));
            found.insert(0, Base { image, build, platform, is_context });
        }
    }
    found
}

/// Each `FROM` with its platform, each `--from`, and the values of arguments and contexts.
fn references(dockerfile: &str, flags: &[String]) -> Vec<(String, Option<Platform>)> {
    let mut found = Vec::new();
    for line in dockerfile.replace("\\\n", " ").lines() {
        let mut words = line.split_whitespace();
        let platform = words.clone().find_map(|it| it.strip_prefix("--platform="));
        let names: Vec<_> = match words.next().unwrap_or_default().to_ascii_lowercase().as_str() {
            "from" => words.filter(|it| !it.starts_with("--")).take(1).collect(),
            "arg" => words.filter_map(value).collect(),
            "copy" => words.filter_map(|it| it.strip_prefix("--from=")).collect(),
            _ => continue,
        };
        found
            .extend(names.into_iter().map(|it| (it.to_owned(), platform.and_then(fixed_platform))));
    }
    let assignments = flags.iter().filter_map(|it| {
        it.strip_prefix("--build-arg=").or_else(|| it.strip_prefix("--build-context="))
    });
    found.extend(assignments.filter_map(value).map(|it| (it.to_owned(), None)));
    found
}

fn fixed_platform(text: &str) -> Option<Platform> {
    if text.contains("BUILDPLATFORM") {
        return Some(Platform::linux(std::env::consts::ARCH, "").with_oci_names());
    }
    Platform::parse(text).filter(|_| !text.contains('$'))
}

fn value(assignment: &str) -> Option<&str> {
    Some(
        assignment
            .split_once('=')?
            .1
            .trim_matches(['"', '\''])
            .trim_start_matches("docker-image://"),
    )
}

/// Whether `name` means `image`, which has a tag. A variable stands for any tag.
fn names(name: &str, image: &str) -> bool {
    match name.split_once(":$") {
        Some((repository, _)) => image.rsplit_once(':').is_some_and(|it| it.0 == repository),
        None => name == image || Some(name) == image.strip_suffix(":latest"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_base_is_found_with_the_platform_that_the_build_needs() {
        let native = Platform::linux(std::env::consts::ARCH, "").with_oci_names().to_string();
        for (dockerfile, flag, expected) in [
            ("FROM base AS a", "", "target"),
            ("ARG TAG=latest\nfrom base:${TAG}", "", "target"),
            ("FROM a\nCOPY --from=base:latest /a /a", "", "target"),
            ("ARG B\nFROM $B", "--build-arg=B=base", "target"),
            ("FROM b", "--build-context=b=docker-image://base", "target"),
            ("FROM --platform=$TARGETPLATFORM base", "", "target"),
            ("FROM --platform=linux/riscv64 base", "", "linux/riscv64"),
            ("FROM --platform=${BUILDPLATFORM} base", "", &native),
            ("FROM base:1 AS base\nFROM bas:$TAG\nRUN base", "--target=base", "unused"),
        ] {
            let mut all = references(dockerfile, &[flag.to_owned()]).into_iter();
            let found = match all.find(|(name, _)| names(name, "base:latest")) {
                Some((_, Some(platform))) => platform.to_string(),
                Some((_, None)) => "target".to_owned(),
                None => "unused".to_owned(),
            };
            assert_eq!(found, expected, "{dockerfile}");
        }
    }
}
