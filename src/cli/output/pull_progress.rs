//! Renders the daemon's JSON progress stream for a pull or load, one line per layer.
//!
//! On a terminal, each layer's line is redrawn in place. On a pipe, each status change prints a
//! line, without sizes.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read};

use skep_base::escape;
use skep_base::units::human_size;
use skep_model::engine::stream::ProgressMessage;
use skep_model::engine::task::PullStatus;
use skep_model::error_code::ErrorCode;

use crate::context::{Context, columns};
use crate::error::{CliError, plain};
use crate::json;
use crate::json_progress::{Event, Resource};
use crate::live_view::{self, Mark};
use crate::output::task_pull;
use crate::text::ellipsis;

/// Maximum size of one progress message.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// Minimum terminal width for a progress bar.
const BAR_COLUMNS: usize = 110;

/// Renders the stream until it ends. An error message in the stream fails the command.
pub(crate) fn render(body: impl Read, ctx: &mut Context, quiet: bool) -> Result<(), CliError> {
    let mut body = BufReader::new(body);
    let mut lines: Vec<(String, String)> = Vec::new();
    let mut layers = BTreeMap::new();
    loop {
        let mut line = Vec::new();
        let read = (&mut body).take(LINE_BYTES_MAX).read_until(b'\n', &mut line);
        let read = read.map_err(|source| CliError::Connection {
            request: "read progress".to_owned(),
            source,
        })?;
        if read == 0 {
            return Ok(());
        }
        if line.iter().all(u8::is_ascii_whitespace) {
            continue;
        }
        let message: ProgressMessage = json::decode(&line)?;
        if let Some(detail) = &message.error_detail
            && !detail.message.is_empty()
        {
            let code = ErrorCode::from_name(&detail.skep_code).unwrap_or_default();
            return Err(CliError::Coded(code.error(detail.message.as_str())));
        }
        if !message.error.is_empty() {
            return Err(plain(message.error));
        }
        if !ctx.pull_rows.is_empty() {
            show_in_rows(ctx, &mut layers, &message)?;
        } else if let Some(event) =
            ctx.pulled_image.as_ref().and_then(|it| layer_event(it, &message))
        {
            ctx.emit([event])?;
        } else if !quiet {
            render_message(ctx, &mut lines, &message)?;
        }
    }
}

/// `None` unless the message is about a layer.
fn layer_event(image: &Resource, message: &ProgressMessage) -> Option<Event> {
    let ProgressMessage { id, status, progress_detail, .. } = message;
    // The first message has the tag as its ID.
    if id.is_empty() || status.starts_with("Pulling from ") {
        return None;
    }
    let is_done = status == "Already exists" || status.ends_with(" complete");
    let event = image.part(id, if is_done { Mark::Done } else { Mark::Working }, status);
    Some(match progress_detail.as_ref().filter(|it| it.total > 0) {
        Some(sizes) => event.with_bytes(sizes.current.unsigned_abs(), sizes.total.unsigned_abs()),
        None => event,
    })
}

/// Adds a message to the sum of the layers, and shows that on the live view.
fn show_in_rows(
    ctx: &mut Context,
    layers: &mut BTreeMap<String, PullStatus>,
    message: &ProgressMessage,
) -> Result<(), CliError> {
    let ProgressMessage { id, status, progress_detail, .. } = message;
    if let Some(detail) = progress_detail.as_ref().filter(|it| it.total > 0) {
        let (current, total) = (detail.current.unsigned_abs(), detail.total.unsigned_abs());
        layers.insert(id.clone(), PullStatus { phase: status.to_lowercase(), current, total });
    } else if let Some(layer) = layers.get_mut(id).filter(|_| status.ends_with(" complete")) {
        layer.current = layer.total;
    }
    let (mark, state) = match task_pull::sum(layers.values()) {
        _ if status.starts_with("WARNING: ") => return ctx.print_error(status),
        _ if status.starts_with("Status: Image is up to date") => {
            (Mark::Done, "Up to date".to_owned())
        }
        Some(sum) => (Mark::Working, task_pull::state(&sum)),
        None => return Ok(()),
    };
    ctx.pull_rows.iter().for_each(|name| live_view::advance(name, mark, &state));
    Ok(())
}

