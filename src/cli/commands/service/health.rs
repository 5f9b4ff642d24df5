//! Applies the `--health-*` and `--no-healthcheck` flags.

use skep_model::engine::container_spec::HealthConfig;

use crate::args::service_flags::HealthFlags;
use crate::error::{CliError, plain};

/// Applies the flags to `check`, with Docker's rules.
pub(crate) fn apply(check: &mut Option<HealthConfig>, flags: &HealthFlags) -> Result<(), CliError> {
    let times = [
        flags.health_interval,
        flags.health_timeout,
        flags.health_start_period,
        flags.health_start_interval,
    ];
    let has_health_flags = flags.health_cmd.is_some()
        || flags.health_retries.is_some()
        || times.iter().any(Option::is_some);
    if flags.no_healthcheck == Some(true) {
        if has_health_flags {
            return Err(plain("--no-healthcheck conflicts with --health-* options"));
        }
        *check = Some(HealthConfig { test: vec!["NONE".to_owned()], ..HealthConfig::default() });
        return Ok(());
    }
    let is_disabled =
        |check: &HealthConfig| check.test.first().is_some_and(|first| first == "NONE");
    if flags.no_healthcheck == Some(false) && check.as_ref().is_some_and(is_disabled) {
        *check = None;
    }
    if !has_health_flags {
        return Ok(());
    }
    let check = check.get_or_insert_default();
    if is_disabled(check) {
        check.test.clear();
    }
    if let Some(command) = flags.health_cmd.as_deref() {
        check.test = match command {
            "" => Vec::new(),
            command => vec!["CMD-SHELL".to_owned(), command.to_owned()],
        };
    }
    for (field, value) in [
        (&mut check.interval, flags.health_interval),
        (&mut check.timeout, flags.health_timeout),
        (&mut check.start_period, flags.health_start_period),
        (&mut check.start_interval, flags.health_start_interval),
        (&mut check.retries, flags.health_retries),
    ] {
        *field = value.unwrap_or(*field);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_FLAGS: HealthFlags = HealthFlags {
        health_cmd: None,
        health_interval: None,
        health_timeout: None,
        health_start_period: None,
        health_start_interval: None,
        health_retries: None,
        no_healthcheck: None,
    };

    #[test]
    fn flags_edit_the_check() {
        let mut check = None;
        apply(&mut check, &NO_FLAGS).unwrap();
        assert_eq!(check, None);
        let flags =
            HealthFlags { health_cmd: Some("true".into()), health_retries: Some(3), ..NO_FLAGS };
        apply(&mut check, &flags).unwrap();
        let test = vec!["CMD-SHELL".to_owned(), "true".to_owned()];
        let expected = HealthConfig { test, retries: 3, ..HealthConfig::default() };
        assert_eq!(check, Some(expected.clone()));
        apply(&mut check, &HealthFlags { health_interval: Some(5), ..NO_FLAGS }).unwrap();
        let expected = Some(HealthConfig { interval: 5, ..expected });
        assert_eq!(check, expected);
        let enable = HealthFlags { no_healthcheck: Some(false), ..NO_FLAGS };
        apply(&mut check, &enable).unwrap();
        assert_eq!(check, expected, "an enabled check is unchanged");
        apply(&mut check, &HealthFlags { no_healthcheck: Some(true), ..NO_FLAGS }).unwrap();
        assert_eq!(check.as_ref().unwrap().test, ["NONE"]);
        let mut reenabled = check.clone();
        apply(&mut reenabled, &enable).unwrap();
        assert_eq!(reenabled, None, "the image's health check applies again");
        apply(&mut check, &HealthFlags { health_timeout: Some(7), ..NO_FLAGS }).unwrap();
        assert_eq!(check, Some(HealthConfig { timeout: 7, ..HealthConfig::default() }));
        let both = HealthFlags { no_healthcheck: Some(true), health_timeout: Some(7), ..NO_FLAGS };
        let text = apply(&mut check, &both).unwrap_err().to_string();
        assert_eq!(text, "--no-healthcheck conflicts with --health-* options");
    }
}
