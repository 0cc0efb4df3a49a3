//! Finds the command for a command line: by name or unambiguous prefix, with suggestions.

use super::{Arg, Command, FlagKind, Flags, HELP, Path, UsageError};
use strsim::levenshtein;

/// Follows the arguments down the command tree; returns the command and the remaining arguments.
pub fn find(root: &'static Command, args: &[Arg]) -> Result<(Path, Vec<Arg>), UsageError> {
    let mut path = Path(vec![root]);
    let mut args = args.to_vec();
    loop {
        let Some((at, word)) = first_word(&path, &args) else {
            return Ok((path, args));
        };
        let Some(next) = child(path.command(), &word) else {
            if path.0.len() == 1 && !root.children.is_empty() {
                return Err(unknown(root, &word));
            }
            return Ok((path, args));
        };
        args.remove(at);
        path.0.push(next);
    }
}

/// The first argument that is neither a flag nor a flag's value, and its index.
fn first_word(path: &Path, args: &[Arg]) -> Option<(usize, String)> {
    let help = (path.0.len() == 1).then_some(&HELP);
    let known = Flags::new(path.local_flags().chain(path.inherited_flags()).chain(help));
    let mut args = args.iter().enumerate();
    while let Some((at, arg)) = args.next() {
        let text = String::from_utf8_lossy(arg);
        let flag = match text.as_bytes() {
            b"--" => return None,
            [b'-', ..] if text.contains('=') => continue,
            [b'-', b'-', ..] => known.find(&text[2..]),
            [b'-', letter] => known.find_short(char::from(*letter)),
            [] | [b'-', ..] => continue,
            _ => return Some((at, text.into_owned())),
        };
        // As in etcd, an unknown flag has a value.
        if flag.is_none_or(|flag| flag.kind != FlagKind::Bool) {
            args.next();
        }
    }
    None
}

fn child(parent: &Command, word: &str) -> Option<&'static Command> {
    if let Some(exact) = parent.children.iter().find(|child| child.name == word) {
        return Some(exact);
    }
    let mut matching = parent
        .children
        .iter()
        .filter(|child| !child.hidden && !child.beyond && child.name.starts_with(word));
    match (matching.next(), matching.next()) {
        (Some(only), None) => Some(only),
        _ => None,
    }
}

fn unknown(root: &Command, word: &str) -> UsageError {
    let lower = word.to_lowercase();
    let similar = root
        .children
        .iter()
        .filter(|child| !child.hidden && !child.beyond)
        .filter(|child| child.name.starts_with(&lower) || levenshtein(&lower, child.name) <= 2)
        .map(|child| child.name);
    UsageError::UnknownCommand {
        word: word.to_owned(),
        program: root.name,
        similar: similar.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Flag;
    use super::*;

    static ADD: Command = Command {
        name: "add",
        ..Command::NEW
    };
    static MEMBER: Command = Command {
        name: "member",
        children: &[&ADD],
        ..Command::NEW
    };
    static METER: Command = Command {
        name: "meter",
        beyond: true,
        ..Command::NEW
    };
    static MOVE: Command = Command {
        name: "move-leader",
        ..Command::NEW
    };
    static GET: Command = Command {
        name: "get",
        ..Command::NEW
    };
    static ROOT: Command = Command {
        name: "ctl",
        children: &[&GET, &MEMBER, &MOVE, &METER],
        persistent: &[Flag::text("user", "").short('u'), Flag::bool("hex", "")],
        ..Command::NEW
    };

    fn found(line: &str) -> Result<(String, Vec<String>), UsageError> {
        let args: Vec<Arg> = line
            .split(' ')
            .map(|word| word.as_bytes().to_vec())
            .collect();
        let (path, rest) = find(&ROOT, &args)?;
        let rest = rest
            .into_iter()
            .map(|arg| String::from_utf8(arg).unwrap())
            .collect();
        Ok((path.text(), rest))
    }

    #[test]
    fn names_and_unambiguous_prefixes_among_flags() {
        let text = |words: &[&str]| {
            words
                .iter()
                .map(|word| (*word).to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(found("me a x"), Ok(("ctl member add".into(), text(&["x"]))));
        assert_eq!(
            found("--user get member --hex add get"),
            Ok((
                "ctl member add".into(),
                text(&["--user", "get", "--hex", "get"])
            ))
        );
        assert_eq!(
            found("member bogus"),
            Ok(("ctl member".into(), text(&["bogus"])))
        );
        assert_eq!(found("meter"), Ok(("ctl meter".into(), text(&[]))));
        assert_eq!(found("-- get"), Ok(("ctl".into(), text(&["--", "get"]))));
    }

    #[test]
    fn an_unknown_command_comes_with_suggestions() {
        assert_eq!(
            found("xyzzy").unwrap_err().to_string(),
            "unknown command \"xyzzy\" for \"ctl\""
        );
        assert_eq!(
            found("m").unwrap_err().to_string(),
            "unknown command \"m\" for \"ctl\"\n\nDid you mean this?\n\tmember\n\tmove-leader\n"
        );
        assert_eq!(
            found("gett").unwrap_err().to_string(),
            "unknown command \"gett\" for \"ctl\"\n\nDid you mean this?\n\tget\n"
        );
    }
}
