//! `secret …` and `config …`.

use std::fs::File;
use std::io::{self, Read};

use skep_base::base64;
use skep_model::engine::payload::{Payload, PayloadSpec};
use skep_model::engine::{Created, Driver};
use skep_model::payload::PayloadKind::{self, Config, Secret};

use crate::args::payload::{ConfigCommand, SecretCommand};
use crate::client::encode;
use crate::client::query::Filters;
use crate::commands::service::flags::{labels, reject_unsupported};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::output::age;
use crate::output::format;
use crate::output::format::{Listing, Row, row, with_labels};
use crate::output::table::natural_cmp;
use crate::parse::value::Filter;

const SECRETS: Listing<'_> = Listing {
    table: "{{.ID}}\t{{.Name}}\t{{.Driver}}\t{{.CreatedAt}}\t{{.UpdatedAt}}",
    quiet: "{{.ID}}",
    headings: &[
        ("Driver", "DRIVER"),
        ("CreatedAt", "CREATED"),
        ("UpdatedAt", "UPDATED"),
        ("Labels", "LABELS"),
        ("Label", ""),
    ],
};

const CONFIGS: Listing<'_> =
    Listing { table: "{{.ID}}\t{{.Name}}\t{{.CreatedAt}}\t{{.UpdatedAt}}", ..SECRETS };

/// Runs a `secret` command.
pub(crate) fn secret(command: SecretCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        SecretCommand::Create(args) => {
            reject_unsupported(&[("--driver", args.driver.is_some())])?;
            let no_file = || plain("name the file that holds the secret, or - for standard input");
            let file = args.file.ok_or_else(no_file)?;
            create(ctx, Secret, spec(args.name, &args.label, args.template_driver), &file)
        }
        SecretCommand::Inspect(it) => inspect(ctx, Secret, &it.names, it.format, it.pretty),
        SecretCommand::Ls(args) => list(ctx, Secret, &args.filter, args.format, args.quiet),
        SecretCommand::Rm(args) => remove(ctx, Secret, &args.names),
    }
}

/// Runs a `config` command.
pub(crate) fn config(command: ConfigCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        ConfigCommand::Create(args) => {
            create(ctx, Config, spec(args.name, &args.label, args.template_driver), &args.file)
        }
        ConfigCommand::Inspect(it) => inspect(ctx, Config, &it.names, it.format, it.pretty),
        ConfigCommand::Ls(args) => list(ctx, Config, &args.filter, args.format, args.quiet),
        ConfigCommand::Rm(args) => remove(ctx, Config, &args.names),
    }
}

fn spec(name: String, label: &[String], template_driver: Option<String>) -> PayloadSpec {
    let templating = template_driver.map(|name| Driver { name, ..Driver::default() });
    PayloadSpec { name, labels: labels(label), templating, ..PayloadSpec::default() }
}

fn create(
    ctx: &mut Context,
    kind: PayloadKind,
    mut spec: PayloadSpec,
    file: &str,
) -> Result<(), CliError> {
    let data = if file == "-" {
        read_data(kind, "standard input", io::stdin())?
    } else {
        let file_error = |source| CliError::File { path: file.to_owned(), source };
        read_data(kind, file, File::open(file).map_err(file_error)?)?
    };
    spec.data = base64::encode(&data);
    let created: Created = ctx.client.post_json(&format!("/{kind}s/create"), &spec)?;
    ctx.print_line(&created.id)
}

/// Reads the content of a secret or config unchanged. Stops at the size limit.
pub(crate) fn read_data(
    kind: PayloadKind,
    source_name: &str,
    reader: impl Read,
) -> Result<Vec<u8>, CliError> {
    let mut data = Vec::new();
    let read = reader.take(kind.size_limit() as u64).read_to_end(&mut data);
    read.map_err(|source| CliError::Source { source_name: source_name.to_owned(), source })?;
    let problem = if data.is_empty() { "empty" } else { "too large" };
    kind.check_size(data.len())
        .map_err(|rule| plain(format!("{source_name} is {problem}: {rule}")))?;
    Ok(data)
}

