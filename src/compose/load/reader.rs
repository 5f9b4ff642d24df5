//! Reads and decodes each file once, within the limits.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use skep_base::text_file;

use super::limits;
use super::paths::clean;
use super::session::{Session, Size};
use crate::node::Location;
use crate::project::Files;

/// The text of a file.
#[derive(Clone, Debug)]
pub(super) struct Source {
    /// The absolute path.
    pub(super) path: PathBuf,
    /// The name in diagnostics.
    pub(super) name: Rc<str>,
    pub(super) text: Rc<str>,
}

impl Source {
    pub(super) fn line(&self, line: usize) -> Location {
        Location { file: Rc::clone(&self.name), line }
    }

    /// Decodes `bytes`. After reporting an error, returns the source with no text.
    pub(super) fn decode(path: PathBuf, name: &str, bytes: &[u8], session: &mut Session) -> Self {
        let mut source = Self { path, name: name.into(), text: "".into() };
        if bytes.len() > limits::FILE_BYTES_MAX {
            let limit = limits::FILE_BYTES_MAX >> 20;
            let message = format!("the file exceeds the limit of {limit} MiB; split it");
            session.stop(&source.line(0), "", message);
        } else if session.charge(Size::text(bytes.len()), &source.line(0)).is_some() {
            match text_file::decode(bytes) {
                Ok(text) => source.text = text.into(),
                Err(error) => session.fail(&source.line(error.line), "", error.to_string()),
            }
        }
        source
    }
}

/// A cache in front of [`Files`].
pub(super) struct Reader<'a> {
    files: &'a dyn Files,
    working_directory: &'a Path,
    cache: BTreeMap<PathBuf, Source>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(files: &'a dyn Files, working_directory: &'a Path) -> Self {
        Self { files, working_directory, cache: BTreeMap::new() }
    }

    /// The absolute `path` as the user would type it.
    fn name(&self, path: &Path) -> String {
        let path = clean(path);
        let name = path.strip_prefix(self.working_directory).unwrap_or(&path);
        if name.as_os_str().is_empty() { ".".to_owned() } else { name.display().to_string() }
    }

    fn read(&mut self, path: &Path, session: &mut Session) -> io::Result<Source> {
        let path = clean(path);
        if let Some(source) = self.cache.get(&path) {
            return Ok(source.clone());
        }
        let name = self.name(&path);
        if self.cache.len() >= limits::FILES_MAX {
            let message = format!("the project exceeds the limit of {} files", limits::FILES_MAX);
            session.stop(&Location { file: name.as_str().into(), line: 0 }, "", message);
        }
        if session.is_stopped() {
            return Err(io::Error::other("a limit was exceeded"));
        }
        let bytes = self.files.read(&path, limits::FILE_BYTES_MAX)?;
        let source = Source::decode(path.clone(), &name, &bytes, session);
        self.cache.insert(path, source.clone());
        Ok(source)
    }

    /// Reads a file that must exist. `referrer` is the key that names it, if there is one.
    pub(super) fn required(
        &mut self,
        path: &Path,
        referrer: Option<(&Location, &str)>,
        session: &mut Session,
    ) -> Option<Source> {
        self.read(path, session).map_err(|error| self.report(path, &error, referrer, session)).ok()
    }

    /// Reads a file that may be absent. A directory counts as absent: `.env` is a common name for a
    /// Python environment.
    pub(super) fn optional(&mut self, path: &Path, session: &mut Session) -> Option<Source> {
        use ErrorKind::{IsADirectory, NotADirectory, NotFound};
        let result = self.read(path, session);
        if let Err(error) = &result
            && !matches!(error.kind(), NotFound | IsADirectory | NotADirectory)
        {
            self.report(path, error, None, session);
        }
        result.ok()
    }

    fn report(
        &self,
        path: &Path,
        error: &io::Error,
        referrer: Option<(&Location, &str)>,
        session: &mut Session,
    ) {
        let name = self.name(path);
        let cause = match error.kind() {
            ErrorKind::NotFound => "no such file; create it or correct the path".to_owned(),
            ErrorKind::IsADirectory => "it is a directory; name a file".to_owned(),
            _ => error.to_string(),
        };
        match referrer {
            Some((at, key)) => session.error(at, key, format!("cannot read {name}: {cause}")),
            None => {
                let file = Location { file: name.into(), line: 0 };
                session.fail(&file, "", format!("cannot read the file: {cause}"));
            }
        }
    }
}
