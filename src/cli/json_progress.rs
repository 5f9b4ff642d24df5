//! The output of `compose --progress json`: one JSON object for each line, in Compose's formats.
//!
//! | Line                    | Fields                                                       |
//! |-------------------------|--------------------------------------------------------------|
//! | The state of a resource | `id`, `status`, `text`, and `parent_id` for an image's layer |
//! | A warning or a note     | `level`, `msg`, `time`                                       |
//! | An error                | `error`, `message`                                           |
//!
//! **Invariant:** only a resource that changes gets an event with the status `Working`. Ansible's
//! `community.docker` reports a change for each of them.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::thread::JoinHandle;

use serde_json::{Value, json};

use super::live_view::Mark;

/// A longer line of another program becomes several events.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// The prefixes of the plain lines that are warnings.
const WARNING_PREFIXES: [&str; 3] = ["WARNING: ", "warning: ", "skep: warning: "];

static SETTINGS: OnceLock<Settings> = OnceLock::new();

#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub is_dry_run: bool,
    /// Events about resources go to standard output, as with `COMPOSE_STATUS_STDOUT`.
    pub uses_stdout: bool,
}

/// Turns all later messages of the process into JSON.
pub(crate) fn enable(settings: Settings) {
    SETTINGS.get_or_init(|| settings);
}

pub(crate) fn is_enabled() -> bool {
    SETTINGS.get().is_some()
}

/// What a command does with a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Build,
    Create,
    Pull,
    Recreate,
    Remove,
    Restart,
    Start,
    Stop,
}

impl Action {
    /// Compose's texts for its beginning and its end.
    const fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Build => ("Building", "Built"),
            Self::Create => ("Creating", "Created"),
            Self::Pull => ("Pulling", "Pulled"),
            Self::Recreate => ("Recreate", "Recreated"),
            Self::Remove => ("Removing", "Removed"),
            Self::Restart => ("Restarting", "Started"),
            Self::Start => ("Starting", "Started"),
            Self::Stop => ("Stopping", "Stopped"),
        }
    }
}

/// The ID of a resource in events, such as `Container shop-web-1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Resource(String);

impl Resource {
    /// Ansible warns of any first word that Compose does not use, so the ID of another kind of
    /// resource has no space.
    pub(crate) fn new(kind: &str, name: &str) -> Self {
        Self(match kind {
            "container" => format!("Container {name}"),
            "image" => format!("Image {name}"),
            "network" => format!("Network {name}"),
            "service" => format!("Service {name}"),
            "volume" => format!("Volume {name}"),
            _ => format!("{kind}:{}", name.replace(' ', "%20")),
        })
    }

    pub(crate) fn begin(&self, action: Action) -> Event {
        self.state(Mark::Working, action.texts().0)
    }

    pub(crate) fn end(&self, action: Action) -> Event {
        self.state(Mark::Done, action.texts().1)
    }

    /// Both events of an action that has ended, or that a dry run leaves out.
    pub(crate) fn change(&self, action: Action) -> [Event; 2] {
        [self.begin(action), self.end(action)]
    }

    pub(crate) fn state(&self, mark: Mark, text: &str) -> Event {
        let status = match mark {
            Mark::Working => "Working",
            Mark::Done => "Done",
            Mark::Failed => "Error",
        };
        Event(json!({"id": self.0, "status": status, "text": text}))
    }

    /// The state of a layer or the manifest of this image.
    pub(crate) fn part(&self, id: &str, mark: Mark, text: &str) -> Event {
        let mut event = Self(id.to_owned()).state(mark, text);
        event.0["parent_id"] = self.0.as_str().into();
        event
    }
}

/// The state of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event(Value);

impl Event {
    pub(crate) fn with_bytes(mut self, current: u64, total: u64) -> Self {
        self.0["current"] = current.into();
        self.0["total"] = total.into();
        self.0["percent"] = current.saturating_mul(100).checked_div(total).unwrap_or(0).into();
        self
    }

    pub(crate) fn write(mut self) -> io::Result<()> {
        let Some(settings) = SETTINGS.get() else { return Ok(()) };
        if settings.is_dry_run {
            self.0["dry-run"] = true.into();
        }
        match settings.uses_stdout {
            true => io::stdout().write_all(format!("{}\n", self.0).as_bytes()),
            false => write_to_stderr(&self.0),
        }
    }
}

fn write_to_stderr(object: &Value) -> io::Result<()> {
    io::stderr().write_all(format!("{object}\n").as_bytes())
}

/// Writes a warning or a note.
pub(crate) fn write_message(text: &str) -> io::Result<()> {
    let warning = WARNING_PREFIXES.iter().find_map(|prefix| text.strip_prefix(prefix));
    let (level, text) = warning.map_or(("info", text), |text| ("warning", text));
    let time = jiff::Timestamp::now().strftime("%FT%TZ").to_string();
    write_to_stderr(&json!({"level": level, "msg": text.trim_end(), "time": time}))
}

pub(crate) fn write_error(text: &str) -> io::Result<()> {
    write_to_stderr(&json!({"error": true, "message": text}))
}

/// Turns the standard error of a child process into messages. Dropping it waits for their end.
pub(crate) struct StderrRelay(Option<JoinHandle<io::Result<()>>>);

/// Starts a program that would otherwise write plain text to this process's standard error.
pub(crate) fn spawn(command: &mut Command) -> io::Result<(Child, StderrRelay)> {
    if is_enabled() {
        command.stderr(Stdio::piped());
    }
    let mut child = command.spawn()?;
    let thread = child.stderr.take().map(|pipe| std::thread::Builder::new().spawn(|| relay(pipe)));
    Ok((child, StderrRelay(thread.transpose()?)))
}

fn relay(pipe: impl Read) -> io::Result<()> {
    let (mut pipe, mut line) = (BufReader::new(pipe), Vec::new());
    while (&mut pipe).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? > 0 {
        write_message(&String::from_utf8_lossy(&line))?;
        line.clear();
    }
    Ok(())
}

impl Drop for StderrRelay {
    fn drop(&mut self) {
        // The program's exit status decides the result, even if its messages are lost.
        drop(self.0.take().map(JoinHandle::join));
    }
}
