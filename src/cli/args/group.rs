//! Declares a command that only selects a subcommand, such as `node`.

/// Declares the struct and the enum that argh needs for such a command. The doc comment is the
/// description in the help.
macro_rules! command_group {
    ($(#[$($doc:tt)*])* $group:ident = $name:tt, $commands:ident { $($variants:tt)* }) => {
        $(#[$($doc)*])*
        #[derive(Debug, argh::FromArgs, argh::ArgsInfo)]
        #[argh(subcommand, name = $name)]
        pub struct $group {
            #[argh(subcommand)]
            pub command: $commands,
        }

        /// The subcommands of the group.
        #[derive(Debug, argh::FromArgs, argh::ArgsInfo)]
        #[argh(subcommand)]
        #[allow(clippy::large_enum_variant, reason = "one value per run; argh cannot box")]
        pub enum $commands {
            $($variants)*
        }
    };
}
pub(super) use command_group;
