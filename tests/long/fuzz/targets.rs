//! Fuzz targets for the parsers that skep implements. `tests/long/fuzz/run.sh` runs them under
//! libFuzzer, and a unit test replays the inputs in `tests/data/fuzz/`.
//!
//! A target fails by panicking. Those of private parsers are in a module `fuzz` beside the parser.

use std::collections::VecDeque;
use std::hint::black_box;
use std::io::{self, Read};
use std::path::Path;

use serde_json::json;
use skep_api::convert::{service, service_request};
use skep_api::version::API_VERSION;
use skep_archive::TarStream;
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::wire;
use skep_base::time::Wall;
use skep_base::{duration, text_file, units};
use skep_cli::output::template::Template;
use skep_compose::load::{Options, load};
use skep_compose::print::{Format, print};
use skep_compose::project::Files;
use skep_compose::translate::translate;
use skep_layer::archive::Item;
use skep_layer::{PatchReader, Region};
use skep_logic::manager::wire as manager_wire;
use skep_logic::restore::{self, LocalState};
use skep_logic::store::Store;
use skep_logic::view::View;
use skep_logic::{codec, template};
use skep_model::engine::project_backup::Manifest;
use skep_model::image::reference::Reference;
use skep_model::network::Subnet;
use skep_model::node::Node;
use skep_model::project_record::ProjectRecord;
use skep_model::protocol::{arp, control, peer, relay, tunnel};
use skep_model::security::join_token::JoinToken;
use skep_model::service::Schedule;
use skep_transfer::{FrameReader, write_frame};

/// A function that checks one input.
pub(crate) type Target = fn(&[u8]);

/// All targets. Each name is also a directory of `tests/data/fuzz/`.
pub(crate) const TARGETS: &[(&str, Target)] = &[
    ("arp", arp),
    ("backup", backup),
    ("compose", compose),
    ("config", skep_daemon::config::fuzz::config),
    ("dns", dns),
    ("gossip", skep_host::gossip::fuzz::gossip),
    ("http", skep_api::front::fuzz::http),
    ("json", json),
    ("manifest", manifest),
    ("message", skep_cli::fuzz_message),
    ("patch", patch),
    ("rpc", rpc),
    ("site", skep_host::site::fuzz::site),
    ("tar", tar),
    ("template", templates),
    ("transfer", transfer),
    ("tunnel", tunnel),
    ("values", values),
];

/// The election of the floating IP's holder.
fn arp(packet: &[u8]) {
    let address = [192, 168, 1, 50].into();
    if let Some(decoded @ arp::Packet { from, message: Some((kind, rank)) }) =
        arp::decode(address, packet)
    {
        assert_eq!(arp::decode(address, &arp::encode(address, from, kind, rank)), Some(decoded));
    }
}

/// The manifest of a project's backup. The input gets a valid checksum.
fn manifest(bytes: &[u8]) {
    black_box(Manifest::decode(bytes).is_ok());
    let text = format!("{{\"Checksum\": \"00000000\",{}", String::from_utf8_lossy(bytes));
    let text = text.replacen("00000000", &format!("{:08x}", crc32fast::hash(text.as_bytes())), 1);
    if let Ok(decoded) = Manifest::decode(text.as_bytes()) {
        assert!(
            decoded
                .archives()
                .all(|it| Path::new(&it.file).file_name().is_some_and(|name| name == &*it.file))
        );
        assert!(Manifest::decode(decoded.encode().as_bytes()).is_ok());
    }
}

/// The header of a backup, and the snapshot that it encrypts.
fn backup(bytes: &[u8]) {
    skep_cli::fuzz_backup_header(bytes);
    let Ok(mut store) = Store::restore(bytes) else { return };
    let (Some(cluster), Some(node)) = (store.cluster().cloned(), store.nodes().next()) else {
        return;
    };
    let manager = Node::clone(node);
    if restore::rebuild(&mut store, &cluster, manager, Wall(1)).is_ok()
        && let Ok(snapshot) = store.snapshot()
    {
        assert!(Store::restore(&snapshot).is_ok(), "the restored state cannot be read again");
    }
}

/// A project whose files are the parts of the input between NUL bytes.
struct Project<'a>(&'a [u8]);

