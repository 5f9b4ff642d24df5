//! Checks the README and the manual against the tree and the binary: topics, links and examples.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use argh::{ArgsInfo, FromArgs};
use skep_cli::args::argv;
use skep_cli::args::argv::EarlyExit;
use skep_cli::args::{self, Skep};
use skep_cli::parse::words;
use skep_daemon::options::Options;

use super::{Tree, real_tree};

/// Runs the binary and returns its exit code, standard output and standard error.
fn run(args: &[&str], stdout: Stdio) -> (Option<i32>, String, String) {
    let output =
        Command::new(env!("CARGO_BIN_EXE_skep")).args(args).stdout(stdout).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

fn stdout(args: &[&str]) -> String {
    let (code, stdout, stderr) = run(args, Stdio::piped());
    assert_eq!((code, stderr.as_str()), (Some(0), ""), "{args:?}");
    stdout
}

fn documents(tree: &Tree) -> impl Iterator<Item = (&String, &String)> {
    tree.iter().filter(|(path, _)| path.ends_with(".md") && !path.starts_with("tests/"))
}

/// The parts of a document outside fenced code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2)
}

#[test]
fn every_page_is_a_help_topic_and_in_the_readme() {
    let tree = real_tree();
    let help = stdout(&["help"]);
    assert_eq!(help, stdout(&["--help"]));
    let headings = [
        ("Guide", "guides/"),
        ("Reference", "reference/"),
        ("Release", ""),
        ("Contributor", "contributors/"),
    ];
    let mut listed = BTreeSet::new();
    for (heading, directory) in headings {
        let list = help.split_once(&format!("\n{heading} topics:\n")).unwrap().1;
        for topic in list.lines().map_while(|line| line.split_whitespace().next()) {
            let path = format!("src/docs/{directory}{topic}.md");
            assert!(stdout(&["help", topic]) == tree[&path], "help {topic} does not print {path}");
            let row = format!("\n| [{topic}]({path}) ");
            assert!(tree["README.md"].contains(&row), "the README's table lacks {topic}");
            listed.insert(path);
        }
    }
    let pages = documents(&tree).map(|(path, _)| path.clone());
    let files: BTreeSet<_> = pages.filter(|path| path.starts_with("src/docs/")).collect();
    assert_eq!(listed, files, "src/cli/manual.rs must list every page");
}

#[test]
fn released_topics_still_print_a_page() {
    let released = "api-access backup benchmarks clusters compose compose-files containers \
        contributing dashboard dead-node docker first-cluster from-compose https images install \
        monitoring nat networking offsite-backup remote-deploy schedules secrets security services \
        sidecars stacks standby storage troubleshooting two-machines unattended updates upgrading";
    for topic in released.split_whitespace() {
        assert!(stdout(&["help", topic]).starts_with("# "), "help {topic} prints no page");
    }
}

#[test]
fn help_describes_commands_beside_topics() {
    assert_eq!(stdout(&["help", "service"]), stdout(&["service", "--help"]));
    assert_eq!(stdout(&["help", "network", "ls"]), stdout(&["network", "ls", "--help"]));
}

#[test]
fn help_rejects_unknown_topics_and_suggests_the_nearest() {
    for (args, expected) in [
        (&["help", "secuirty"][..], "Did you mean 'security'?"),
        (&["help", "trouble"], "Did you mean 'troubleshooting'?"),
        (&["help", "volme"], "Did you mean 'volume'?"),
        (&["help", "zzz"], "skep: unknown command or topic: zzz\nSee 'skep --help'."),
        (&["help", "security", "tokens"], "\"skep help security\" accepts no arguments."),
        (&["service", "help", "security"], "unknown command: skep service security"),
    ] {
        let (code, stdout, stderr) = run(args, Stdio::piped());
        assert_eq!((code, stdout.as_str()), (Some(1), ""), "{args:?}");
        assert!(stderr.contains(expected), "{args:?}: {stderr}");
    }
}

#[test]
fn help_exits_quietly_on_a_closed_pipe() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let (code, _, stderr) = run(&["help", "services"], writer.into());
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
}

/// Whether a relative link in the document `from` names an existing file and heading.
fn resolves(tree: &Tree, from: &str, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let mut path: Vec<&str> = from.split('/').collect();
    if !file.is_empty() {
        path.pop();
        for part in file.split('/') {
            if part != ".." {
                path.push(part);
            } else if path.pop().is_none() {
                return false;
            }
        }
    }
    let Some(target) = tree.get(&path.join("/")) else { return false };
    let mut headings = prose(target).flat_map(str::lines).filter(|line| line.starts_with('#'));
    anchor.is_empty() || headings.any(|heading| anchor_of(heading) == anchor)
}

fn anchor_of(heading: &str) -> String {
    let kept = heading.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "");
    kept.trim().to_lowercase().replace(' ', "-")
}

#[test]
fn links_resolve() {
    let tree = real_tree();
    let mut checked = 0;
    for (path, text) in documents(&tree) {
        let starts = prose(text).flat_map(|part| part.split("](").skip(1));
        let links = starts.map(|rest| rest.split_once(')').unwrap().0);
        for link in links.filter(|link| !link.contains("://")) {
            assert!(resolves(&tree, path, link), "{path}: broken link {link}");
            checked += 1;
        }
    }
    assert!(checked > 20, "found only {checked} links");
}

/// The arguments of each `skep` command in `sh` blocks, after a prompt in `console` blocks, and in
/// code spans that begin with `sudo skep`.
fn examples(text: &str) -> Vec<Vec<String>> {
    let text = text.replace("\\\n", " ");
    let blocks = text.split("```").filter_map(|part| part.strip_prefix("sh\n"));
    let spans = prose(&text).flat_map(|part| part.split('`').skip(1).step_by(2));
    let transcripts = text.split("```").filter_map(|part| part.strip_prefix("console\n"));
    let typed = transcripts.flat_map(str::lines).filter_map(|line| line.strip_prefix("$ "));
    let spans = spans.filter(|span| span.starts_with("sudo skep"));
    let lines = blocks.flat_map(str::lines).chain(typed).chain(spans);
    let mut examples = Vec::new();
    for line in lines.filter(|line| line.contains("skep")) {
        let words = words::parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        for command in words.split(|word| word.starts_with(['|', '&', '<', '>'])) {
            let mut words = command.iter().skip_while(|word| *word == "sudo" || word.contains('='));
            if words.next().is_some_and(|program| program == "skep") {
                examples.push(words.cloned().collect());
            }
        }
    }
    examples
}

/// Parses a command line as the binary does, without running it.
fn parses(args: &[String]) -> bool {
    let invocation = match argv::normalise(Skep::get_args_info(), args) {
        Ok(invocation) => invocation,
        Err(stop) => {
            return matches!(stop, EarlyExit::Help(_) | EarlyExit::Topic(_) | EarlyExit::Version);
        }
    };
    let words: Vec<&str> = invocation.args.iter().map(String::as_str).collect();
    match Skep::from_args(&["skep"], &words).map(|skep| skep.command) {
        Ok(args::Command::Daemon(daemon)) => {
            matches!(Options::parse(&daemon.args), Ok(_) | Err((_, 0)))
        }
        parsed => parsed.is_ok(),
    }
}

#[test]
fn example_commands_parse() {
    let tree = real_tree();
    let mut checked = 0;
    for (path, text) in documents(&tree) {
        for args in examples(text) {
            assert!(parses(&args), "{path}: invalid example: skep {}", args.join(" "));
            checked += 1;
        }
    }
    assert!(checked > 50, "found only {checked} examples");
}
