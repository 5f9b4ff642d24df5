//! The calls that another node's API serves. Each travels as one HTTP request inside `Call::Api`.
//!
//! Their futures run on the caller's thread, and dropping one closes its connection.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use async_io::Async;
use skep_base::encoding::wire::SNAPSHOT_BYTES_MAX;
use skep_base::id::NodeId;
use skep_base::percent::encode;
use skep_host::peers::with_timeout;
use skep_model::data_name::DataName;
use skep_model::engine::ErrorBody;
use skep_model::engine::container::{ContainerInspect, ContainerSummary};
use skep_model::engine::event::EventMessage;
use skep_model::engine::standby::{RestorePoint, Standby};
use skep_model::engine::task::PullStatus;
use skep_model::engine::volume::{DataStatus, Volume};
use skep_os::http_client::{self, Body};
use skep_transfer::PassError;
use smol::future::block_on;
use smol::io::AsyncWriteExt;
use ureq_proto::http::request::Builder;
use ureq_proto::http::{Request, StatusCode};

use crate::rpc::RpcClient;

/// Size limits of a node's pulls, of its containers, and of an event or an error. A larger response
/// is an error.
const PULLS_BYTES_MAX: u64 = 16 << 10;
const CONTAINERS_BYTES_MAX: u64 = 8 << 20;
const LINE_BYTES_MAX: u64 = 1 << 20;

/// How long a node may take to list its restore points. The leader gets twice as long.
const POINTS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node may take to describe a volume, and to delete its files.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVE_TIMEOUT: Duration = Duration::from_secs(240);

/// How long the leader may take to send its store.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a node may take to accept an upgrade.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(15);