impl Files for Project<'_> {
    fn read(&self, path: &Path, _limit: usize) -> io::Result<Vec<u8>> {
        let names = ["/p/compose.yaml", "/p/.env", "/p/other.yaml"].map(Path::new);
        let mut files = names.into_iter().zip(self.0.split(|byte| *byte == 0));
        let (_, content) = files.find(|(name, _)| *name == path).ok_or(io::ErrorKind::NotFound)?;
        Ok(content.to_vec())
    }
}

fn compose(bytes: &[u8]) {
    let options = Options { working_directory: "/p".into(), ..Options::default() };
    match load(&options, &Project(bytes)) {
        (Some(project), _) => {
            black_box(translate(&project, &Project(bytes), skep_compose::stack::Defaults::Compose));
            black_box(print(project, Format::Yaml, true));
        }
        (None, diagnostics) => assert!(!diagnostics.errors.is_empty(), "refused without a reason"),
    }
}

/// Unicast and multicast DNS.
fn dns(packet: &[u8]) {
    black_box(skep_host::dns::message::parse_response(packet));
    black_box(skep_host::dns::message::parse_reply(packet, &packet[..packet.len() / 2]));
    skep_proxy::fuzz_dns(packet);
}

/// A service spec of the API. A client must be able to send back what it reads.
fn json(bytes: &[u8]) {
    let parse = |spec| service_request::parse(spec, &View::default(), &mut Vec::new());
    let Ok(Ok(spec)) = serde_json::from_slice(bytes).map(parse) else { return };
    let read = serde_json::to_vec(&service::spec(&spec.into_spec(), API_VERSION));
    let again = read.and_then(|it| serde_json::from_slice(&it)).map(parse);
    assert!(matches!(again, Ok(Ok(_))), "{again:?}");
}

/// Frames between daemons, the payloads that they carry, and messages between daemon and proxy.
fn rpc(bytes: &[u8]) {
    if let Ok((frame, _rest)) = wire::split(bytes, bytes.len())
        && let Ok(message) = peer::Message::decode(&frame)
        && let mut again = Vec::new()
        && message.encode_into(FEATURE_LEVEL, &mut again).is_ok()
    {
        let decoded = wire::split(&again, again.len()).and_then(|it| peer::Message::decode(&it.0));
        assert_eq!(decoded, Ok(message));
    }
    black_box([
        manager_wire::decode_command(bytes).is_ok(),
        manager_wire::decode_response(bytes).is_ok(),
        manager_wire::decode_assignments(bytes).is_ok(),
        manager_wire::decode_mesh(bytes).is_ok(),
        manager_wire::decode_report(bytes).is_ok(),
        manager_wire::decode_description(bytes).is_ok(),
        skep_raft::codec::decode_message(bytes).is_ok(),
        codec::decode_entry(bytes).is_ok(),
        LocalState::decode(bytes).is_ok(),
        ProjectRecord::decode(bytes).is_ok(),
        control::Message::decode(bytes).is_ok(),
    ]);
}

/// An image layer and a volume archive. Corrects the checksum of each block that has a tar magic,
/// which no mutation would keep valid.
/// Every path names the same file. The store's own tests cover paths that lead out of a layer.
struct OneFile(Region);

impl skep_layer::Files for OneFile {
    fn open(&self, _: &[u8]) -> io::Result<Region> {
        Ok(self.0.clone())
    }
}

/// Reads the input as operations, and as each format that has them in a zstd frame.
#[expect(clippy::disallowed_types, reason = "a patch needs a file as its base")]
fn patch(bytes: &[u8]) {
    const OUTPUT_BYTES_MAX: u64 = 20 << 20;
    let program = Region::whole(std::fs::File::open("/proc/self/exe").unwrap()).unwrap();
    let base = OneFile(program.part(0, 100).unwrap());
    let apply = |operations: &mut dyn Read| {
        let mut output = PatchReader::new(operations, &base).take(OUTPUT_BYTES_MAX);
        io::copy(&mut output, &mut io::sink()).is_ok()
    };
    black_box(apply(&mut &*bytes));
    let mut frame = Vec::with_capacity(zstd_safe::compress_bound(bytes.len()));
    zstd_safe::compress(&mut frame, bytes, -5).unwrap();
    if let Ok((_, mut operations)) = skep_layer::stream::receive(&frame[..]) {
        black_box(apply(&mut operations));
    }
    let mut input = &frame[..];
    let Ok((_, mut archive)) = skep_layer::archive::Reader::new(&mut input) else { return };
    while let Ok(item) = archive.next_item() {
        let is_read = match item {
            Item::End => false,
            Item::Patch { .. } => apply(&mut archive),
            Item::File { bytes, .. } => {
                io::copy(&mut (&mut archive).take(bytes), &mut io::sink()).is_ok()
            }
            Item::Symlink { .. } | Item::HardLink { .. } | Item::Known { .. } => true,
        };
        if !is_read {
            return;
        }
    }
}

