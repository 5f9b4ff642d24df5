//! The plain values from which the runtime creates a container.

use std::collections::BTreeMap;
use std::path::PathBuf;

use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::lease::ShimLease;
use skep_model::protocol::delivery::TaskFile;
use skep_model::service::{ContainerSpec, LogDriver, Resources};

/// The image layers and configuration that a container needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageView {
    /// Unpacked layers, the top one first.
    pub lowerdirs: Vec<PathBuf>,
    /// `Entrypoint` of the image.
    pub entrypoint: Vec<String>,
    /// `Cmd` of the image.
    pub cmd: Vec<String>,
    /// `Env` of the image.
    pub env: Vec<String>,
    /// `User` of the image.
    pub user: String,
    /// `WorkingDir` of the image.
    pub workdir: String,
    /// The keys of `Volumes` of the image.
    pub volumes: Vec<String>,
    /// `StopSignal` of the image.
    pub stop_signal: String,
}

/// A container's network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Netns {
    /// A new, empty network namespace.
    #[default]
    Private,
    /// The namespace pinned at this path.
    Pinned(PathBuf),
    /// The host's namespace.
    Host,
}

/// Everything needed to create a container, with templates already expanded.
#[derive(Clone, Debug, Default)]
pub struct ContainerInputs {
    pub container: ContainerSpec,
    /// The container's ID, if it outlives the task.
    pub lasting_id: Option<TaskId>,
    /// The shim keeps the output for a client that is about to attach.
    pub awaits_client: bool,
    /// The bind sources that its service claims.
    pub claimed_binds: Vec<DataName>,
    /// Its secrets and configs.
    pub files: Vec<TaskFile>,
    pub resources: Resources,
    /// The log driver. `None` selects the default.
    pub log: Option<LogDriver>,
    pub image: ImageView,
    pub netns: Netns,
    /// Another container's PID namespace.
    pub pid_namespace: Option<PathBuf>,
    /// A shared IPC namespace, and the directory for `/dev/shm`.
    pub ipc: Option<(PathBuf, PathBuf)>,
    /// The directory with the `hosts`, `hostname` and `resolv.conf` of a shared network.
    pub shared_etc: Option<PathBuf>,
    /// The text of its `/etc/hosts`; the image's own file when empty.
    pub etc_hosts: String,
    /// The text of its `/etc/resolv.conf`; the image's own file when empty.
    pub etc_resolv_conf: String,
    /// If set, the container must stop when the lease expires. See
    /// [`Runtime::renew_lease`](super::Runtime::renew_lease).
    pub lease: Option<ShimLease>,
    /// Annotations of the bundle, such as the service's name.
    pub annotations: BTreeMap<String, String>,
}

impl ContainerInputs {
    /// The configured host name without the domain in `kernel.domainname`, or else the short task id.
    #[must_use]
    pub fn hostname(&self, task: TaskId) -> String {
        let name = &self.container.hostname;
        let domain = self.container.sysctls.get("kernel.domainname");
        let short = domain.and_then(|domain| name.strip_suffix(domain)?.strip_suffix('.'));
        match short.unwrap_or(name) {
            "" => task.short(),
            name => name.to_owned(),
        }
    }

    /// The program and its arguments: `Command` replaces the image's entrypoint and with it the
    /// image's command, `Args` replace the image's command.
    #[must_use]
    pub fn argv(&self) -> Vec<String> {
        let (spec, image) = (&self.container, &self.image);
        let (head, tail) = match (spec.command.is_empty(), spec.args.is_empty()) {
            (true, true) => (&image.entrypoint, &image.cmd),
            (true, false) => (&image.entrypoint, &spec.args),
            (false, _) => (&spec.command, &spec.args),
        };
        head.iter().chain(tail).cloned().collect()
    }

    /// The configured user, or else the image's.
    #[must_use]
    pub fn user(&self) -> &str {
        if self.container.user.is_empty() { &self.image.user } else { &self.container.user }
    }

    /// The configured working directory, or else the image's, or else `/`.
    #[must_use]
    pub fn workdir(&self) -> &str {
        match (self.container.dir.as_str(), self.image.workdir.as_str()) {
            ("", "") => "/",
            ("", dir) | (dir, _) => dir,
        }
    }

    /// The name of the signal that asks the container to stop.
    #[must_use]
    pub fn stop_signal(&self) -> &str {
        match (self.container.stop_signal.as_str(), self.image.stop_signal.as_str()) {
            ("", "") => "SIGTERM",
            ("", signal) | (signal, _) => signal,
        }
    }

    /// The environment: Docker's base, the image's on top, the user's on top of that. A user's
    /// `NAME` without `=` takes the variable away.
    #[must_use]
    pub fn env(&self, hostname: &str) -> Vec<String> {
        const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
        let mut env = vec![PATH.to_owned(), format!("HOSTNAME={hostname}")];
        if self.container.tty {
            env.push("TERM=xterm".to_owned());
        }
        let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
        for entry in self.image.env.iter().chain(&self.container.env) {
            let old = env.iter().position(|other| name(other) == name(entry));
            match (old, entry.contains('=')) {
                (Some(index), true) => env[index].clone_from(entry),
                (None, true) => env.push(entry.clone()),
                (Some(index), false) => drop(env.remove(index)),
                (None, false) => {}
            }
        }
        env
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inputs() -> ContainerInputs {
        let strings = |items: &[&str]| items.iter().map(|w| (*w).to_owned()).collect::<Vec<_>>();
        ContainerInputs {
            image: ImageView {
                entrypoint: strings(&["entry"]),
                cmd: strings(&["cmd"]),
                env: strings(&["PATH=/x", "A=1"]),
                ..ImageView::default()
            },
            ..ContainerInputs::default()
        }
    }

    #[test]
    fn command_replaces_entrypoint_and_args_replace_cmd() {
        let mut inputs = inputs();
        assert_eq!(inputs.argv(), ["entry", "cmd"]);
        inputs.container.args = vec!["arg".into()];
        assert_eq!(inputs.argv(), ["entry", "arg"]);
        inputs.container.command = vec!["own".into()];
        assert_eq!(inputs.argv(), ["own", "arg"]);
        inputs.container.args.clear();
        assert_eq!(inputs.argv(), ["own"]);
    }

    #[test]
    fn environment() {
        let mut inputs = inputs();
        inputs.container.env = vec!["A=2=3".into(), "B=".into(), "HOSTNAME".into()];
        assert_eq!(inputs.env("h"), ["PATH=/x", "A=2=3", "B="]);
    }

    #[test]
    fn defaults() {
        let mut inputs = inputs();
        assert_eq!((inputs.workdir(), inputs.stop_signal(), inputs.user()), ("/", "SIGTERM", ""));
        inputs.image.workdir = "/srv".into();
        inputs.image.stop_signal = "SIGQUIT".into();
        assert_eq!((inputs.workdir(), inputs.stop_signal()), ("/srv", "SIGQUIT"));
        inputs.container.stop_signal = "SIGINT".into();
        assert_eq!(inputs.stop_signal(), "SIGINT");
    }
}
