//! Tests `certs.d` against Debian's registry with TLS.

use std::fs;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use skep_base::error_chain;
use skep_host::images::{ImageStore, RegistryConfig, host_platform};
use skep_model::image::reference::Reference;

use super::registry::Registry;
use super::{TempDir, config, enter_private_network, run};

/// The result of a pull from an empty registry over a working connection.
const CONNECTED: &str = "manifest unknown";

/// Runs openssl in `dir`.
fn openssl(dir: &TempDir, line: &str) {
    run("sh", &["-c", &format!("cd {} && openssl {line}", dir.path("").display())]);
}

/// Starts a registry with `NAME.pem` and `NAME.key`.
fn start(dir: &TempDir, name: &str, extra: &str) -> Registry {
    let path = dir.path(name).display().to_string();
    let tls = format!("  tls:\n    certificate: {path}.pem\n    key: {path}.key\n{extra}");
    Registry::start_at("10.99.0.1:0", "", &tls)
}

fn open(dir: &TempDir, insecure: &[&str]) -> ImageStore {
    let certs_dirs = vec![dir.path("skep"), dir.path("docker")];
    let insecure = insecure.iter().map(|host| (*host).to_owned()).collect();
    let root = dir.path("store");
    ImageStore::open(&root, host_platform(), RegistryConfig { certs_dirs, insecure, ..config() })
        .unwrap()
}

/// Pulls with only `files` in `certs.d`: `SOURCE>PARENT/NAME`, separated by spaces.
fn pull_with(dir: &TempDir, store: &ImageStore, registry: &Registry, files: &str) -> String {
    let directory = |parent: &str| dir.path(parent).join(registry.address.to_string());
    ["skep", "docker"].map(directory).iter().for_each(|it| fs::create_dir_all(it).unwrap());
    for (source, target) in files.split_whitespace().map(|it| it.split_once('>').unwrap()) {
        let (parent, name) = target.split_once('/').unwrap();
        fs::copy(dir.path(source), directory(parent).join(name)).unwrap();
    }
    let reference = Reference::parse(&registry.name("a:1")).unwrap();
    let error = store.pull(&reference, None, &mut |_| {}).unwrap_err();
    ["skep", "docker"].map(directory).iter().for_each(|it| fs::remove_dir_all(it).unwrap());
    error_chain::format(&error)
}

#[test]
fn certs_d_provides_a_self_signed_ca_and_client_certificates() {
    enter_private_network();
    let dir = TempDir::new();
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    for name in ["server", "other"] {
        let subject = format!("-subj /CN={name} -addext subjectAltName=IP:10.99.0.1");
        openssl(&dir, &format!("req -x509 {key} -keyout {name}.key -out {name}.pem {subject}"));
    }
    openssl(&dir, &format!("req -new {key} -keyout client.key -out csr -subj /CN=client"));
    openssl(&dir, "x509 -req -in csr -CA server.pem -CAkey server.key -out client.pem");
    openssl(&dir, "pkey -in client.key -aes256 -passout pass:secret -out encrypted.key");
    let damaged = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    fs::write(dir.path("damaged"), damaged).unwrap();
    let client_ca = format!("    clientcas: [{}]\n", dir.path("server.pem").display());
    let registry = start(&dir, "server", &client_ca);
    let store = open(&dir, &[]);
    let (ca, client) = ("server.pem>docker/ca.crt", "client.pem>skep/c.cert client.key>skep/c.key");
    let foreign = "other.pem>skep/a.cert other.key>skep/a.key";
    let advice = format!("to {}/{}/ca.crt", dir.path("skep").display(), registry.address);
    for (files, expected) in [
        (String::new(), advice.as_str()),
        (format!("other.pem>skep/ca.crt {client}"), "not signed by a trusted CA"),
        (ca.to_owned(), "requires a valid client certificate"),
        (format!("{ca} {foreign}"), "requires a valid client certificate"),
        (format!("{ca} {client} csr>skep/README"), CONNECTED),
        (format!("{ca} {foreign} {client}"), CONNECTED),
        ("client.pem>skep/c.cert".to_owned(), "c.key is missing"),
        ("client.key>docker/c.key".to_owned(), "c.cert is missing"),
        (format!("{client} other.key>skep/c.key"), "c.key: it is not the key of"),
        (format!("{client} encrypted.key>skep/c.key"), "c.key: it has no unencrypted private key"),
        (format!("{client} csr>skep/c.cert"), "c.cert: it has no certificate"),
        ("csr>skep/ca.crt".to_owned(), "ca.crt: it has no certificate"),
        ("damaged>skep/ca.crt".to_owned(), "ca.crt: it has a damaged certificate"),
    ] {
        let error = pull_with(&dir, &store, &registry, &files);
        assert!(error.contains(expected), "{files}: {error}");
    }
    drop(store);
    let store = open(&dir, &["10.99.0.1"]);
    for (files, expected) in [("", "requires a valid client certificate"), (client, CONNECTED)] {
        let error = pull_with(&dir, &store, &registry, files);
        assert!(error.contains(expected), "insecure with {files}: {error}");
    }
}

#[test]
fn a_trusted_self_signed_certificate_needs_valid_dates_and_the_right_name() {
    enter_private_network();
    let dir = TempDir::new();
    let store = open(&dir, &[]);
    let write_pem = |name: &str, label: &str, der: &[u8]| {
        let body = BASE64_STANDARD.encode(der);
        let pem = format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
        fs::write(dir.path(name), pem).unwrap();
    };
    for (name, years, expected) in [
        ("10.99.0.1", (2001, 2200), CONNECTED),
        ("10.99.0.2", (2001, 2200), "is not valid for 10.99.0.1"),
        ("10.99.0.1", (2001, 2002), "expired at 2002-01-01T00:00:00Z, and this node's clock shows"),
        ("10.99.0.1", (2199, 2200), "before 2199-01-01T00:00:00Z, but this node's clock shows 20"),
    ] {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = date_time_ymd(years.0, 1, 1);
        params.not_after = date_time_ymd(years.1, 1, 1);
        write_pem("server.pem", "CERTIFICATE", params.self_signed(&key).unwrap().der());
        write_pem("server.key", "PRIVATE KEY", &key.serialize_der());
        let error = pull_with(&dir, &store, &start(&dir, "server", ""), "server.pem>skep/ca.crt");
        assert!(error.contains(expected), "{error}");
    }
}
