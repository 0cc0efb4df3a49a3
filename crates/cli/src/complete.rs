//! Shell completion: the hidden commands `__complete` and `__completeNoDesc`.
//!
//! The last argument is the word being completed. The output has one candidate per line, with an
//! optional description after a tab. A final line `:N` tells the script what to do if there are no
//! candidates: 4 nothing, 0 complete file names.

use super::help::{HelpReader, listed_children};
use super::{Arg, Command, Flag, FlagKind, Flags, Path, UsageError, find};

/// What the script should do besides offering the candidates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Directive {
    Default = 0,
    NoFiles = 4,
}

/// Output for stdout and stderr; the latter is for debugging.
pub struct Completions {
    pub stdout: String,
    pub stderr: String,
}

/// Why the words before the last one cannot be understood, in cobra's words.
#[derive(Debug, thiserror::Error)]
enum CompletionError {
    #[error("unable to find a command for arguments: [{words}]")]
    Command { words: String },
    #[error("Error while parsing flags from args [{words}]: {source}")]
    Flags { words: String, source: UsageError },
}

/// Completes a command line.
pub fn complete(root: &'static Command, words: &[Arg], describe: bool) -> Completions {
    let (candidates, directive, note) = match candidates(root, words) {
        Ok((candidates, directive)) => (candidates, directive, String::new()),
        Err(error) => (
            Vec::new(),
            Directive::Default,
            format!("[Debug] [Error] {error}\n"),
        ),
    };
    let mut stdout = String::new();
    for candidate in candidates {
        let end: &[char] = if describe { &['\n'] } else { &['\n', '\t'] };
        let line = candidate.split(end).next().unwrap_or_default();
        stdout += &format!("{}\n", line.trim());
    }
    stdout += &format!(":{}\n", directive as u8);
    let name = match directive {
        Directive::Default => "ShellCompDirectiveDefault",
        Directive::NoFiles => "ShellCompDirectiveNoFileComp",
    };
    Completions {
        stdout,
        stderr: format!("{note}Completion ended with directive: {name}\n"),
    }
}

fn candidates(
    root: &'static Command,
    words: &[Arg],
) -> Result<(Vec<String>, Directive), CompletionError> {
    let joined = |words: &[Arg]| String::from_utf8_lossy(&words.join(&b' ')).into_owned();
    let Some((last, before)) = words.split_last() else {
        return Ok((Vec::new(), Directive::Default));
    };
    let last = String::from_utf8_lossy(last);
    let (path, mut args) = find::find(root, before).map_err(|_| CompletionError::Command {
        words: joined(before),
    })?;
    let mut flags = path.flags();
    if let Some(flag) = flag_being_filled(&flags, &mut args, &last) {
        let values = flag.values.iter().map(|value| (*value).to_owned());
        return Ok((values.collect(), Directive::Default));
    }
    let rest = flags
        .parse(&args)
        .map_err(|source| CompletionError::Flags {
            words: joined(&args),
            source,
        })?;
    if flags.is_given("help") {
        return Ok((Vec::new(), Directive::NoFiles));
    }
    if last.starts_with('-') && !last.contains('=') {
        return Ok((flag_names(&flags, &last), Directive::NoFiles));
    }
    Ok(words_for(&path, &rest, &last))
}

/// The flag whose value is being completed: in `--flag=…`, or the previous argument.
fn flag_being_filled(flags: &Flags, args: &mut Vec<Arg>, last: &str) -> Option<&'static Flag> {
    let named = |word: &str| match word.strip_prefix("--") {
        Some(name) => flags.find(name),
        None => flags.find_short(word.strip_prefix('-')?.chars().last()?),
    };
    if let Some((name, _)) = last.split_once('=') {
        return named(name);
    }
    let before = String::from_utf8_lossy(args.last()?).into_owned();
    if !before.starts_with('-') || before.contains('=') || args.iter().any(|arg| arg == b"--") {
        return None;
    }
    let flag = named(&before).filter(|flag| flag.kind != FlagKind::Bool)?;
    args.pop();
    Some(flag)
}

fn flag_names(flags: &Flags, typed: &str) -> Vec<String> {
    let mut sorted = flags.known.clone();
    sorted.sort_by_key(|flag| flag.name);
    let mut names = Vec::new();
    for flag in sorted {
        if flag.hidden || (flags.is_given(flag.name) && flag.kind != FlagKind::List) {
            continue;
        }
        let short = flag.short.map(|letter| format!("-{letter}"));
        let forms = [format!("--{}", flag.name)].into_iter().chain(short);
        let forms = forms.filter(|form| form.starts_with(typed));
        names.extend(forms.map(|form| format!("{form}\t{}", flag.help)));
    }
    names
}

fn words_for(path: &Path, rest: &[Arg], typed: &str) -> (Vec<String>, Directive) {
    let command = path.command();
    if !rest.is_empty() || (command.children.is_empty() && command.choices.is_empty()) {
        return (Vec::new(), Directive::Default);
    }
    let children = listed_children(command, HelpReader::Person);
    let children = children.iter().map(|child| (child.name, child.short));
    let words = children.chain(command.choices.iter().map(|choice| (*choice, "")));
    let words = words.filter(|(name, _)| name.starts_with(typed));
    let found = words.map(|(name, short)| format!("{name}\t{short}"));
    (found.collect(), Directive::NoFiles)
}

#[cfg(test)]
mod tests {
    use super::*;

    static BASH: Command = Command {
        name: "completion",
        choices: &["bash", "fish"],
        ..Command::NEW
    };
    static GET: Command = Command {
        name: "get",
        short: "reads",
        flags: &[
            Flag::text("order", "which first").offering(&["UP", "DOWN"]),
            Flag::int("limit", ""),
        ],
        ..Command::NEW
    };
    static ROOT: Command = Command {
        name: "ctl",
        children: &[&GET, &BASH],
        ..Command::NEW
    };

    fn completions(words: &[&str]) -> String {
        let words: Vec<Arg> = words.iter().map(|word| word.as_bytes().to_vec()).collect();
        complete(&ROOT, &words, true).stdout
    }

    #[test]
    fn commands_flags_and_values() {
        assert_eq!(completions(&["g"]), "get\treads\n:4\n");
        assert_eq!(completions(&["get", "--o"]), "--order\twhich first\n:4\n");
        assert_eq!(completions(&["get", "--order", "U"]), "UP\nDOWN\n:0\n");
        assert_eq!(completions(&["get", "--order="]), "UP\nDOWN\n:0\n");
        assert_eq!(completions(&["get", "--limit", ""]), ":0\n");
        assert_eq!(completions(&["get", ""]), ":0\n");
        assert_eq!(completions(&["completion", "b"]), "bash\n:4\n");
        assert_eq!(completions(&["bogus", ""]), ":0\n");
    }
}
