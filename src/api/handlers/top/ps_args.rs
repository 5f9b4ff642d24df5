//! Parses `ps` options into a list of columns.
//!
//! Options that select processes or widen the output are accepted and have no effect, because the
//! response always has all of the container's processes.

use super::columns::Column;

/// More columns are refused.
const COLUMNS_MAX: usize = 32;

/// The columns of `ps -e`, `ps -ef`, `ps ax` and `ps aux`.
const PLAIN: &str = "pid,tname,time,comm=CMD";
const FULL: &str = "user=UID,pid,ppid,c,stime,tname,time,cmd";
const BSD: &str = "pid,tname,stat,bsdtime,args";
const BSD_USER: &str = "user,pid,%cpu,%mem,vsz,rss,tname,stat,start_time,bsdtime,args";

const SUPPORTED: &str = "use -e, -ef, ax, aux or -o COLUMN,...";

/// Returns the columns that `arguments` select, or a message for the user. The default is `-ef`.
pub(super) fn parse(arguments: &str) -> Result<Vec<Column>, String> {
    let mut words = arguments.split_whitespace();
    let mut lists = Vec::new();
    let mut preset = arguments.trim().is_empty().then_some(FULL);
    let mut default = PLAIN;
    while let Some(word) = words.next() {
        let unsupported = || format!("unsupported ps option {word:?}: {SUPPORTED}");
        // procps reads `-aux` as `aux`.
        let (is_bsd, letters) = match word.strip_prefix('-') {
            Some(letters) => (letters.starts_with("aux"), letters),
            None => (true, word),
        };
        let (letters, list) =
            letters.split_once('o').map_or((letters, None), |(l, r)| (l, Some(r)));
        for letter in letters.chars() {
            match (letter, is_bsd) {
                ('a' | 'x' | 'w', true) => default = BSD,
                ('a' | 'x' | 'w' | 'e' | 'A', false) => {}
                ('u', true) => preset = Some(BSD_USER),
                ('f', false) => preset = Some(FULL),
                _ => return Err(unsupported()),
            }
        }
        match list {
            Some("") => lists.push(words.next().ok_or_else(|| {
                format!("ps option {word:?} needs a list of columns, such as pid,args")
            })?),
            list => lists.extend(list),
        }
    }
    if lists.is_empty() {
        lists.push(preset.unwrap_or(default));
    } else if preset.is_some() {
        return Err("ps option -o cannot be combined with -f or u: remove one of them".to_owned());
    }
    let names = lists.iter().flat_map(|list| list.split(','));
    if names.clone().count() > COLUMNS_MAX {
        return Err(format!("too many ps columns: at most {COLUMNS_MAX} are allowed"));
    }
    names.map(Column::parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn titles_are_those_of_procps() {
        let full = "UID PID PPID C STIME TTY TIME CMD";
        let user = "USER PID %CPU %MEM VSZ RSS TTY STAT START TIME COMMAND";
        for (arguments, expected) in [
            ("", full),
            ("-ef", full),
            ("-A -f -ww", full),
            ("aux", user),
            ("-aux", user),
            ("waux", user),
            ("-e", "PID TTY TIME CMD"),
            ("ax", "PID TTY STAT TIME COMMAND"),
            ("-eo pid,comm", "PID COMMAND"),
            ("-opid -o user=WHO,etime", "PID WHO ELAPSED"),
            ("axo pid,pcpu", "PID %CPU"),
        ] {
            let titles: Vec<_> = parse(arguments).unwrap().into_iter().map(|it| it.title).collect();
            assert_eq!(titles.join(" "), expected, "{arguments}");
        }
    }

    #[test]
    fn other_options_are_refused_with_a_reason() {
        for (arguments, expected) in [
            ("-eL", "unsupported ps option \"-eL\": use -e, -ef"),
            ("auxf", "unsupported ps option \"auxf\""),
            ("auxe", "unsupported ps option \"auxe\""),
            ("-u root", "unsupported ps option \"-u\""),
            ("--sort=pid", "unsupported ps option \"--sort=pid\""),
            ("-o", "needs a list of columns"),
            ("-o pid,wchan", "unsupported ps column \"wchan\": use pid, ppid"),
            ("-o pid,", "unsupported ps column \"\""),
            ("-ef -o pid", "cannot be combined"),
            (&"-o pid ".repeat(COLUMNS_MAX + 1), "at most 32"),
        ] {
            let error = parse(arguments).err().unwrap();
            assert!(error.contains(expected), "{arguments}: {error}");
        }
    }
}
