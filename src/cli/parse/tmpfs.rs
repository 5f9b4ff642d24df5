//! `--tmpfs PATH[:OPTION,...]`.

use skep_model::engine::container_spec::{Mount, TmpfsOptions};
use skep_model::service::check_tmpfs_option;

/// A tmpfs mount with the kernel's mount options.
pub(crate) fn parse(text: &str) -> Result<Mount, String> {
    let (target, list) = text.split_once(':').unwrap_or((text, ""));
    if !target.starts_with('/') {
        return Err(format!("{target:?} is not an absolute path"));
    }
    let mut mount = Mount { r#type: "tmpfs".into(), target: target.into(), ..Mount::default() };
    let mut options = Vec::new();
    for option in list.split(',').filter(|option| !option.is_empty()) {
        check_tmpfs_option(option)?;
        match option {
            "ro" | "rw" => mount.read_only = option == "ro",
            _ => options.push(option.split('=').map(str::to_owned).collect()),
        }
    }
    if !options.is_empty() {
        mount.tmpfs_options = Some(TmpfsOptions { options, ..TmpfsOptions::default() });
    }
    Ok(mount)
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn a_path_and_its_options() {
        for (text, fields) in [
            ("/run", ""),
            ("/run:", ""),
            ("/run:rw,ro", r#","ReadOnly":true"#),
            ("/run:exec,size=1m", r#","TmpfsOptions":{"Options":[["exec"],["size","1m"]]}"#),
        ] {
            let json = serde_json::to_string(&parse(text).unwrap()).unwrap();
            assert_eq!(json, format!(r#"{{"Type":"tmpfs","Target":"/run"{fields}}}"#));
        }
        assert_eq!(parse("run").unwrap_err(), "\"run\" is not an absolute path");
        assert!(parse("/run:exe").unwrap_err().starts_with("invalid tmpfs option \"exe\""));
    }
}
