//! Adds line numbers to a document that serde_json has validated, and explains its syntax errors.

/// Advice for the messages of serde_json that start with these words.
const ADVICE: [(&str, &str); 10] = [
    ("key must", "expected a key in double quotes"),
    ("expected `:`", "expected a colon after the key"),
    ("expected `,` or `}`", "expected a comma or } after the value"),
    ("expected `,` or `]`", "expected a comma or ] after the value"),
    ("expected", "expected a JSON value: \"text\" in double quotes, true, false, [ ] or { }"),
    ("invalid escape", "the string has an invalid \\ escape"),
    ("EOF while parsing a string", "the closing double quote is missing"),
    ("EOF", "the file ends before the closing }"),
    ("trailing char", "unexpected text: put all settings inside one pair of braces { }"),
    ("recursion", "the value is nested too deeply"),
];

/// A value and the line on which it starts. For a member of an object, that is the line of its key.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) line: usize,
    pub(super) value: Value,
}

#[derive(Debug)]
pub(super) enum Value {
    Null,
    Bool(bool),
    Number,
    Text(String),
    List(Vec<Node>),
    Object(Vec<(String, Node)>),
}

/// An error or warning about one line.
#[derive(Debug)]
pub(super) struct Problem {
    pub(super) line: usize,
    /// The key, such as `proxies.no-proxy`. Empty before the first key.
    pub(super) key: String,
    pub(super) reason: String,
}

/// Parses a document. Returns `None` if it has only white space.
pub(super) fn parse(text: &str) -> Result<Option<Node>, Problem> {
    let error = match serde_json::from_slice::<serde_json::Value>(text.as_bytes()) {
        Err(error) if !text.trim_ascii().is_empty() => error,
        _ => return Cursor { rest: text, line: 1, key: String::new() }.node(""),
    };
    let lines = text.split_inclusive('\n').take(error.line().saturating_sub(1));
    let end = lines.map(str::len).sum::<usize>() + error.column();
    let offset = if error.is_eof() { text.len() } else { end.saturating_sub(1) };
    let (mut valid, rest) = text.split_at(text.floor_char_boundary(offset));
    let message = error.to_string();
    let reason = match rest.chars().next() {
        Some('\n') if message.starts_with("control") => "the closing double quote is missing",
        Some('#' | '/') => "JSON has no comments: remove this one",
        Some('\'' | '“' | '”' | '„' | '‘' | '’') => "use straight double quotes (\")",
        Some(c) if !" \n".contains(c) && (c.is_whitespace() || c.is_control()) => {
            &format!("remove the invisible character {}", c.escape_unicode())
        }
        Some(close) if message.starts_with("trailing comma") => {
            valid = valid.trim_end();
            &format!("remove the comma before the closing {close}")
        }
        _ => {
            // Missing punctuation belongs to the line of the previous token.
            if error.is_eof() || message.starts_with("expected `") {
                valid = valid.trim_end();
            }
            ADVICE.iter().find(|it| message.starts_with(it.0)).map_or(&*message, |it| it.1)
        }
    };
    let mut cursor = Cursor { rest: valid, line: 1, key: String::new() };
    // These two errors do not concern the previous key.
    if !message.starts_with("key must") && !message.starts_with("trailing char") {
        cursor.node("")?;
    }
    Err(Problem { line: valid.split('\n').count(), key: cursor.key, reason: reason.to_owned() })
}

/// A position in valid JSON, which may end early. serde_json has limited its depth.
struct Cursor<'a> {
    rest: &'a str,
    line: usize,
    /// The most recent key, for errors.
    key: String,
}

impl<'a> Cursor<'a> {
    /// Consumes the next bracket or scalar. Returns an empty text at the end.
    fn token(&mut self) -> &'a str {
        let text = self.rest.trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        self.line += self.rest[..self.rest.len() - text.len()].matches('\n').count();
        let mut scalars =
            serde_json::Deserializer::from_slice(text.as_bytes()).into_iter::<serde_json::Value>();
        let length = match text.bytes().next() {
            Some(b'{' | b'}' | b'[' | b']') => 1,
            _ if matches!(scalars.next(), Some(Ok(_))) => scalars.byte_offset(),
            _ => text.len(),
        };
        self.rest = &text[length..];
        &text[..length]
    }

    /// Consumes a value whose keys errors name with `prefix`. Returns `None` at a closing bracket.
    fn node(&mut self, prefix: &str) -> Result<Option<Node>, Problem> {
        let (token, line) = (self.token(), self.line);
        let value = match token {
            "{" => Value::Object(self.members(prefix)?),
            "[" => {
                let mut items = Vec::new();
                while let Some(item) = self.node(prefix)? {
                    items.push(item);
                }
                Value::List(items)
            }
            _ => match serde_json::from_slice(token.as_bytes()) {
                Ok(serde_json::Value::Null) => Value::Null,
                Ok(serde_json::Value::Bool(value)) => Value::Bool(value),
                Ok(serde_json::Value::String(text)) => Value::Text(text),
                Ok(_) => Value::Number,
                Err(_) => return Ok(None),
            },
        };
        Ok(Some(Node { line, value }))
    }

    fn members(&mut self, prefix: &str) -> Result<Vec<(String, Node)>, Problem> {
        let mut members: Vec<(String, Node)> = Vec::new();
        while let Some(Node { line, value: Value::Text(key) }) = self.node(prefix)? {
            self.key = format!("{prefix}{key}");
            if let Some((_, first)) = members.iter().find(|(other, _)| *other == key) {
                let reason = format!("duplicate key: it is already set on line {}", first.line);
                return Err(Problem { line, key: self.key.clone(), reason });
            }
            let node = self.node(&format!("{}.", self.key))?;
            members.extend(node.map(|node| (key, Node { line, ..node })));
        }
        Ok(members)
    }
}
