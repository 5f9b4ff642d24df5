//! The worker's persistent state. Each task has a record in `tasks/ID/task`, which is read at
//! startup and written before any of the task's resources are created, so that every resource has
//! an owner. `node/worker` holds the fence of the newest leader seen.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_base::id::TaskId;
use skep_base::io_error::if_exists;
use skep_host::images::InUse;
use skep_logic::image_gc::{self, TaskUse};
use skep_model::cluster::Fence;
use skep_model::image::digest::Digest;
use skep_model::network::Network;
use skep_model::task::Task;
use skep_os::disk::layout::DataRoot;
use skep_os::disk::state_file::{self, StateFileError};

use super::node_files;

/// Version of [`TaskRecord`].
const RECORD_VERSION: u16 = 3;

/// One task's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskRecord {
    /// The task, with its desired state and, once it has ended, its final status.
    pub(crate) task: Task,
    /// The task's networks, stored so that a node can boot without a manager.
    pub(crate) networks: Vec<Network>,
    /// For a replacement task that this worker created itself, its sequence number until a manager
    /// adopts it.
    pub(crate) local_sequence: Option<u32>,
    /// Fence of the assignment.
    pub(crate) fence: Fence,
    /// Id of the container's image, which protects it from pruning.
    pub(crate) image: Digest,
    /// The boot in which the container was created.
    pub(crate) boot_id: String,
}

impl TaskRecord {
    fn path(data: &DataRoot, task: TaskId) -> PathBuf {
        data.task(task).join("task")
    }

    /// Reads the record of a task; `None` when there is none.
    pub(crate) fn read(data: &DataRoot, task: TaskId) -> Result<Option<Self>, StateFileError> {
        state_file::read(&Self::path(data, task), Kind::TASK, RECORD_VERSION)
    }

    /// Persists the record. The task's directory must exist.
    pub(crate) fn write(&self, data: &DataRoot) -> Result<(), StateFileError> {
        state_file::write(&Self::path(data, self.task.id), Kind::TASK, RECORD_VERSION, self)
    }

    /// Like [`Self::write`], but a task that retries for days while it waits writes nothing.
    pub(crate) fn write_if_changed(&self, data: &DataRoot) -> Result<(), StateFileError> {
        match Self::read(data, self.task.id) {
            Ok(Some(stored)) if stored == *self => Ok(()),
            _ => self.write(data),
        }
    }

    /// Replaces the record of a task. On a full disk, the old record of a task that is shut down is
    /// removed first. Even without a new record, a restarted daemon then cannot revive the task.
    pub(crate) fn replace(&self, data: &DataRoot) -> Result<(), StateFileError> {
        match self.write(data) {
            Err(err) if err.is_full() && !self.task.should_run() => {
                state_file::remove(&Self::path(data, self.task.id))?;
                self.write(data).or_else(|err| if err.is_full() { Ok(()) } else { Err(err) })
            }
            written => written,
        }
    }
}

/// Format version of the fence file.
const FENCE_VERSION: u16 = 1;

fn fence_path(data: &DataRoot) -> PathBuf {
    data.node().join("worker")
}

/// Reads the persisted fence, or the lowest one if there is none.
pub(crate) fn read_fence(data: &DataRoot) -> Result<Fence, StateFileError> {
    let stored = state_file::read(&fence_path(data), Kind::WORKER, FENCE_VERSION)?;
    Ok(stored.unwrap_or_default())
}

/// Whether a fence was ever persisted. A node that has always been the only manager has none.
pub(crate) fn has_fence(data: &DataRoot) -> bool {
    fence_path(data).exists()
}

/// Persists the fence.
pub(crate) fn write_fence(data: &DataRoot, fence: Fence) -> Result<(), StateFileError> {
    state_file::write(&fence_path(data), Kind::WORKER, FENCE_VERSION, &fence)
}

/// Replaces a damaged or missing fence with `recovered`, the newest one in the task records. A node
/// that has always been the only manager needs none.
pub(crate) fn repair_fence(data: &DataRoot, recovered: Fence) -> Result<(), StateFileError> {
    let is_lost = match read_fence(data) {
        Ok(_) if has_fence(data) || recovered == Fence::default() => false,
        Ok(_) => !node_files::read_managers(data)?.is_empty(),
        Err(err) => err.is_damage(),
    };
    if is_lost { write_fence(data, recovered) } else { Ok(()) }
}

/// Removes the fence, since another cluster's epochs and terms start over.
pub(crate) fn remove_fence(data: &DataRoot) -> Result<(), StateFileError> {
    state_file::remove(&fence_path(data))
}

/// Lists the tasks that have a directory, sorted. Ignores other entries.
pub(crate) fn task_ids(data: &DataRoot) -> std::io::Result<Vec<TaskId>> {
    let Some(entries) = if_exists(std::fs::read_dir(data.tasks()))? else { return Ok(Vec::new()) };
    let mut tasks = Vec::new();
    for entry in entries {
        if let Some(task) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) {
            tasks.push(task);
        }
    }
    tasks.sort_unstable();
    Ok(tasks)
}

