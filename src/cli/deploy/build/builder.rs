//! Runs Docker, Podman or Buildah. Their output goes to standard error.

use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use skep_compose::stack::Build;
use skep_model::image::platform::Platform;

use super::cache_keys;
use super::layout::{Exported, file_error};
use crate::error::{CliError, plain};
use crate::platform::{BUILDER_REMEDY, lacks_emulation};
use crate::{docker_context, json_progress};

/// The variable that chooses the builder.
const VARIABLE: &str = "SKEP_BUILDER";

const CONNECTED_TO_SKEP: &str = "is connected to skep";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Program {
    Docker,
    Podman,
    Buildah,
}

impl Program {
    const fn name(self) -> &'static str {
        ["docker", "podman", "buildah"][self as usize]
    }
}

#[derive(Clone)]
pub(super) struct Builder {
    program: Program,
    /// The Docker context to use instead of the current one.
    context: Option<String>,
}

impl Builder {
    /// The first builder that works, among those that the user allows.
    pub(super) fn find() -> Result<Self, CliError> {
        let chosen = std::env::var(VARIABLE).unwrap_or_default();
        let all = [Program::Docker, Program::Podman, Program::Buildah].into_iter();
        let mut reasons = Vec::new();
        for program in all.filter(|it| chosen.is_empty() || it.name() == chosen) {
            let builder = Self { program, context: None };
            let Err(reason) = builder.probe() else { return Ok(builder) };
            if reason == CONNECTED_TO_SKEP
                && let Some(local) = Self::local_docker()
            {
                return Ok(local);
            }
            reasons.push(format!("{} {reason}", program.name()));
        }
        if reasons.is_empty() {
            return Err(plain(format!(
                "invalid {VARIABLE} {chosen:?}: use docker, podman or buildah"
            )));
        }
        let reasons = reasons.join(", ");
        Err(plain(format!("this machine has no builder ({reasons}): {BUILDER_REMEDY}")))
    }

