//! A private tracefs instance, which has its own buffers and settings.
//!
//! The kernel stops the instance and frees its buffers when the daemon exits in any way. It refuses
//! to remove an instance that a process has open, so any daemon may try to remove all of skep's.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use skep_archive::descriptor_path;

use super::device::Device;

const PREFIX: &str = "skep-";

/// Holds about 9,000 events for each processor. The kernel drops and counts older ones.
const BUFFER_KIB_MAX: &str = "512";

/// How often an instance is created or removed while another process interferes.
const ATTEMPTS_MAX: usize = 5;

const WRITE_EVENT: &str = "block/block_rq_complete";

/// These move data within a file without writing it. The reader treats them as lost events.
const SHIFT_EVENTS: [&str; 2] = ["ext4/ext4_collapse_range", "ext4/ext4_insert_range"];

#[derive(Debug)]
pub(super) struct Instance {
    /// The open file `free_buffer`.
    guard: Option<File>,
    path: PathBuf,
    _tracefs: File,
}

impl Instance {
    pub(super) fn create(device_name: &str) -> io::Result<Self> {
        remove_unused_instances();
        let (tracefs, suffix) = (open_tracefs()?, getrandom::u32()?);
        let name = format!("instances/{PREFIX}{device_name}-{suffix:08x}");
        let path = descriptor_path(&tracefs).join(name);
        let mut instance = Self { guard: None, path, _tracefs: tracefs };
        // Another daemon may remove the directory before the file is open.
        for _ in 0..ATTEMPTS_MAX {
            fs::create_dir(&instance.path)?;
            if let Ok(file) = File::options().write(true).open(instance.path.join("free_buffer")) {
                instance.guard = Some(file);
                return Ok(instance);
            }
        }
        Err(io::ErrorKind::NotFound.into())
    }

    /// Records every request to the disk except reads. Returns the non-blocking stream of events.
    pub(super) fn enable(&self, device: &Device) -> io::Result<File> {
        let set = |name: &str, value: &str| fs::write(self.path.join(name), value);
        set("options/disable_on_free", "1")?;
        set("buffer_size_kb", BUFFER_KIB_MAX)?;
        // The first event wakes the reader.
        set("buffer_percent", "0")?;
        set("options/context-info", "0")?;
        let enable = |event: &str, filter: String| {
            set(&format!("events/{event}/filter"), &filter)?;
            set(&format!("events/{event}/enable"), "1")
        };
        enable(
            WRITE_EVENT,
            format!("dev == {} && nr_sector > 0 && !(rwbs ~ \"R*\")", device.disk),
        )?;
        for event in SHIFT_EVENTS {
            enable(event, format!("dev == {}", device.number))?;
        }
        File::options().read(true).custom_flags(libc::O_NONBLOCK).open(self.path.join("trace_pipe"))
    }

    /// How many events were read or dropped. Fails if another program has stopped the instance.
    pub(super) fn consumed_events(&self) -> io::Result<u64> {
        for name in ["tracing_on", &format!("events/{WRITE_EVENT}/enable")] {
            if fs::read_to_string(self.path.join(name))? != "1\n" {
                return Err(io::Error::other("tracing was switched off"));
            }
        }
        let mut sum = 0u64;
        for processor in fs::read_dir(self.path.join("per_cpu"))? {
            // The kernel formats this file again for each read, so several reads would garble it.
            let mut buffer = [0; 4_096];
            let length = File::open(processor?.path().join("stats"))?.read(&mut buffer)?;
            let stats = String::from_utf8_lossy(&buffer[..length]);
            for name in ["overrun: ", "commit overrun: ", "dropped events: ", "read events: "] {
                let count = stats.lines().find_map(|it| it.strip_prefix(name)?.parse().ok());
                sum = sum.wrapping_add(count.ok_or(io::ErrorKind::InvalidData)?);
            }
        }
        Ok(sum)
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.guard = None;
        // A child process has the instance's files open between its fork and its exec.
        for _ in 0..ATTEMPTS_MAX {
            if !fs::remove_dir(&self.path).is_err_and(|it| it.kind() == io::ErrorKind::ResourceBusy)
            {
                return;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Removes the instances that crashed daemons have left.
pub fn remove_unused_instances() {
    let Ok(tracefs) = open_tracefs() else { return };
    let entries = fs::read_dir(descriptor_path(&tracefs).join("instances"));
    for entry in entries.into_iter().flatten().flatten() {
        if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()) {
            log_err!(trace, fs::remove_dir(entry.path()), "cannot remove a trace instance");
        }
    }
}

/// Opens the host's mount, or else makes a detached one that ends with the descriptor.
fn open_tracefs() -> io::Result<File> {
    const CLOEXEC: usize = 1;
    const FSCONFIG_CMD_CREATE: usize = 6;
    if fs::exists("/sys/kernel/tracing/instances")? {
        return File::open("/sys/kernel/tracing");
    }
    let own = |result: libc::c_long| -> io::Result<File> {
        let descriptor = RawFd::try_from(Errno::result(result)?).map_err(io::Error::other)?;
        // SAFETY: the system call has returned a new descriptor.
        Ok(unsafe { File::from_raw_fd(descriptor) })
    };
    // SAFETY: the name ends with a null byte.
    let context = own(unsafe { libc::syscall(libc::SYS_fsopen, c"tracefs".as_ptr(), CLOEXEC) })?;
    let (raw, none) = (context.as_raw_fd(), 0usize);
    // SAFETY: the descriptor is open, and this command reads no memory.
    Errno::result(unsafe {
        libc::syscall(libc::SYS_fsconfig, raw, FSCONFIG_CMD_CREATE, none, none, none)
    })?;
    // SAFETY: the call takes only integers.
    own(unsafe { libc::syscall(libc::SYS_fsmount, raw, CLOEXEC, none) })
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    #[ignore = "needs root and tracefs: sudo tests/run.sh privileged"]
    fn the_write_hint_counts_events_while_they_arrive() {
        const EVENTS: u64 = 50_000;
        let instance = Instance::create("counts").expect("this test needs root");
        let event = instance.path.join("events").join(WRITE_EVENT);
        fs::write(event.join("filter"), "dev == 1").unwrap();
        fs::write(event.join("enable"), "1").unwrap();
        let mut marker = File::create(instance.path.join("trace_marker")).unwrap();
        let mut stream = File::open(instance.path.join("trace_pipe")).unwrap();
        let writer = std::thread::spawn(move || {
            // Linux 6.1 refuses a marker from a page that is not mapped yet, such as a constant's.
            let mut buffer = [b'x'; 512];
            for _ in 0..EVENTS {
                marker.write_all(&buffer[..1]).unwrap();
                assert_ne!(stream.read(&mut buffer).unwrap(), 0);
            }
        });
        let mut counts = Vec::new();
        while !writer.is_finished() {
            counts.push(instance.consumed_events().unwrap());
        }
        assert!(counts.is_sorted());
        assert_eq!(instance.consumed_events().unwrap(), EVENTS);
    }
}
