//! A JSON parser that records line numbers and explains the usual mistakes of hand-written files.
//!
//! It accepts only standard JSON, so that a file stays valid for Docker and `jq`.

/// Deeper nesting is an error. Docker's settings have at most five levels.
const DEPTH_MAX: usize = 16;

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
    let mut parser = Parser { rest: text, line: 1, key: String::new() };
    if parser.peek()?.is_none() {
        return Ok(None);
    }
    let node = parser.node(0)?;
    match parser.peek()? {
        None => Ok(Some(node)),
        Some(_) => {
            parser.key.clear();
            Err(parser.error("unexpected text: put all settings inside one pair of braces { }"))
        }
    }
}

struct Parser<'a> {
    rest: &'a str,
    line: usize,
    /// The most recent key, for errors.
    key: String,
}

impl Parser<'_> {
    fn error(&self, reason: &str) -> Problem {
        self.error_at(self.line, reason)
    }

    fn error_at(&self, line: usize, reason: &str) -> Problem {
        Problem { line, key: self.key.clone(), reason: reason.to_owned() }
    }

    fn advance(&mut self, bytes: usize) {
        let (skipped, rest) = self.rest.split_at(bytes);
        self.line += skipped.matches('\n').count();
        self.rest = rest;
    }

    /// Skips white space and returns the next character.
    fn peek(&mut self) -> Result<Option<char>, Problem> {
        self.advance(self.rest.len() - self.rest.trim_start_matches([' ', '\t', '\n']).len());
        match self.rest.chars().next() {
            Some('#' | '/') => Err(self.error("JSON has no comments: remove this one")),
            Some('\'' | '“' | '”' | '„' | '‘' | '’') => {
                Err(self.error("use straight double quotes (\")"))
            }
            Some(c) if c.is_whitespace() || c.is_control() => {
                Err(self.error(&format!("remove the invisible character {}", c.escape_unicode())))
            }
            next => Ok(next),
        }
    }

    fn node(&mut self, depth: usize) -> Result<Node, Problem> {
        let next = self.peek()?;
        let line = self.line;
        let value = match next {
            _ if depth > DEPTH_MAX => return Err(self.error("the value is nested too deeply")),
            Some('{') => Value::Object(self.members(depth)?),
            Some('[') => {
                let mut items = Vec::new();
                while self.has_item(']', items.is_empty())? {
                    items.push(self.node(depth + 1)?);
                }
                Value::List(items)
            }
            Some('"') => Value::Text(self.text()?),
            _ => self.literal()?,
        };
        Ok(Node { line, value })
    }

    fn members(&mut self, depth: usize) -> Result<Vec<(String, Node)>, Problem> {
        let prefix = if depth == 0 { String::new() } else { format!("{}.", self.key) };
        let mut members: Vec<(String, Node)> = Vec::new();
        while self.has_item('}', members.is_empty())? {
            if !self.rest.starts_with('"') {
                self.key = format!("{prefix}{}", self.word());
                return Err(self.error("expected a key in double quotes"));
            }
            let (line, key) = (self.line, self.text()?);
            self.key = format!("{prefix}{key}");
            if let Some((_, first)) = members.iter().find(|(other, _)| *other == key) {
                let reason = format!("duplicate key: it is already set on line {}", first.line);
                return Err(self.error(&reason));
            }
            if self.peek()? != Some(':') {
                return Err(self.error_at(line, "expected a colon after the key"));
            }
            self.advance(1);
            let value = self.node(depth + 1)?.value;
            self.key = format!("{prefix}{key}");
            members.push((key, Node { line, value }));
        }
        Ok(members)
    }

    /// Consumes the opening bracket or a comma, and returns whether an item follows. If none does,
    /// consumes `close` too.
    fn has_item(&mut self, close: char, is_first: bool) -> Result<bool, Problem> {
        let previous_line = self.line;
        let mut next = self.peek()?;
        if is_first || next == Some(',') {
            let separator_line = self.line;
            self.advance(1);
            next = self.peek()?;
            if next.is_some_and(|c| c != close) {
                return Ok(true);
            }
            if next.is_some() && !is_first {
                let reason = format!("remove the comma before the closing {close}");
                return Err(self.error_at(separator_line, &reason));
            }
        }
        let reason = match next {
            Some(c) if c == close => {
                self.advance(1);
                return Ok(false);
            }
            Some(_) => format!("expected a comma or {close} after the value"),
            None => format!("the file ends before the closing {close}"),
        };
        Err(self.error_at(previous_line, &reason))
    }

    fn text(&mut self) -> Result<String, Problem> {
        let mut is_escaped = true;
        let end = self.rest.find(|c| {
            let is_end = c == '\n' || (c == '"' && !is_escaped);
            is_escaped = c == '\\' && !is_escaped;
            is_end
        });
        let Some(quoted) = end.map(|end| &self.rest[..=end]).filter(|it| it.ends_with('"')) else {
            return Err(self.error("the closing double quote is missing"));
        };
        let Ok(text) = serde_json::from_str(quoted) else {
            return Err(self.error("the string has a control character or an invalid \\ escape"));
        };
        self.advance(quoted.len());
        Ok(text)
    }

    /// The unquoted word at the current position.
    fn word(&self) -> &str {
        let is_end = |c: char| !c.is_ascii_alphanumeric() && !"+-._".contains(c);
        self.rest.split(is_end).next().unwrap_or_default()
    }

    fn literal(&mut self) -> Result<Value, Problem> {
        let word = self.word();
        let value = match serde_json::from_str(word) {
            Ok(serde_json::Value::Null) => Value::Null,
            Ok(serde_json::Value::Bool(value)) => Value::Bool(value),
            Ok(_) => Value::Number,
            Err(_) => {
                return Err(self.error(
                    "expected a JSON value: \"text\" in double quotes, true, false, [ ] or { }",
                ));
            }
        };
        self.advance(word.len());
        Ok(value)
    }
}
