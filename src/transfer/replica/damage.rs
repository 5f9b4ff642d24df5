//! Names the files that a copy has lost, without the original.
//!
//! The totals in the state detect damage, in each round and before a promotion, and the file list only explains it. Each round appends the
//! paths in its undo log to that list. Its records end with a zero byte:
//!
//! ```text
//! LENGTH PATH    a file; the length is 0 unless it is a regular one
//! - PATH         a removed file
//! = NUMBER       the records up to here describe this point
//! ```

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::FileExt;

use skep_archive::origin;
use skep_base::io_error::if_exists;
use skep_model::problem::Problem;
use skep_model::restore_point::Point;
use skep_model::standby::Size;
use skep_os::tree::remove_tree;

use super::{Replica, State, create_dir};
use crate::PassError;
use crate::rounds::{Change, Sink, Tree};

pub(super) const FILE_LIST: &str = "files";

/// The list is written anew when it is longer than this for each file, plus 1 MiB.
const BYTES_PER_FILE_MAX: u64 = 512;

/// The most files that an error names, and that the log names.
const NAMED_MAX: usize = 5;
const LOGGED_MAX: usize = 1_000;

pub(super) const DAMAGED: &str = "the standby copy is damaged (--allow-damaged uses it anyway)";

pub(super) fn lost_log() -> PassError {
    PassError::Failed(
        format!(
            "{DAMAGED}: it has lost an undo log, so its files may be from two different rounds"
        )
        .into(),
    )
}

pub(super) fn with_backup_remedy(problem: Problem) -> PassError {
    let problem = problem.next_remedy(". ");
    PassError::Failed(problem.mention("To return to a backup instead, see", "skep help projects"))
}

/// Writes these sentences about damaged files to the log, and joins the first ones for an error.
pub(super) fn log_and_list(mut files: Vec<String>) -> String {
    files.iter().take(LOGGED_MAX).for_each(|it| log::error!("in a standby copy, {it}"));
    let count = files.len();
    if count > NAMED_MAX {
        files.truncate(NAMED_MAX);
        files.push(format!("and {} more: see the daemon's log", count - NAMED_MAX));
    }
    files.join(", ")
}

impl Replica {
    /// Makes the list describe the newest point. `before` is the state before the round.
    pub(super) fn update_file_list(&self, before: &State) -> Result<(), PassError> {
        let Some((newest, older)) = self.state.points.split_last() else { return Ok(()) };
        let path = self.directory.join(FILE_LIST);
        let file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(path)
            .map_err(self.failed())?;
        let length = file.metadata().map_err(self.failed())?.len();
        let is_current = before
            .points
            .last()
            .is_some_and(|it| it.data == newest.data && ends_with(&file, length, &marker(it)));
        if is_current && before.points.len() == self.state.points.len() {
            return Ok(());
        }
        let has_room =
            length.saturating_sub(1 << 20) / BYTES_PER_FILE_MAX < self.state.summary.size.files;
        let tree = self.tree(&newest.data);
        let mut list = ListWriter { replica: self, tree: &tree, out: BufWriter::new(file) };
        if let Some(previous) = older.last().filter(|_| is_current && has_room) {
            self.log(previous).replay(&mut list)?;
        } else {
            list.out.get_ref().set_len(0).map_err(self.failed())?;
            for name in &newest.data {
                tree.visit(Tree::key(name).as_bytes(), &mut |path, _, stat| {
                    list.add(path, Some(stat))
                })?;
            }
        }
        list.out.write_all(&marker(newest)).and_then(|()| list.out.flush()).map_err(self.failed())
    }

    /// The error for a copy whose totals are not those of its newest point.
    pub(super) fn describe_damage(&self, point: &Point, found: Size) -> PassError {
        let mut files = log_and_list(self.damaged_files(point).unwrap_or_default());
        if files.is_empty() {
            let expected = self.state.summary.size;
            files = format!(
                "it has {} files with {} bytes instead of {} with {}",
                found.files, found.bytes, expected.files, expected.bytes
            );
        }
        let directory = self.directory.join("data");
        with_backup_remedy(format!("{DAMAGED}: {files}; what is left is in {directory:?}").into())
    }

