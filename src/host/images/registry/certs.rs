//! Reads CA certificates and client certificates from PEM files and `certs.d` directories.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use skep_base::io_error::if_exists;

use crate::images::error::{ImageError, Result};

/// The contents of a registry's `certs.d` directories.
#[derive(Default)]
pub(super) struct HostCertificates {
    /// From `*.crt`.
    pub(super) authorities: Vec<CertificateDer<'static>>,
    /// From `*.cert` and `*.key`, ordered by file name.
    pub(super) clients: Vec<Arc<CertifiedKey>>,
}

impl HostCertificates {
    /// Adds the files in `directory`, if it exists. Other extensions are ignored.
    pub(super) fn read(&mut self, directory: &Path) -> Result<()> {
        let failed = |e| ImageError::io("read the certificates in", directory, e);
        let Some(entries) = if_exists(fs::read_dir(directory)).map_err(failed)? else {
            return Ok(());
        };
        let paths = entries.map(|entry| entry.map(|entry| entry.path()));
        let mut paths = paths.collect::<std::io::Result<Vec<PathBuf>>>().map_err(failed)?;
        paths.sort();
        for path in &paths {
            let partner = |extension: &str, what: &str| {
                let partner = path.with_extension(extension);
                if paths.contains(&partner) {
                    return Ok(partner);
                }
                let reason = format!(
                    "its {what} {} is missing; a client certificate is a pair of NAME.cert and \
                     NAME.key, and a CA certificate is NAME.crt",
                    partner.display()
                );
                Err(invalid(path, reason))
            };
            match path.extension().and_then(|extension| extension.to_str()) {
                Some("crt") => self.authorities.extend(read_authorities(path)?),
                Some("cert") => self.clients.push(read_client(path, &partner("key", "key")?)?),
                Some("key") => drop(partner("cert", "certificate")?),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Reads the certificates in a PEM file, ignoring other and malformed items.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let pem = fs::read(path).map_err(|e| ImageError::io("read certificates of", path, e))?;
    let pem = String::from_utf8_lossy(&pem);
    let items = pem.split_inclusive("-----END CERTIFICATE-----");
    Ok(items.filter_map(|item| CertificateDer::from_pem_slice(item.as_bytes()).ok()).collect())
}

fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let chain = certificates(path)?;
    if chain.is_empty() {
        return Err(invalid(path, "it has no certificate in PEM format; replace or remove it"));
    }
    Ok(chain)
}

fn read_authorities(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let authorities = read_chain(path)?;
    let (_, damaged) = RootCertStore::empty().add_parsable_certificates(authorities.clone());
    if damaged > 0 {
        return Err(invalid(path, "it has a damaged certificate; replace or remove it"));
    }
    Ok(authorities)
}

fn read_client(certificate_path: &Path, key_path: &Path) -> Result<Arc<CertifiedKey>> {
    let chain = read_chain(certificate_path)?;
    let pem = fs::read(key_path).map_err(|e| ImageError::io("read the key", key_path, e))?;
    let Ok(key) = PrivateKeyDer::from_pem_slice(&pem) else {
        let reason = "it has no unencrypted private key in PEM format; replace or decrypt it";
        return Err(invalid(key_path, reason));
    };
    let Ok(key) = any_supported_type(&key) else {
        let reason = "the key is damaged or unsupported; use RSA with 2048 to 4096 bits, ECDSA \
                      with P-256 or P-384, or Ed25519";
        return Err(invalid(key_path, reason));
    };
    if key.public_key().is_some_and(|public| !contains_der(&chain[0], &public)) {
        let reason = format!("it is not the key of {}", certificate_path.display());
        return Err(invalid(key_path, reason));
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// Whether a certificate contains an encoded name or public key. webpki cannot parse the version 1
/// certificates that `openssl x509 -req` creates, which registries accept from clients.
pub(super) fn contains_der(certificate: &[u8], field: &[u8]) -> bool {
    !field.is_empty() && certificate.windows(field.len()).any(|window| window == field)
}

fn invalid(path: &Path, reason: impl Into<String>) -> ImageError {
    ImageError::Certificate { path: path.to_owned(), reason: reason.into() }
}
