//! The `--help` text of `skep daemon` and `skep proxy`, in argh's layout.
//!
//! argh's `help` feature is off, because it would also embed an unused text for each CLI command.

use argh::{CommandInfoWithArgs, FlagInfoKind, Optionality};
use argh_shared::{CommandInfo, write_description};

/// Renders the help of a command that has only flags.
pub fn render(command: &str, info: &CommandInfoWithArgs) -> String {
    let (mut usage, mut options) = (String::new(), String::new());
    let mut describe = |name: &str, description: &str| {
        write_description(&mut options, &CommandInfo { name, description, short: &'\0' });
    };
    for flag in info.flags.iter().filter(|flag| !flag.hidden && flag.long != "--help") {
        let (mut word, names) = match flag.short {
            Some(short) => (format!("-{short}"), format!("-{short}, {}", flag.long)),
            None => (flag.long.to_owned(), flag.long.to_owned()),
        };
        if let FlagInfoKind::Option { arg_name } = flag.kind {
            let dots = if flag.optionality == Optionality::Repeating { "..." } else { "" };
            word += &format!(" <{arg_name}{dots}>");
        }
        let is_required = flag.optionality == Optionality::Required;
        usage += &if is_required { format!(" {word}") } else { format!(" [{word}]") };
        describe(&names, flag.description);
    }
    describe("--help, help", "display usage information");
    format!("Usage: {command}{usage}\n\n{}\n\nOptions:{options}\n", info.description)
}

#[cfg(test)]
mod tests {
    use argh::ArgsInfo;

    /// Serve.
    #[derive(ArgsInfo)]
    #[allow(dead_code, reason = "only the flag table is used")]
    struct Flags {
        /// the socket
        #[argh(option, short = 'H')]
        host: String,
        /// a label
        #[argh(option)]
        label: Vec<String>,
        /// for tests
        #[argh(switch, hidden_help)]
        fail: bool,
    }

    #[test]
    fn help_lists_the_visible_flags() {
        expect_test::expect![[r"
            Usage: serve -H <host> [--label <label...>]

            Serve.

            Options:
              -H, --host        the socket
              --label           a label
              --help, help      display usage information
        "]]
        .assert_eq(&super::render("serve", &Flags::get_args_info()));
    }
}