    /// Makes what is left of the files the newest point.
    pub fn accept_damage(&mut self) -> Result<(), PassError> {
        let newest = self.state.points.last().filter(|_| self.state.promotion.is_none());
        let (Some(point), Err(error)) = (newest, self.require_complete()) else { return Ok(()) };
        log::warn!("the user accepts that {error}");
        for root in point.data.iter().map(|name| self.member_dir(name).join("_data")) {
            if_exists(origin::mark_damaged(&root)).map_err(self.failed())?;
        }
        if self.intact_log()?.is_none() {
            let log = self.log(point).directory;
            remove_tree(&log).and_then(|()| create_dir(&log)).map_err(self.failed())?;
        }
        self.state.summary.size = self.tree(&point.data).size()?;
        self.save()
    }

    /// `None` without a list of this point, as for a copy that an older release has written.
    fn damaged_files(&self, point: &Point) -> Option<Vec<String>> {
        let (mut listed, tree, mut files) =
            (self.read_file_list(point)?, self.tree(&point.data), Vec::new());
        let mut report =
            |path: &[u8], what: &str| files.push(format!("{:?} {what}", tree.display(path)));
        for name in &point.data {
            let compared = tree.visit(Tree::key(name).as_bytes(), &mut |path, _, stat| {
                match (listed.remove(path), length(stat)) {
                    (None, _) => report(path, "is not in the original"),
                    (Some(old), new) if old != new => {
                        report(path, &format!("has {new} bytes instead of {old}"))
                    }
                    _ => {}
                }
                Ok(())
            });
            compared.ok()?;
        }
        listed.keys().for_each(|path| report(path, "is missing"));
        Some(files)
    }

    fn read_file_list(&self, point: &Point) -> Option<BTreeMap<Vec<u8>, u64>> {
        let mut listed = BTreeMap::new();
        for record in BufReader::new(File::open(self.directory.join(FILE_LIST)).ok()?).split(0) {
            let record = record.ok()?;
            let at = record.iter().position(|it| *it == b' ')?;
            match (str::from_utf8(&record[..at]).ok()?, &record[at + 1..]) {
                ("=", number) if number == point.number.to_string().as_bytes() => {
                    return Some(listed);
                }
                ("=", _) => {}
                ("-", path) => _ = listed.remove(path),
                (length, path) => _ = listed.insert(path.to_vec(), length.parse().ok()?),
            }
        }
        None
    }
}

struct ListWriter<'a> {
    replica: &'a Replica,
    tree: &'a Tree,
    out: BufWriter<File>,
}

impl ListWriter<'_> {
    fn add(&mut self, path: &[u8], stat: Option<&Metadata>) -> Result<(), PassError> {
        let length = stat.map_or_else(|| "-".to_owned(), |it| length(it).to_string());
        self.out
            .write_all(&[length.as_bytes(), b" ", path, b"\0"].concat())
            .map_err(self.replica.failed())
    }
}

impl Sink for ListWriter<'_> {
    fn write(&mut self, change: Change, _: &[u8]) -> Result<(), PassError> {
        let (Change::Put { path, .. } | Change::Remove { path }) = change else { return Ok(()) };
        self.add(&path, self.tree.open(&path)?.map(|it| it.1).as_ref())
    }
}

fn length(stat: &Metadata) -> u64 {
    if stat.is_file() { stat.len() } else { 0 }
}

fn marker(point: &Point) -> Vec<u8> {
    format!("= {}\0", point.number).into_bytes()
}

fn ends_with(file: &File, length: u64, end: &[u8]) -> bool {
    let mut found = vec![0; end.len()];
    file.read_exact_at(&mut found, length.saturating_sub(end.len() as u64)).is_ok() && found == end
}
