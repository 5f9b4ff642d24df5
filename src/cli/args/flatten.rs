//! Lets commands share structs of flags, which argh cannot do itself.
//!
//! The description of a shared flag may end in texts for single commands:
//! `size [create: (default 64MiB)] [update: (0 for the default)]`.

use argh::{CommandInfoWithArgs, FlagInfo, FlagInfoKind, Optionality};

/// Declares a command that consists of argh structs. `own` has the name and the positional
/// arguments, and the command dereferences to it.
macro_rules! flatten {
    ($(#[$meta:meta])* $name:ident { own: $own:ty $(, $field:ident: $shared:ty)+ }) => {
        $(#[$meta])*
        #[derive(Debug)]
        pub struct $name {
            pub own: $own,
            $(pub $field: $shared,)+
        }

        impl std::ops::Deref for $name {
            type Target = $own;

            fn deref(&self) -> &$own {
                &self.own
            }
        }

        impl argh::SubCommand for $name {
            const COMMAND: &'static argh::CommandInfo = <$own as argh::SubCommand>::COMMAND;
        }

        impl argh::ArgsInfo for $name {
            fn get_args_info() -> argh::CommandInfoWithArgs {
                let shared = [$(<$shared>::get_args_info().flags),+];
                $crate::args::flatten::merge(<$own>::get_args_info(), &shared)
            }
        }

        impl argh::FromArgs for $name {
            fn from_args(name: &[&str], args: &[&str]) -> Result<Self, argh::EarlyExit> {
                use $crate::args::flatten::take;
                let (mut args, all) = (args.to_vec(), Self::get_args_info().flags);
                $(
                    let taken = take(&mut args, all, <$shared>::get_args_info().flags);
                    let $field = <$shared>::from_args(name, &taken)?;
                )+
                Ok(Self { own: <$own>::from_args(name, &args)?, $($field),+ })
            }
        }
    };
}
pub(super) use flatten;

/// Adds the shared flags to a command. Leaks the result, because argh requires static tables.
pub(super) fn merge(
    own: CommandInfoWithArgs,
    shared: &[&[FlagInfo<'static>]],
) -> CommandInfoWithArgs {
    let flags = own.flags.iter().chain(shared.iter().copied().flatten());
    // argh's types are not `Clone`.
    let flags = flags.map(|flag| FlagInfo {
        kind: match flag.kind {
            FlagInfoKind::Switch => FlagInfoKind::Switch,
            FlagInfoKind::Option { arg_name } => FlagInfoKind::Option { arg_name },
        },
        optionality: match flag.optionality {
            Optionality::Required => Optionality::Required,
            Optionality::Optional => Optionality::Optional,
            Optionality::Repeating => Optionality::Repeating,
            Optionality::Greedy => Optionality::Greedy,
        },
        description: description(flag.description, own.name),
        ..*flag
    });
    CommandInfoWithArgs { flags: flags.collect::<Vec<_>>().leak(), ..own }
}

/// The common part of a description, followed by the text for `command`.
fn description(text: &'static str, command: &str) -> &'static str {
    let Some((common, endings)) = text.strip_suffix(']').and_then(|it| it.split_once(" [")) else {
        return text;
    };
    match endings.split("] [").find_map(|it| it.strip_prefix(command)?.strip_prefix(':')) {
        Some(ending) => format!("{common}{ending}").leak(),
        None => common,
    }
}

/// Removes the `wanted` flags and their values from normalized arguments, and returns them.
pub(super) fn take<'a>(
    args: &mut Vec<&'a str>,
    all: &[FlagInfo<'_>],
    wanted: &[FlagInfo<'_>],
) -> Vec<&'a str> {
    let mut taken = Vec::new();
    let mut rest = std::mem::take(args).into_iter();
    while let Some(flag) = all.iter().find(|flag| rest.as_slice().first() == Some(&flag.long)) {
        let is_wanted = wanted.iter().any(|it| it.long == flag.long);
        let count = if flag.kind == FlagInfoKind::Switch { 1 } else { 2 };
        if is_wanted { &mut taken } else { &mut *args }.extend(rest.by_ref().take(count));
    }
    args.extend(rest);
    taken
}