fn tar(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    for block in
        bytes.as_chunks_mut::<512>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar"))
    {
        block[148..156].fill(b' ');
        let sum: u32 = block.iter().copied().map(u32::from).sum();
        block[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    }
    let mut layer = TarStream::new(&bytes[..]);
    while let Ok(Some(entry)) = layer.next_entry() {
        black_box(entry);
    }
    black_box(skep_archive::copy_backup(&mut &bytes[..], &mut io::sink()).is_ok());
}

/// The templates in service specs, and those of `--format`.
fn templates(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    black_box((template::expand(text, None).is_ok(), template::actions(text).count()));
    if let Ok(template) = Template::parse(text) {
        let value = json!({"ID": "é1", "N": -7, "L": [1, "b", null], "M": {"k": {"X": 1.5}}});
        black_box(template.execute(value, "swarm.Service").is_ok());
    }
}

/// The frames of volume moves, standby rounds and restore points.
fn transfer(mut bytes: &[u8]) {
    let mut reader = FrameReader::new(&mut bytes);
    while let Ok(message) = reader.read() {
        let mut frame = Vec::new();
        assert!(write_frame(&mut frame, &message, reader.data()).is_ok());
        assert_eq!(FrameReader::new(&mut frame.as_slice()).read().ok(), Some(message));
    }
}

/// The values of flags. A schedule is followed by a line with its time zone's rule.
fn values(bytes: &[u8]) {
    let Ok(text) = text_file::decode(bytes) else { return };
    let (text, zone_rule) = text.split_once('\n').unwrap_or((&text, "UTC0"));
    black_box([
        duration::parse_duration(text).is_ok(),
        units::parse_ram(text).is_ok(),
        units::parse_cpus(text).is_ok(),
        units::parse_int(text).is_ok(),
        text.parse::<JoinToken>().is_ok(),
        text.parse::<Reference>().is_ok(),
        text.parse::<Subnet>().is_ok(),
    ]);
    let (expression, zone_rule) = (text.to_owned(), zone_rule.to_owned());
    let schedule = Schedule { expression, zone: String::new(), zone_rule };
    // Half an hour before clocks go back in Europe.
    let time = Wall(1_824_942_600_000_000);
    assert!(schedule.next_after(time).is_none_or(|next| next > time));
}

/// Relay and tunnel frames. The latter must decode alike wherever the bytes are split.
fn tunnel(bytes: &[u8]) {
    let decode = |size: usize| {
        let (mut decoder, mut data, mut frames) =
            (tunnel::Decoder::default(), Vec::new(), VecDeque::new());
        for piece in bytes.chunks(size) {
            decoder.decode(piece, &mut data, &mut frames)?;
        }
        Ok::<_, tunnel::FrameError>((data, frames))
    };
    if let Some(frame) = bytes.first_chunk().copied().map(relay::Frame::decode) {
        assert_eq!(relay::Frame::decode(frame.encode()), frame);
    }
    let whole = decode(bytes.len().max(1));
    assert_eq!(decode(1), whole);
    for frame in whole.into_iter().flat_map(|(_, frames)| frames) {
        let mut again = VecDeque::new();
        let decoded =
            tunnel::Decoder::default().decode(&frame.encode(), &mut Vec::new(), &mut again);
        assert_eq!((decoded, again), (Ok(()), [frame].into()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "reads the stored inputs")]
    fn every_target_accepts_its_stored_inputs() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/fuzz");
        assert_eq!(root.read_dir().unwrap().count(), TARGETS.len());
        for (name, target) in TARGETS {
            for file in root.join(name).read_dir().unwrap().map(|it| it.unwrap().path()) {
                let input = std::fs::read(&file).unwrap();
                assert!(std::panic::catch_unwind(|| target(&input)).is_ok(), "{file:?}");
            }
        }
    }
}