impl RpcClient {
    /// The node's running pulls, by image name.
    pub async fn pulls(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> io::Result<BTreeMap<String, PullStatus>> {
        let body = self.fetch(node, Request::get("/skep/pulls"), PULLS_BYTES_MAX, timeout).await?;
        Ok(serde_json::from_slice(&body)?)
    }

    /// What the node has in a volume or at a host path.
    pub async fn data_status(
        &self,
        node: NodeId,
        name: &DataName,
        measure: bool,
        with_version: bool,
        timeout: Duration,
    ) -> io::Result<DataStatus> {
        let target = format!(
            "/skep/data?name={}&size={measure}&version={with_version}",
            encode(name.as_str())
        );
        let body = self.fetch(node, Request::get(&*target), LINE_BYTES_MAX, timeout).await?;
        Ok(serde_json::from_slice(&body)?)
    }

    pub async fn list_containers(
        &self,
        node: NodeId,
        ContainerQuery { all, with_size, filters }: &ContainerQuery,
        timeout: Duration,
    ) -> io::Result<Vec<ContainerSummary>> {
        let filters = encode(&filters.to_string());
        let target = format!("/containers/json?all={all}&size={with_size}&filters={filters}");
        let body = self.fetch(node, Request::get(&*target), CONTAINERS_BYTES_MAX, timeout).await?;
        Ok(serde_json::from_slice(&body)?)
    }

    /// Blocks.
    pub fn is_container_running(
        &self,
        node: NodeId,
        id: &str,
        timeout: Duration,
    ) -> io::Result<bool> {
        let request = Request::get(&*format!("/containers/{id}/json"));
        let body = block_on(self.fetch(node, request, CONTAINERS_BYTES_MAX, timeout))?;
        Ok(serde_json::from_slice::<ContainerInspect>(&body)?.state.running)
    }

    /// Blocks. An empty `signal` or `seconds` stands for the container's own setting.
    pub fn stop_container(
        &self,
        node: NodeId,
        id: &str,
        [signal, seconds]: [&str; 2],
        timeout: Duration,
    ) -> io::Result<()> {
        let (signal, seconds) = (encode(signal), encode(seconds));
        let request = post(&format!("/containers/{id}/stop?signal={signal}&t={seconds}"));
        block_on(self.fetch(node, request, 0, timeout)).map(drop)
    }

    /// Blocks.
    pub fn standbys(&self, leader: NodeId) -> io::Result<Vec<Standby>> {
        let request = Request::get("/skep/standbys?local=1");
        let body = block_on(self.fetch(leader, request, CONTAINERS_BYTES_MAX, 2 * POINTS_TIMEOUT))?;
        Ok(serde_json::from_slice(&body)?)
    }

    /// Blocks.
    pub fn restore_points(&self, node: NodeId, name: &DataName) -> io::Result<Vec<RestorePoint>> {
        let request =
            Request::get(&*format!("/skep/restore-points?name={}", encode(name.as_str())));
        let body = block_on(self.fetch(node, request, LINE_BYTES_MAX, POINTS_TIMEOUT))?;
        Ok(serde_json::from_slice(&body)?)
    }

    /// Blocks.
    pub fn inspect_volume(&self, node: NodeId, name: &DataName) -> io::Result<Volume> {
        let request = Request::get(&*format!("/volumes/{}", encode(name.as_str())));
        let body = block_on(self.fetch(node, request, LINE_BYTES_MAX, INSPECT_TIMEOUT))?;
        Ok(serde_json::from_slice(&body)?)
    }

    /// Blocks.
    pub fn remove_volume(&self, node: NodeId, name: &DataName) -> io::Result<()> {
        let request = Request::delete(&*format!("/volumes/{}", encode(name.as_str())));
        block_on(self.fetch(node, request, 0, REMOVE_TIMEOUT)).map(drop)
    }

    /// The manager's current store, as a snapshot. Blocks.
    pub(crate) fn store(&self, manager: NodeId) -> io::Result<Vec<u8>> {
        let request = Request::get("/skep/store");
        block_on(self.fetch(manager, request, SNAPSHOT_BYTES_MAX as u64, STORE_TIMEOUT))
    }

    /// Subscribes to the node's events.
    pub async fn events(&self, node: NodeId) -> io::Result<EventStream> {
        self.open(node, Request::get("/events")).await.map(EventStream)
    }

    /// Opens a connection for the protocol of `skep_transfer`. Blocks, and so does the socket.
    pub(crate) fn open_volume_transfer(&self, node: NodeId) -> Result<UnixStream, PassError> {
        let socket = block_on(self.connect_api(node)).map_err(|it| PassError::Busy(it.problem))?;
        let request = post("/skep/volume-transfer").header("connection", "Upgrade");
        let upgrade = async {
            let response = exchange(socket, request.header("upgrade", "tcp"));
            let response = with_timeout(UPGRADE_TIMEOUT, response).await;
            // Nothing is buffered, because the node waits for the first frame.
            let Response { status, socket, .. } = response.ok_or(io::ErrorKind::TimedOut)??;
            socket.get_ref().set_nonblocking(false)?;
            Ok((status, socket.into_inner()?))
        };
        match block_on(upgrade).map_err(PassError::Connection)? {
            (StatusCode::SWITCHING_PROTOCOLS, socket) => Ok(socket),
            (status, _) => Err(PassError::Busy(format!("it responded HTTP/1.1 {status}").into())),
        }
    }

    /// Returns the response's body, truncated to `bytes_max`.
    async fn fetch(
        &self,
        node: NodeId,
        request: Builder,
        bytes_max: u64,
        timeout: Duration,
    ) -> io::Result<Vec<u8>> {
        let response = async {
            let Response { socket, body, .. } = self.open(node, request).await?;
            let (mut body, mut bytes) = (body.take(bytes_max), Vec::new());
            socket.read_with(|_| body.read_to_end(&mut bytes)).await?;
            Ok(bytes)
        };
        with_timeout(timeout, Box::pin(response)).await.ok_or(io::ErrorKind::TimedOut)?
    }

    /// Sends a request, and turns an error status into an error.
    async fn open(&self, node: NodeId, request: Builder) -> io::Result<Response> {
        let socket = self.connect_api(node).await.map_err(io::Error::other)?;
        let mut response = exchange(socket, request.header("connection", "close")).await?;
        if response.status.as_u16() < 400 {
            return Ok(response);
        }
        let error: ErrorBody = serde_json::from_slice(&response.line().await?)?;
        let kind = match response.status {
            StatusCode::NOT_FOUND => io::ErrorKind::NotFound,
            StatusCode::CONFLICT => io::ErrorKind::ResourceBusy,
            _ => io::ErrorKind::Other,
        };
        Err(io::Error::new(kind, error.message.clone()))
    }
}

/// The parameters of Docker's container list.
#[derive(Debug)]
pub struct ContainerQuery {
    pub all: bool,
    pub with_size: bool,
    pub filters: serde_json::Value,
}

/// Another node's events.
pub struct EventStream(Response);

impl_debug!(EventStream);

impl EventStream {
    /// The end of the stream is an error.
    pub async fn next(&mut self) -> io::Result<EventMessage> {
        Ok(serde_json::from_slice(&self.0.line().await?)?)
    }
}

struct Response {
    status: StatusCode,
    socket: Async<UnixStream>,
    /// Reads from a duplicate of `socket`.
    body: BufReader<Body<UnixStream>>,
}

impl Response {
    async fn line(&mut self) -> io::Result<Vec<u8>> {
        let (mut body, mut line) = ((&mut self.body).take(LINE_BYTES_MAX), Vec::new());
        self.socket.read_with(|_| body.read_until(b'\n', &mut line)).await?;
        Ok(line)
    }
}

fn post(target: &str) -> Builder {
    Request::post(target).header("content-length", 0)
}

async fn exchange(mut socket: Async<UnixStream>, request: Builder) -> io::Result<Response> {
    let mut bytes = Vec::new();
    let (call, _) =
        http_client::send(&mut bytes, request, &mut io::empty()).map_err(io::Error::other)?;
    socket.write_all(&bytes).await?;
    let mut body = Body::new(socket.get_ref().try_clone()?, call);
    let status = socket.read_with(|_| body.read_head()).await?.status;
    Ok(Response { status, socket, body: BufReader::new(body) })
}
