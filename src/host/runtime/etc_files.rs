//! Updates a generated `/etc` file of an existing container.
//!
//! The file is a bind mount, so it is rewritten in place. A file that the container or the user has
//! edited is left alone. A file counts as unedited if it is no newer than the bundle, or if its
//! text is in `NAME.generated`. That file holds the text before and after the last update, so that
//! a crash during an update does not look like an edit.

use std::fs::{self, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use nix::libc::O_NONBLOCK;
use skep_base::id::TaskId;
use skep_base::io_error::ignore_not_found;

use super::Runtime;

/// Separates the two texts in `NAME.generated`.
const SEPARATOR: u8 = 0;

/// A larger file is not read. The container controls both its size and its modification time.
const FILE_BYTES_MAX: u64 = 1 << 20;

impl Runtime {
    /// Sets the text of the container's `/etc/NAME`. Writes nothing if the file is up to date, was
    /// edited or does not exist. The caller serialises calls.
    pub fn update_etc_file(&self, task: TaskId, name: &str, text: &str) -> io::Result<()> {
        let dir = self.paths(task).exec;
        ignore_not_found(update(&dir.join(name), &dir.join("bundle/config.json"), text.as_bytes()))
    }

    /// Resets the files of a shared network, in `dir`, to those that were generated for its owner.
    pub fn share_etc_files(&self, owner: TaskId, dir: &Path) -> io::Result<()> {
        ["hosts", "hostname", "resolv.conf"].into_iter().try_for_each(|name| {
            let text = fs::read(self.paths(owner).exec.join(name))?;
            let file =
                OpenOptions::new().write(true).custom_flags(O_NONBLOCK).open(dir.join(name))?;
            file.write_all_at(&text, 0)?;
            file.set_len(text.len() as u64)
        })
    }
}

fn update(path: &Path, bundle: &Path, text: &[u8]) -> io::Result<()> {
    // A blocking open would wait for 45 s if the container holds a lease on the file.
    let file = OpenOptions::new().read(true).write(true).custom_flags(O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    if metadata.len() > FILE_BYTES_MAX {
        return Ok(());
    }
    let history_path = path.with_added_extension("generated");
    let history = fs::read(&history_path).unwrap_or_default();
    let is_original = metadata.modified()? <= fs::metadata(bundle)?.modified()?;
    let mut current = Vec::new();
    (&file).take(metadata.len()).read_to_end(&mut current)?;
    let is_current = |it: &[u8]| it.trim_ascii_end() == current.trim_ascii_end();
    let is_generated =
        !history.is_empty() && history.split(|byte| *byte == SEPARATOR).any(is_current);
    if is_current(text) || !(is_original || is_generated) {
        return Ok(());
    }
    let staged = path.with_added_extension("staged");
    fs::write(&staged, [&current[..], &[SEPARATOR], text].concat())?;
    fs::rename(&staged, &history_path)?;
    // Truncating first would show readers an empty file. Blank lines cover the old text instead.
    let mut padded = text.to_vec();
    padded.resize(text.len().max(current.len()), b'\n');
    file.write_all_at(&padded, 0)?;
    file.set_len(text.len() as u64)?;
    fs::write(&staged, text)?;
    fs::rename(&staged, &history_path)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::{Duration, SystemTime};

    use super::*;

    /// Creates a generated file and its bundle, both an hour old.
    fn create(test: &str, text: &str) -> (PathBuf, PathBuf, PathBuf) {
        let dir = std::env::temp_dir().join(format!("skep-etc-{test}-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let (path, bundle) = (dir.join("resolv.conf"), dir.join("config.json"));
        let created = SystemTime::now() - Duration::from_secs(3_600);
        for path in [&path, &bundle] {
            fs::write(path, text).unwrap();
            fs::File::open(path).unwrap().set_modified(created).unwrap();
        }
        (dir, path, bundle)
    }

    #[test]
    fn only_unedited_files_are_updated() {
        let (dir, path, bundle) = create("edits", "first\n");
        let updated = |text: &str| {
            update(&path, &bundle, text.as_bytes()).unwrap();
            fs::read_to_string(&path).unwrap()
        };
        assert_eq!(updated("first\n"), "first\n");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 2, "nothing is written without a change");
        assert_eq!(updated("much longer\n"), "much longer\n");
        assert_eq!(updated("short\n"), "short\n");
        for edit in ["mine\n", "much longer\n", ""] {
            fs::write(&path, edit).unwrap();
            assert_eq!(updated("next\n"), edit);
        }
        for after_crash in ["before\n", "after\n\n"] {
            fs::write(dir.join("resolv.conf.generated"), "before\n\0after\n").unwrap();
            fs::write(&path, after_crash).unwrap();
            assert_eq!(updated("next\n"), "next\n");
        }
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn an_oversized_file_with_an_old_timestamp_is_not_updated() {
        let (dir, path, bundle) = create("oversized", "first\n");
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.set_len(FILE_BYTES_MAX + 1).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        update(&path, &bundle, b"next\n").unwrap();
        assert_eq!(file.metadata().unwrap().len(), FILE_BYTES_MAX + 1);
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_reader_never_sees_an_empty_file() {
        let texts = ["nameserver 192.0.2.1\n", "nameserver 192.0.2.2\nsearch lan\n"];
        let (dir, path, bundle) = create("reader", texts[0]);
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    let text = fs::read_to_string(&path).unwrap();
                    assert!(text.starts_with("nameserver 192.0.2."), "{text:?}");
                }
            });
            let mut updates = texts.iter().cycle().take(200);
            let result = updates.try_for_each(|text| update(&path, &bundle, text.as_bytes()));
            done.store(true, Ordering::Relaxed);
            result.unwrap();
        });
        assert_eq!(fs::read_to_string(&path).unwrap(), texts[1]);
        fs::remove_dir_all(dir).unwrap();
    }
}
