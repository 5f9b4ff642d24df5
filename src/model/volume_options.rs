//! Options of the local volume driver: `type`, `device` and `o`, the arguments of mount(8).
//!
//! `o` may contain a password, so no error quotes it.
//!
//! The option `size` and shared propagation are refused. Unlike Docker, skep also refuses a mount
//! whose options differ from those of the existing volume.

use super::service::Labels;

/// Each option, and the options that it requires.
const OPTIONS: [(&str, &[&str]); 3] =
    [("type", &["device"]), ("device", &["type"]), ("o", &["device", "type"])];

/// The kernel reads at most one page of mount options.
const VALUE_BYTES_MAX: usize = 4_000;

/// Valid options of a volume that is a mount.
#[derive(Clone, Copy, PartialEq, Eq)]
#[allow(missing_debug_implementations, reason = "the list may contain a password")]
pub struct MountOptions<'a> {
    /// The file system type.
    pub fs_type: &'a str,
    /// What is mounted.
    pub device: &'a str,
    list: &'a str,
}

impl<'a> MountOptions<'a> {
    /// Validates driver options. Returns `None` if there are none, as for a plain directory.
    ///
    /// # Errors
    /// With Docker's message where it has one.
    pub fn parse(options: &'a Labels) -> Result<Option<Self>, String> {
        for (key, value) in options {
            if key == "size" {
                return Err("quota size requested but no quota support: mount a file system of \
                            that size with the options type and device"
                    .to_owned());
            }
            let Some((_, required)) = OPTIONS.iter().find(|(known, _)| known == key) else {
                return Err(format!("invalid option: {key:?} (use type, device and o)"));
            };
            if let Some(missing) = required.iter().find(|it| value_of(options, it).is_empty()) {
                return Err(format!("missing required option: {missing:?}"));
            }
            if value.contains('\0') || value.len() > VALUE_BYTES_MAX {
                return Err(format!(
                    "option {key:?} must have at most {VALUE_BYTES_MAX} bytes and no zero byte"
                ));
            }
        }
        if options.is_empty() {
            return Ok(None);
        }
        let [fs_type, device, list] = ["type", "device", "o"].map(|key| value_of(options, key));
        let parsed = Self { fs_type, device, list };
        parsed.check().map(|()| Some(parsed))
    }

    fn check(&self) -> Result<(), String> {
        if self.is_bind() && !self.device.starts_with('/') {
            return Err(format!(
                "the device of a bind volume must be an absolute path: {:?}",
                self.device
            ));
        }
        if self.fs_type == "none" && !self.is_bind() {
            return Err("type=none needs o=bind".to_owned());
        }
        if let Some(flag) = self.flags().find(|it| matches!(*it, "shared" | "rshared" | "remount"))
        {
            return Err(format!("a volume does not support the mount option {flag}: remove it"));
        }
        let host = self.device_host().filter(|_| self.is_cifs()).unwrap_or_default();
        if host.contains('@') {
            return Err("credentials are not allowed in a CIFS device: put username and password \
                        in 'o='"
                .to_owned());
        }
        if host.rsplit(']').next().is_some_and(|rest| rest.contains(':')) {
            return Err("port not allowed in CIFS device URL, include 'port' in 'o='".to_owned());
        }
        Ok(())
    }

    /// The comma-separated entries of `o`.
    pub fn flags(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.list.split(',')
    }

    /// Whether the device is a directory of the node.
    #[must_use]
    pub fn is_bind(&self) -> bool {
        self.flags().any(|flag| matches!(flag, "bind" | "rbind"))
    }

    /// Whether the kernel needs the IP address of a server.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        !self.is_bind() && (self.is_cifs() || matches!(self.fs_type, "nfs" | "nfs4"))
    }

    /// The server in a device such as `host:/export` or `//host/share`.
    #[must_use]
    pub fn device_host(&self) -> Option<&'a str> {
        let host = if self.is_cifs() {
            self.device.strip_prefix("//")?.split('/').next()?
        } else {
            self.device.split_once(":/")?.0
        };
        Some(host).filter(|host| !host.is_empty())
    }

    fn is_cifs(&self) -> bool {
        matches!(self.fs_type, "cifs" | "smb3")
    }
}

fn value_of<'a>(options: &'a Labels, key: &str) -> &'a str {
    options.get(key).map_or("", String::as_str)
}

/// Driver options from space-separated `key=value` pairs.
#[cfg(any(test, feature = "fixtures"))]
pub fn from_text(text: &str) -> Labels {
    let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_options_are_accepted() {
        assert!(MountOptions::parse(&Labels::new()).unwrap().is_none());
        for text in [
            "type=none device=/srv o=bind,ro",
            "type=tmpfs device=tmpfs",
            "type=nfs device=:/export o=addr=nas",
            "type=cifs device=//[fd00::1]/share o=port=4450",
        ] {
            assert!(MountOptions::parse(&from_text(text)).unwrap().is_some(), "{text}");
        }
    }

    #[test]
    fn invalid_options_are_refused_without_quoting_a_password() {
        for (text, expected) in [
            ("password=hunter2", "invalid option: \"password\""),
            ("type=nfs", "missing required option: \"device\""),
            ("device=/dev/sda1 type=", "missing required option: \"type\""),
            ("o=password=hunter2", "missing required option: \"device\""),
            ("size=1G", "no quota support"),
            ("type=none device=srv o=bind", "absolute path"),
            ("type=none device=/srv", "needs o=bind"),
            ("type=none device=/srv o=bind,rshared", "mount option rshared"),
            ("type=cifs device=//nas:445/share o=password=hunter2", "port not allowed"),
            ("type=cifs device=//me:hunter2@nas/share", "credentials are not allowed"),
            ("type=cifs device=//nas/share o=password=hunter2\0", "no zero byte"),
        ] {
            let error = MountOptions::parse(&from_text(text)).err().expect(text);
            assert!(error.contains(expected) && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}
