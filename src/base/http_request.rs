//! Parses request heads for the small HTTP servers: metrics, the dashboard and `skep/hello`.

/// A request with more headers is [`HeadError::TooLarge`].
const HEADERS_MAX: usize = 64;

/// A complete request head.
#[derive(Debug)]
pub struct Head<'a> {
    pub method: &'a str,
    /// Without the query.
    pub path: &'a str,
    pub is_http_1_0: bool,
    /// The size of the head in bytes.
    pub length: usize,
    headers: Vec<httparse::Header<'a>>,
}

/// Why a server must refuse a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeadError {
    Malformed,
    TooLarge,
}

impl<'a> Head<'a> {
    /// Parses the start of `input`. Returns `None` if the head is incomplete.
    ///
    /// # Errors
    /// Fails if the head is malformed, or still incomplete after `bytes_max` bytes.
    pub fn parse(input: &'a [u8], bytes_max: usize) -> Result<Option<Self>, HeadError> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        match request.parse(input) {
            Ok(httparse::Status::Complete(length)) => Ok(Some(Self {
                method: request.method.unwrap_or_default(),
                path: request.path.and_then(|it| it.split('?').next()).unwrap_or_default(),
                is_http_1_0: request.version == Some(0),
                length,
                headers: request.headers.to_vec(),
            })),
            Ok(_) if input.len() < bytes_max => Ok(None),
            Ok(_) | Err(httparse::Error::TooManyHeaders) => Err(HeadError::TooLarge),
            Err(_) => Err(HeadError::Malformed),
        }
    }

    /// The values of all headers with this name.
    pub fn values(&self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.headers.iter().filter(move |it| it.name.eq_ignore_ascii_case(name)).map(|it| it.value)
    }
}
