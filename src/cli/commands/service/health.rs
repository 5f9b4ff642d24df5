//! Applies the `--health-*` and `--no-healthcheck` flags.

use crate::cli::args::create::Create;
use crate::cli::args::update::Update;
use crate::cli::error::{CliError, plain};
use crate::model::engine::container_spec::HealthConfig;

/// The health check flags of `create` or `update`.
#[derive(Debug)]
pub(crate) struct Flags<'a> {
    command: Option<&'a str>,
    interval: Option<i64>,
    timeout: Option<i64>,
    start_period: Option<i64>,
    start_interval: Option<i64>,
    retries: Option<i64>,
    off: Option<bool>,
}

macro_rules! flags_of {
    ($args:ident) => {
        impl<'a> From<&'a $args> for Flags<'a> {
            fn from(args: &'a $args) -> Self {
                Self {
                    command: args.health_cmd.as_deref(),
                    interval: args.health_interval,
                    timeout: args.health_timeout,
                    start_period: args.health_start_period,
                    start_interval: args.health_start_interval,
                    retries: args.health_retries,
                    off: args.no_healthcheck,
                }
            }
        }
    };
}

flags_of!(Create);
flags_of!(Update);

/// Applies the flags to `check`, with Docker's rules.
pub(crate) fn apply(check: &mut Option<HealthConfig>, flags: &Flags<'_>) -> Result<(), CliError> {
    let times = [flags.interval, flags.timeout, flags.start_period, flags.start_interval];
    let has_health_flags =
        flags.command.is_some() || flags.retries.is_some() || times.iter().any(Option::is_some);
    if flags.off == Some(true) {
        if has_health_flags {
            return Err(plain("--no-healthcheck conflicts with --health-* options"));
        }
        *check = Some(HealthConfig { test: vec!["NONE".to_owned()], ..HealthConfig::default() });
        return Ok(());
    }
    let is_disabled =
        |check: &HealthConfig| check.test.first().is_some_and(|first| first == "NONE");
    if flags.off == Some(false) && check.as_ref().is_some_and(is_disabled) {
        *check = None;
    }
    if !has_health_flags {
        return Ok(());
    }
    let check = check.get_or_insert_default();
    if is_disabled(check) {
        check.test.clear();
    }
    if let Some(command) = flags.command {
        check.test = match command {
            "" => Vec::new(),
            command => vec!["CMD-SHELL".to_owned(), command.to_owned()],
        };
    }
    for (field, value) in [
        (&mut check.interval, flags.interval),
        (&mut check.timeout, flags.timeout),
        (&mut check.start_period, flags.start_period),
        (&mut check.start_interval, flags.start_interval),
        (&mut check.retries, flags.retries),
    ] {
        *field = value.unwrap_or(*field);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_FLAGS: Flags<'_> = Flags {
        command: None,
        interval: None,
        timeout: None,
        start_period: None,
        start_interval: None,
        retries: None,
        off: None,
    };

    #[test]
    fn flags_edit_the_check() {
        let mut check = None;
        apply(&mut check, &NO_FLAGS).unwrap();
        assert_eq!(check, None);
        let flags = Flags { command: Some("true"), retries: Some(3), ..NO_FLAGS };
        apply(&mut check, &flags).unwrap();
        let test = vec!["CMD-SHELL".to_owned(), "true".to_owned()];
        let expected = HealthConfig { test, retries: 3, ..HealthConfig::default() };
        assert_eq!(check, Some(expected.clone()));
        apply(&mut check, &Flags { interval: Some(5), ..NO_FLAGS }).unwrap();
        let expected = Some(HealthConfig { interval: 5, ..expected });
        assert_eq!(check, expected);
        let enable = Flags { off: Some(false), ..NO_FLAGS };
        apply(&mut check, &enable).unwrap();
        assert_eq!(check, expected, "an enabled check is unchanged");
        apply(&mut check, &Flags { off: Some(true), ..NO_FLAGS }).unwrap();
        assert_eq!(check.as_ref().unwrap().test, ["NONE"]);
        let mut reenabled = check.clone();
        apply(&mut reenabled, &enable).unwrap();
        assert_eq!(reenabled, None, "the image's health check applies again");
        apply(&mut check, &Flags { timeout: Some(7), ..NO_FLAGS }).unwrap();
        assert_eq!(check, Some(HealthConfig { timeout: 7, ..HealthConfig::default() }));
        let both = Flags { off: Some(true), timeout: Some(7), ..NO_FLAGS };
        let text = apply(&mut check, &both).unwrap_err().to_string();
        assert_eq!(text, "--no-healthcheck conflicts with --health-* options");
    }
}
