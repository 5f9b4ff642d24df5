//! `--network NAME` and `--network name=…,alias=…,ip=…,driver-opt=k=v`.

use skep_model::engine::task::NetworkAttachmentConfig;

use super::csv;

/// Parses one network attachment.
pub(crate) fn parse(text: &str) -> Result<NetworkAttachmentConfig, String> {
    let mut network = NetworkAttachmentConfig::default();
    if !is_long_syntax(text) {
        text.clone_into(&mut network.target);
        return Ok(network);
    }
    for field in csv::fields(text)? {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) if !key.is_empty() => (key.trim().to_lowercase(), value.trim()),
            _ => return Err(format!("invalid field {field}")),
        };
        match key.as_str() {
            "name" => value.clone_into(&mut network.target),
            "alias" => network.aliases.push(value.to_owned()),
            "ip" => value.clone_into(&mut network.ipv4_address),
            "driver-opt" => {
                let Some((key, value)) = value.split_once('=') else {
                    return Err("invalid key value pair format in driver options".to_owned());
                };
                network.driver_opts.insert(key.to_lowercase(), value.to_owned());
            }
            _ => return Err(format!("invalid field key {key}")),
        }
    }
    if network.target.is_empty() {
        return Err("network name/id is not specified".to_owned());
    }
    Ok(network)
}

/// Docker's test for the long syntax: the text contains `word=word`.
pub(super) fn is_long_syntax(text: &str) -> bool {
    let is_word_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.match_indices('=').any(|(at, _)| {
        text[..at].chars().next_back().is_some_and(is_word_char)
            && text[at + 1..].chars().next().is_some_and(is_word_char)
    })
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn parses_short_and_long_syntax() {
        assert_eq!(parse("front").unwrap().target, "front");
        let network = parse("name=n,alias=a,alias=b,driver-opt=k=v").unwrap();
        assert_eq!((network.target.as_str(), network.aliases.len()), ("n", 2));
        assert_eq!(network.driver_opts["k"], "v");
        assert_eq!(parse("a=b,c").unwrap_err(), "invalid field key a");
        assert_eq!(parse("alias=c").unwrap_err(), "network name/id is not specified");
    }
}