/// Returns each task with the ID of its image. Fails if a record is unreadable; its image is then
/// unknown, so the caller must not remove any.
pub(crate) fn task_images(data: &DataRoot) -> Result<Vec<(Task, Digest)>, RecordsError> {
    let mut tasks = Vec::new();
    for task in task_ids(data).map_err(RecordsError::List)? {
        let record =
            TaskRecord::read(data, task).map_err(|source| RecordsError::Read { task, source })?;
        tasks.extend(record.map(|record| (record.task, record.image)));
    }
    Ok(tasks)
}

/// Returns the images whose use by tasks is `at_least` this, each with one of its containers.
/// Fails like [`task_images`].
pub(crate) fn images_in_use(data: &DataRoot, at_least: TaskUse) -> Result<InUse, RecordsError> {
    let tasks = task_images(data)?;
    let uses = image_gc::task_uses(&tasks);
    let used = tasks.iter().filter(|(_, image)| uses.get(image) >= Some(&at_least));
    Ok(used.map(|(task, image)| (*image, task.container_id().to_string())).collect())
}

/// Why the task records could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordsError {
    #[error("cannot list the task directories")]
    List(#[source] std::io::Error),
    #[error("cannot read the record of task {task}")]
    Read { task: TaskId, source: StateFileError },
}

#[cfg(test)]
mod tests {
    use expect_test::{ExpectFile, expect_file};
    use skep_base::hex;
    use skep_model::fixture as sample;

    use super::*;

    fn record(task: Task, networks: Vec<Network>, local_sequence: Option<u32>) -> TaskRecord {
        let fence = Fence { epoch: 1, term: 2, index: 300 };
        let (image, boot_id) = (Digest([7; 32]), "boot".to_owned());
        TaskRecord { task, networks, local_sequence, fence, image, boot_id }
    }

    fn bytes_of(file: &ExpectFile) -> Vec<u8> {
        let text: String = file.data().chars().filter(|c| !c.is_whitespace()).collect();
        hex::decode(&text).unwrap()
    }

    #[test]
    fn an_unchanged_record_is_not_written_again() {
        let dir = std::env::temp_dir().join(format!("skep-records-same-{}", std::process::id()));
        let (data, id) = (DataRoot::prepare(&dir).unwrap(), sample::task().id);
        std::fs::create_dir_all(data.task(id)).unwrap();
        let inodes = [1, 1, 2].map(|sequence| {
            record(sample::task(), Vec::new(), Some(sequence)).write_if_changed(&data).unwrap();
            let metadata = std::fs::metadata(TaskRecord::path(&data, id)).unwrap();
            std::os::unix::fs::MetadataExt::ino(&metadata)
        });
        assert!(inodes[0] == inodes[1] && inodes[1] != inodes[2], "{inodes:?}");
        std::fs::remove_dir_all(&dir).unwrap();
    }

    /// A difference means that an older release's tasks would be lost. Add a new record version
    /// instead.
    #[test]
    fn task_record_encoding_is_stable() {
        let dir = std::env::temp_dir().join(format!("skep-records-{}", std::process::id()));
        let data = DataRoot::prepare(&dir).unwrap();
        let written = record(sample::task(), vec![sample::network()], Some(3));
        let id = written.task.id;
        let path = TaskRecord::path(&data, id);
        std::fs::create_dir_all(data.task(id)).unwrap();
        written.write(&data).unwrap();
        let line = |line: &[u8]| hex::encode(line);
        let lines: Vec<String> = std::fs::read(&path).unwrap().chunks(32).map(line).collect();
        let now = expect_file!["../../../tests/data/wire/task-record-3.hex"];
        now.assert_eq(&(lines.join("\n") + "\n"));
        assert_eq!(TaskRecord::read(&data, id).unwrap(), Some(written));

        let pre_release = expect_file!["../../../tests/data/wire/task-record-2.hex"];
        std::fs::write(&path, bytes_of(&pre_release)).unwrap();
        let error = TaskRecord::read(&data, id).unwrap_err();
        assert!(!error.is_damage(), "the daemon would replace a damaged record");
        assert!(skep_base::error_chain::format(&error).contains("unknown record kind"));
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn fence_encoding_is_stable() {
        let dir = std::env::temp_dir().join(format!("skep-fence-{}", std::process::id()));
        let data = DataRoot::prepare(&dir).unwrap();
        assert_eq!(read_fence(&data).unwrap(), Fence::default());
        let fence = Fence { epoch: 1, term: 2, index: 300 };
        write_fence(&data, fence).unwrap();
        let bytes = std::fs::read(fence_path(&data)).unwrap();
        let hex = hex::encode(&bytes);
        expect_file!["../../../tests/data/wire/worker-fence-1.hex"].assert_eq(&(hex + "\n"));
        assert_eq!(read_fence(&data).unwrap(), fence);
        remove_fence(&data).unwrap();
        remove_fence(&data).unwrap();
        assert_eq!(read_fence(&data).unwrap(), Fence::default());
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