fn render_message(
    ctx: &mut Context,
    lines: &mut Vec<(String, String)>,
    message: &ProgressMessage,
) -> Result<(), CliError> {
    if message.id.is_empty() {
        lines.clear();
        match message.stream.as_str() {
            "" if message.status.starts_with("WARNING: ") => ctx.print_error(&message.status)?,
            "" => ctx.print_line(&message.status)?,
            text => ctx.print(text)?,
        }
        return ctx.flush();
    }
    if !ctx.is_terminal {
        let previous = lines.iter_mut().find(|(id, _)| *id == message.id);
        let is_unchanged = previous.as_ref().is_some_and(|(_, status)| *status == message.status);
        match previous {
            Some((_, status)) => message.status.clone_into(status),
            None => lines.push((message.id.clone(), message.status.clone())),
        }
        if is_unchanged {
            return Ok(());
        }
        ctx.print_line(&format!("{}: {}", message.id, message.status))?;
        return ctx.flush();
    }
    let columns = columns();
    let text = format!("{}: {} {}", message.id, message.status, progress_bar(message, columns));
    let text = ellipsis(&escape::single_line(text.trim_end()), columns.max(2) - 1);
    let index = lines.iter().position(|(id, _)| *id == message.id).unwrap_or_else(|| {
        lines.push((message.id.clone(), String::new()));
        lines.len()
    });
    if index < lines.len() {
        let up = lines.len() - index;
        ctx.write_bytes(format!("\x1b[{up}A\x1b[2K\r{text}\x1b[{up}B\r").as_bytes())?;
    } else {
        ctx.print_line(&text)?;
    }
    ctx.flush()
}

/// `[====>     ]  1.2MB/3.4MB`.
fn progress_bar(message: &ProgressMessage, columns: usize) -> String {
    let Some(detail) = &message.progress_detail else { return String::new() };
    let current = detail.current.unsigned_abs();
    let total = detail.total.unsigned_abs();
    if current == 0 && total == 0 {
        return String::new();
    }
    if total == 0 || current > total {
        return format!("{:>8}", human_size(current));
    }
    let sizes = format!("{:>8}/{}", human_size(current), human_size(total));
    if columns < BAR_COLUMNS {
        return sizes;
    }
    let filled = usize::try_from(u128::from(current) * 100 / u128::from(total) / 2).unwrap_or(50);
    format!("[{}>{}] {sizes}", "=".repeat(filled), " ".repeat(50 - filled.min(50)))
}

/// The fully qualified reference: `nginx:1` becomes `docker.io/library/nginx:1`.
#[must_use]
pub(crate) fn canonical(image: &str) -> String {
    match image.split_once('/') {
        Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => image.to_owned(),
        Some(_) => format!("docker.io/{image}"),
        None => format!("docker.io/library/{image}"),
    }
}

/// `2026-11-22 10:21:42 +0000 UTC`.
#[must_use]
pub(crate) fn format_date(seconds: i64) -> String {
    let time = jiff::Timestamp::from_second(seconds).map(|time| time.to_string());
    time.map_or_else(
        |_| String::new(),
        |text| text.trim_end_matches('Z').replacen('T', " ", 1) + " +0000 UTC",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_name_their_registry() {
        assert_eq!(canonical("nginx:1"), "docker.io/library/nginx:1");
        assert_eq!(canonical("me/nginx:1"), "docker.io/me/nginx:1");
        assert_eq!(canonical("h:5000/nginx:1"), "h:5000/nginx:1");
        assert_eq!(format_date(0), "1970-01-01 00:00:00 +0000 UTC");
    }

    #[test]
    fn bars_fit_the_terminal() {
        let json =
            r#"{"id":"a","status":"Downloading","progressDetail":{"current":500,"total":1000}}"#;
        let message: ProgressMessage = serde_json::from_str(json).unwrap();
        assert_eq!(progress_bar(&message, 80), "    500B/1kB");
        let wide = progress_bar(&message, 120);
        assert!(wide.starts_with("[=========================>  "), "{wide}");
    }
}