    /// A Docker daemon on this machine, for a user whose current context is the cluster.
    fn local_docker() -> Option<Self> {
        let stored = docker_context::list().unwrap_or_default().into_iter();
        let local = stored.filter(|it| it.host.starts_with("unix://")).map(|it| it.name);
        local
            .chain([docker_context::DEFAULT.to_owned()])
            .map(|name| Self { program: Program::Docker, context: Some(name) })
            .find(|builder| builder.probe().is_ok())
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.program.name());
        command.stdin(Stdio::null());
        if let Some(name) = &self.context {
            command.env_remove("DOCKER_HOST").env("DOCKER_CONTEXT", name);
        }
        command
    }

    fn probe(&self) -> Result<(), &'static str> {
        let output = self.command().arg("version").output().or(Err("is not installed"))?;
        let text = String::from_utf8_lossy(&output.stdout);
        match self.program {
            Program::Docker if text.contains("Server: skep") => Err(CONNECTED_TO_SKEP),
            Program::Docker if text.contains("Podman") => Err("is an alias of podman"),
            _ if output.status.success() => Ok(()),
            Program::Docker => Err("cannot reach its daemon"),
            Program::Podman | Program::Buildah => Err("does not start"),
        }
    }

    /// Builds one platform, and returns the image's ID, which is valid until the next build of
    /// `tag`. `directory` is for temporary files.
    pub(super) fn build(
        &self,
        build: &Build,
        tag: &str,
        platform: &Platform,
        directory: &Path,
    ) -> Result<String, CliError> {
        cache_keys::check_encoding(build)?;
        let (mut command, id_file) = (self.command(), directory.join("id"));
        command.args(["build", "--tag", tag, "--platform", &platform.to_string()]);
        command.envs(&build.variables);
        if !build.uses_stdout {
            // A quiet builder prints only the image's ID there, which is no JSON.
            command.stdout(match json_progress::is_enabled() {
                true => Stdio::null(),
                false => io::stderr().into(),
            });
        }
        let keyed =
            if self.program == Program::Docker { None } else { cache_keys::dockerfile(build)? };
        if self.program == Program::Docker {
            // Attestations would give each build a new ID.
            command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1").args(&build.flags);
            if build.flags.iter().any(|it| it.starts_with("--secret=")) {
                command.env("DOCKER_BUILDKIT", "1");
            }
            // Some buildx drivers would leave an older image under the tag. Only buildx has this
            // flag.
            let help = output_of(self.command().args(["build", "--help"]));
            command.args(help.filter(|it| it.contains("--load")).map(|_| "--load"));
        } else {
            // The OCI format has no HEALTHCHECK.
            command.args(["--layers", "--format=docker", "--iidfile"]).arg(&id_file);
            let flags =
                build.flags.iter().filter(|it| keyed.is_none() || !it.starts_with("--file="));
            command.args(flags.map(|it| if it == "--pull" { "--pull-always" } else { it }));
            command.args(keyed.iter().flat_map(|it| &it.flags));
        }
        // A Dockerfile may have its own ignore file, which the builder would look for beside the copy.
        if let Some(original) = keyed.as_ref().and_then(|_| cache_keys::local_dockerfile(build)) {
            let paths =
                ["containerignore", "dockerignore"].map(|it| original.with_added_extension(it));
            let found = paths.into_iter().find(|it| it.is_file());
            command.args(found.map(|it| format!("--ignorefile={}", it.display())));
        }
        if let Some(text) = keyed.as_ref().map(|it| &it.text).or(build.dockerfile.as_ref()) {
            let path = directory.join("Dockerfile");
            std::fs::write(&path, text).map_err(file_error(&path))?;
            command.arg("--file").arg(path);
        }
        let status = json_progress::spawn(command.arg(&build.context))
            .and_then(|(mut child, _relay)| child.wait())
            .map_err(|it| self.failed(&it))?;
        if !status.success() {
            return Err(self.failed(&format!("{status}{}", emulation_hint(platform))));
        }
        if self.program == Program::Docker {
            // buildx may write a config digest to `--iidfile`, which the containerd store cannot
            // find.
            let missing = || self.failed(&"it did not store the image; check 'docker buildx ls'");
            return self.inspect(tag, "{{.Id}}").ok_or_else(missing);
        }
        Ok(std::fs::read_to_string(&id_file).map_err(file_error(&id_file))?.trim().to_owned())
    }

    /// Older builders ignore the platform when they look up a step after `FROM scratch` in their cache.
    pub(super) fn has_other_architecture(&self, id: &str, platform: &Platform) -> bool {
        self.architecture(id).is_some_and(|it| it != platform.architecture)
    }

    /// Also true for 32-bit ARM, because not every builder records an image's variant.
    pub(super) fn may_have_other_platform(&self, image: &str, platform: &Platform) -> bool {
        self.architecture(image).is_some_and(|it| it != platform.architecture || it == "arm")
    }

    fn architecture(&self, image: &str) -> Option<String> {
        let format = if self.program == Program::Buildah {
            "{{.OCIv1.Architecture}}"
        } else {
            "{{.Architecture}}"
        };
        self.inspect(image, format)
    }

    fn inspect(&self, image: &str, format: &str) -> Option<String> {
        output_of(self.command().args(["inspect", "--type=image", "--format", format, image]))
    }

    /// Passes the image to `read` in the format of `docker save`.
    pub(super) fn export(
        &self,
        id: &str,
        read: &mut dyn FnMut(&mut dyn Read) -> Result<Exported, CliError>,
    ) -> Result<Exported, CliError> {
        let args: &[&str] = match self.program {
            Program::Docker => &["save", id],
            Program::Podman => &["save", "--quiet", id],
            Program::Buildah => &["push", "--quiet", id, "docker-archive:/dev/stdout"],
        };
        let (mut output, writer) = io::pipe().map_err(|it| self.failed(&it))?;
        let mut child =
            self.command().args(args).stdout(writer).spawn().map_err(|it| self.failed(&it))?;
        let exported = read(&mut output);
        drop(output);
        let status = child.wait().map_err(|it| self.failed(&it))?;
        exported.and_then(|it| if status.success() { Ok(it) } else { Err(self.failed(&status)) })
    }

    fn failed(&self, cause: &dyn std::fmt::Display) -> CliError {
        plain(format!("{} failed: {cause}", self.program.name()))
    }
}

/// The command's standard output, if it succeeds.
fn output_of(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|it| it.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// The remedy if this machine cannot run the platform's programs. A build without `RUN` needs none.
fn emulation_hint(platform: &Platform) -> String {
    let own = Platform::linux(std::env::consts::ARCH, "").with_oci_names();
    let emulator = match platform.architecture.as_str() {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        other => other,
    };
    if own.rank(platform).is_some() || !lacks_emulation(emulator) {
        return String::new();
    }
    format!(
        "\nThis machine has no emulation for {platform}: install the packages qemu-user-static and \
         binfmt-support, or set `platform` on the service to leave out those nodes."
    )
}