fn list(
    ctx: &mut Context,
    kind: PayloadKind,
    filters: &[Filter],
    format: Option<String>,
    quiet: bool,
) -> Result<(), CliError> {
    let mut all: Vec<Payload> =
        ctx.client.get(&Filters::new(filters).append_to(&format!("/{kind}s"))?)?;
    all.sort_by(|a, b| natural_cmp(&a.spec.name, &b.spec.name));
    let now = age::now_micros();
    let to_row = |it: &Payload| {
        let mut line = row([
            ("ID", it.id.clone()),
            ("Name", it.spec.name.clone()),
            ("CreatedAt", age::ago(&it.created_at, now)),
            ("UpdatedAt", age::ago(&it.updated_at, now)),
        ]);
        if kind == Secret {
            line.insert("Driver".to_owned(), "".into());
        }
        with_labels(line, &it.spec.labels)
    };
    let rows: Vec<Row> = all.iter().map(to_row).collect();
    let listing = if kind == Secret { SECRETS } else { CONFIGS };
    ctx.print(&listing.text(&rows, format.as_deref(), quiet)?)
}

fn inspect(
    ctx: &mut Context,
    kind: PayloadKind,
    names: &[String],
    format: Option<String>,
    pretty: bool,
) -> Result<(), CliError> {
    let is_pretty = format::is_pretty(pretty, format.as_deref())?;
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    for name in names {
        match ctx.client.get_text(&path(kind, name)) {
            Ok(text) => found.push(text.trim().to_owned()),
            Err(error) if error.is_not_found() => missing.push(not_found_message(kind, name)),
            Err(error) => return Err(error),
        }
    }
    if is_pretty {
        for text in &found {
            ctx.print(&self::pretty(kind, &format::decode_for_display(text)?))?;
        }
    } else {
        ctx.print(&format::inspect("Payload", &found, format.as_deref())?)?;
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(plain(format!("Status: {}, Code: 1", missing.join("\n"))))
}

/// Docker's layouts, with their irregular spacing.
fn pretty(kind: PayloadKind, it: &Payload) -> String {
    let (id, name) = (&it.id, &it.spec.name);
    let (created, updated) = (age::format_date(&it.created_at), age::format_date(&it.updated_at));
    let mut labels = String::from(if it.spec.labels.is_empty() { "" } else { "Labels:\n" });
    for (key, value) in &it.spec.labels {
        let separator = if value.is_empty() { "" } else { "=" };
        labels.push_str(&format!(" - {key}{separator}{value}\n"));
    }
    match kind {
        Secret => format!(
            "ID:              {id}\nName:              {name}\n{labels}Driver:            \n\
             Created at:        {created}\nUpdated at:        {updated}\n"
        ),
        Config => format!(
            "ID:\t\t\t{id}\nName:\t\t\t{name}\n{labels}Created at:            \t{created}\n\
             Updated at:            \t{updated}\nData:\n{}\n",
            String::from_utf8_lossy(&base64::decode(&it.spec.data).unwrap_or_default())
        ),
    }
}

fn remove(ctx: &mut Context, kind: PayloadKind, names: &[String]) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for name in names {
        match ctx.client.delete(&path(kind, name)) {
            Ok(_) => ctx.print_line(name)?,
            Err(error) if error.is_not_found() => errors.push(not_found_message(kind, name).into()),
            Err(error @ CliError::Daemon { .. }) => errors.push(error.problem()),
            Err(error) => return Err(error),
        }
    }
    format::report_errors(ctx, &errors)
}

fn path(kind: PayloadKind, name: &str) -> String {
    format!("/{kind}s/{}", encode(name))
}

fn not_found_message(kind: PayloadKind, name: &str) -> String {
    format!("Error: No such {kind}: {name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_read_up_to_the_limit() {
        let read = |kind, bytes| {
            let data = read_data(kind, "f", io::repeat(0).take(bytes));
            data.map(|data| data.len()).map_err(|error| error.to_string())
        };
        assert_eq!(read(Secret, 511_999), Ok(511_999));
        assert_eq!(read(Config, 1_023_999), Ok(1_023_999));
        let rule = "secret data must be larger than 0 and less than 512000 bytes";
        assert_eq!(read(Secret, 0), Err(format!("f is empty: {rule}")));
        assert_eq!(read(Secret, 512_000), Err(format!("f is too large: {rule}")));
        assert!(read(Config, u64::MAX).unwrap_err().contains("less than 1024000 bytes"));
    }
}
