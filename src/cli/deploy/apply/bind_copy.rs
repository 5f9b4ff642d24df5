//! One node's copy of a configuration bind, and its transfer to another node.

use std::io::Read;

use skep_base::escape;
use skep_model::data_name::DataName;
use skep_model::edits::Edits;
use skep_model::engine::volume::{DataStatus, Fingerprint, MergeRequest, MergeResponse};

use crate::client::{Client, Payload, encode};
use crate::error::{CliError, plain};
use crate::export_stream::ExportStream;
use crate::output::progress_bar::ProgressBar;

pub(crate) struct BindCopy<'a> {
    path: &'a DataName,
    client: Client,
    /// As it was at the time of [`Self::fetch`].
    pub status: DataStatus,
}

impl<'a> BindCopy<'a> {
    /// `client` selects the node.
    pub(crate) fn fetch(client: &Client, path: &'a DataName) -> Result<Self, CliError> {
        let status =
            client.get(&format!("/skep/data?version=true&name={}", encode(path.as_str())))?;
        Ok(Self { path, client: client.clone(), status })
    }

    /// Compares with this copy's baseline. `None` if a copy is missing or too large.
    pub(crate) fn compare(&self, other: &Self) -> Option<Edits> {
        self.status.edits(&other.status)
    }

    /// Sends this copy to the node of `target`. Files that only that node has changed since
    /// `baseline` stay, and this copy wins every other difference. Returns the path of what that
    /// node has set aside. Tasks that mount the bind there see the result after a restart.
    pub(crate) fn send(
        &self,
        target: &Self,
        baseline: Option<&Fingerprint>,
    ) -> Result<Option<String>, CliError> {
        let archive = format!("/skep/volumes/{}/archive", encode(self.path.as_str()));
        let export =
            self.client.stream("GET", &format!("{archive}?noPause=true"), Payload::None)?;
        let mut reader = ExportStream::new(export.body, None, ProgressBar::new("Copying", None));
        if target.status.version.is_none() || !target.status.has_content {
            // The target has nothing to merge with.
            let payload = Payload::Tar { reader: &mut reader, source_name: self.path.as_str() };
            target.client.stream("PUT", &format!("{archive}?update=true"), payload)?;
            return Ok(None);
        }
        let invalid = |error: serde_json::Error| plain(error.to_string());
        let request = MergeRequest { baseline: baseline.cloned() };
        let line = serde_json::to_string(&request).map_err(invalid)? + "\n";
        let mut body = line.as_bytes().chain(reader);
        let payload = Payload::Tar { reader: &mut body, source_name: self.path.as_str() };
        let response = target.client.stream("PUT", &self.route(), payload)?.text()?;
        let MergeResponse { set_aside } = serde_json::from_str(&response).map_err(invalid)?;
        Ok((!set_aside.is_empty()).then(|| escape::single_line(&set_aside).into_owned()))
    }

    /// Makes this copy its node's baseline. Call it once the other copy has all of its edits.
    pub(crate) fn record_baseline(&self) -> Result<(), CliError> {
        let content = self.status.version.as_ref().map(|version| version.fingerprint());
        match content {
            Some(content) if self.status.baseline.as_ref() != Some(&content) => {
                self.client.post(&self.route(), &content).map(drop)
            }
            _ => Ok(()),
        }
    }

    fn route(&self) -> String {
        format!("/skep/configuration?name={}", encode(self.path.as_str()))
    }
}
