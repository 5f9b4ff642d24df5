//! `GET /containers/{name}/stats`: Docker's resource statistics for one container.
//!
//! Each request samples on its own handler thread, so nothing runs while no client is connected.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skep_base::id::TaskId;
use skep_model::engine::stats::Stats;

use super::container;
use crate::Api;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::{Reply, StreamWriter};

/// Time between samples, as in Docker.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Go's zero time. Docker reports it for a sample that was not taken.
const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// `GET /containers/{name}/stats`.
pub(super) fn get(api: &Arc<Api>, name: &str, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let (stream, one_shot) =
        (request.query.flag_or("stream", true), request.query.flag("one-shot"));
    if stream && one_shot {
        return Err(ApiError::invalid("cannot have stream=true and one-shot=true"));
    }
    let engine = api.engine.as_ref();
    let container = container::find(engine, name)?;
    let sampler = Sampler {
        api: Arc::clone(api),
        task: container.task.id,
        container: container.task.container_id(),
        name: format!("/{}", container.task.display_name()),
        pid: container.pid,
        node_memory: engine.usage().node.memory_total,
    };
    let first = sampler.sample(None)?;
    if stream {
        let connection = request.connection;
        return Ok(Reply::json_lines(move |out| sampler.stream(first, connection, out)));
    }
    if one_shot || has_exited(&first) {
        return Ok(Reply::json(&first));
    }
    // The client needs two samples to compute the CPU percentage.
    std::thread::sleep(SAMPLE_INTERVAL);
    Ok(Reply::json(&sampler.sample(Some(first))?))
}

struct Sampler {
    api: Arc<Api>,
    task: TaskId,
    container: TaskId,
    name: String,
    pid: Option<u32>,
    node_memory: u64,
}

impl Sampler {
    /// Takes a sample. For a container that is not running, it has only the ID and the name.
    fn sample(&self, previous: Option<Stats>) -> Result<Stats, ApiError> {
        let container = self.api.engine.container(self.task)?;
        let read = |pid| container.stats(pid, self.node_memory);
        let empty = || Stats { read: ZERO_TIME.to_owned(), ..Stats::default() };
        let (current, previous) = match self.pid.and_then(read) {
            Some(current) => (current, previous.unwrap_or_else(empty)),
            None => (empty(), empty()),
        };
        Ok(Stats {
            id: self.container.to_string(),
            name: self.name.clone(),
            os_type: "linux".to_owned(),
            preread: previous.read,
            precpu_stats: previous.cpu_stats,
            ..current
        })
    }

    /// Sends samples until the client disconnects or the daemon stops. When the container exits,
    /// the stream ends with one empty sample.
    fn stream(&self, mut sample: Stats, connection: u64, out: &mut StreamWriter) -> io::Result<()> {
        let disconnected = self.api.clients.disconnected(connection);
        loop {
            out.line(&sample)?;
            if has_exited(&sample) {
                return Ok(());
            }
            std::thread::sleep(SAMPLE_INTERVAL);
            if disconnected.load(Ordering::Acquire) || self.api.stopping.load(Ordering::Acquire) {
                return Ok(());
            }
            sample = self.sample(Some(sample)).map_err(|error| io::Error::other(error.problem))?;
        }
    }
}

fn has_exited(sample: &Stats) -> bool {
    sample.read == ZERO_TIME
}
