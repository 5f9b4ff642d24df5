//! `image history`.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use skep_base::duration::human_duration;
use skep_base::units::human_size_3;
use skep_model::engine::image::HistoryItem;

use super::image::platform_parameter;
use crate::args::image::History;
use crate::client::encode;
use crate::context::Context;
use crate::error::CliError;
use crate::output::age;
use crate::output::format::{Listing, Row, row};
use crate::text::{ellipsis, short_id};

const HEADINGS: [(&str, &str); 6] = [
    ("ID", "IMAGE"),
    ("CreatedSince", "CREATED"),
    ("CreatedAt", "CREATED AT"),
    ("CreatedBy", "CREATED BY"),
    ("Size", "SIZE"),
    ("Comment", "COMMENT"),
];

const CREATED_BY_COLUMNS: usize = 45;

/// The start of the year 2000. Reproducible builds use earlier times, which have no useful age.
const CREATED_MIN: i64 = 946_684_800;

/// Shows the build steps of an image.
pub(crate) fn run(args: &History, ctx: &mut Context) -> Result<(), CliError> {
    let mut path = format!("/images/{}/history", encode(&args.image));
    if let Some(platform) = &args.platform {
        path.push_str(&format!("?{}", platform_parameter(platform)?));
    }
    let items: Vec<HistoryItem> = ctx.client.get(&path)?;
    let is_human = args.human.unwrap_or(true);
    let (now, zone) = (age::now(), age::local_zone());
    let rows: Vec<Row> =
        items.iter().map(|item| history_row(item, is_human, args.no_trunc, now, &zone)).collect();
    let table = if is_human {
        "{{.ID}}\t{{.CreatedSince}}\t{{.CreatedBy}}\t{{.Size}}\t{{.Comment}}"
    } else {
        "{{.ID}}\t{{.CreatedAt}}\t{{.CreatedBy}}\t{{.Size}}\t{{.Comment}}"
    };
    let listing = Listing { table, quiet: "{{.ID}}", headings: &HEADINGS };
    ctx.print(&listing.text(&rows, args.format.as_deref(), args.quiet)?)
}

fn history_row(
    item: &HistoryItem,
    is_human: bool,
    no_trunc: bool,
    now: u64,
    zone: &TimeZone,
) -> Row {
    let time = Timestamp::from_second(item.created).unwrap_or_default();
    let created_at = match zone.to_offset(time) {
        offset if offset.is_zero() => time.to_string(),
        offset => time.display_with_offset(offset).to_string(),
    };
    let since = match item.created {
        _ if !is_human => created_at.clone(),
        ..=CREATED_MIN => "N/A".to_owned(),
        created => human_duration(now.saturating_sub(created.unsigned_abs())) + " ago",
    };
    let created_by = item.created_by.replace('\t', " ");
    let (id, created_by) = if no_trunc {
        (item.id.clone(), created_by)
    } else {
        (short_id(item.id.trim_start_matches("sha256:")), ellipsis(&created_by, CREATED_BY_COLUMNS))
    };
    let size = item.size.unsigned_abs();
    row([
        ("ID", id),
        ("CreatedSince", since),
        ("CreatedAt", created_at),
        ("CreatedBy", created_by),
        ("Size", if is_human { human_size_3(size) } else { size.to_string() }),
        ("Comment", item.comment.clone()),
    ])
}
