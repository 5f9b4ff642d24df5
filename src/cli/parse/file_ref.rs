//! `--secret` and `--config`: `NAME`, or `source=…,target=…,uid=…,gid=…,mode=…`.

use skep_model::engine::container_spec::FileTarget;

use super::csv;

/// A secret or config, by name, and the file that it becomes.
#[derive(Clone, Debug, PartialEq)]
pub struct FileFlag {
    /// The name of the secret or config.
    pub source: String,
    /// The file in the container.
    pub file: FileTarget,
}

/// Parses one value of the flag.
pub(crate) fn parse(text: &str) -> Result<FileFlag, String> {
    let mut source = String::new();
    let mut file =
        FileTarget { name: String::new(), uid: "0".to_owned(), gid: "0".to_owned(), mode: 0o444 };
    let fields = csv::fields(text)?;
    for field in &fields {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) => (key.to_lowercase(), value.to_owned()),
            None if fields.len() == 1 => ("source".to_owned(), field.clone()),
            None => return Err(format!("invalid field '{field}' must be a key=value pair")),
        };
        match key.as_str() {
            "source" | "src" => source = value,
            "target" => file.name = value,
            "uid" => file.uid = value,
            "gid" => file.gid = value,
            "mode" => file.mode = mode(&value)?,
            _ => {
                return Err(format!("invalid field '{key}': use source, target, uid, gid or mode"));
            }
        }
    }
    if source.is_empty() {
        return Err("source is required".to_owned());
    }
    if file.name.is_empty() {
        file.name.clone_from(&source);
    }
    Ok(FileFlag { source, file })
}

/// As in Docker, a mode without a leading zero is decimal.
fn mode(text: &str) -> Result<u32, String> {
    let mode = match text.strip_prefix("0o").or_else(|| text.strip_prefix('0')) {
        Some("") | None => text.parse(),
        Some(octal) => u32::from_str_radix(octal, 8),
    };
    let invalid = || format!("invalid mode specified: {text}; write it in octal, such as 0440");
    mode.ok().filter(|mode| *mode <= 0o7777).ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_long_forms() {
        for (text, expected) in [
            ("key", "key key 0:0 444"),
            ("src=key", "key key 0:0 444"),
            ("Source=key,target=/a/b,uid=33,gid=34,mode=0400", "key /a/b 33:34 400"),
            ("source=key,\"target=a,b\",mode=0o640", "key a,b 0:0 640"),
            ("source=key,mode=288", "key key 0:0 440"),
            ("source=key,mode=0", "key key 0:0 0"),
            ("", "source is required"),
            ("target=a", "source is required"),
            ("key,mode=0400", "invalid field 'key' must be a key=value pair"),
            ("source=key,dst=a", "invalid field 'dst': use source, target, uid, gid or mode"),
            (
                "source=key,mode=0999",
                "invalid mode specified: 0999; write it in octal, such as 0440",
            ),
            (
                "source=key,mode=5000",
                "invalid mode specified: 5000; write it in octal, such as 0440",
            ),
        ] {
            let actual = parse(text).map(|FileFlag { source, file }| {
                format!("{source} {} {}:{} {:o}", file.name, file.uid, file.gid, file.mode)
            });
            assert_eq!(actual.unwrap_or_else(|error| error), expected, "{text}");
        }
    }
}
