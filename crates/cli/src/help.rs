//! Help and usage texts in cobra's layout.

use super::flags::HELP;
use super::{Command, Flag, FlagKind, Path};

/// Minimum width of the command column.
const NAME_WIDTH_MIN: usize = 11;

/// Who reads a text. Commands and flags that etcd does not have are left out of output that scripts
/// may compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HelpReader {
    /// Someone at a terminal.
    Person,
    /// A program.
    Script,
}

/// The output of `--help`.
pub fn help(path: &Path, reader: HelpReader) -> String {
    let command = path.command();
    let head = if command.long.is_empty() {
        command.short
    } else {
        command.long
    };
    match head.trim_end() {
        "" => usage(path, reader),
        head => format!("{head}\n\n{}", usage(path, reader)),
    }
}

/// The usage text printed after an error.
pub fn usage(path: &Path, reader: HelpReader) -> String {
    let command = path.command();
    let name = path.text();
    let mut out = "Usage:".to_owned();
    if command.run.is_some() {
        let flags = if command.choices.is_empty() {
            "[flags]"
        } else {
            ""
        };
        let words = [name.as_str(), command.usage, flags];
        let words: Vec<_> = words.into_iter().filter(|word| !word.is_empty()).collect();
        out.push_str(&format!("\n  {}", words.join(" ")));
    }
    if !command.children.is_empty() {
        out.push_str(&format!("\n  {name} [command]"));
    }
    if !command.examples.is_empty() {
        out.push_str(&format!("\n\nExamples:\n{}", command.examples));
    }
    if !command.children.is_empty() {
        out.push_str(&commands(command, reader));
    }
    let local = path
        .local_flags()
        .chain((path.0.len() > 1).then_some(&HELP));
    let shown = |flag: &&Flag| !flag.hidden && (!flag.beyond || reader == HelpReader::Person);
    let local = flag_usages(local.filter(shown));
    if !local.is_empty() {
        out.push_str(&format!("\n\nFlags:\n{}", local.trim_end()));
    }
    let inherited = flag_usages(path.inherited_flags().filter(shown));
    if !inherited.is_empty() {
        out.push_str(&format!("\n\nGlobal Flags:\n{}", inherited.trim_end()));
    }
    if !command.children.is_empty() {
        out.push_str(&format!(
            "\n\nUse \"{name} [command] --help\" for more information about a command."
        ));
    }
    out.push('\n');
    out
}

/// The listed subcommands, sorted by name.
pub(crate) fn listed_children(command: &Command, reader: HelpReader) -> Vec<&'static Command> {
    let shown =
        |child: &&&Command| !child.hidden && (!child.beyond || reader == HelpReader::Person);
    let mut children: Vec<_> = command.children.iter().filter(shown).copied().collect();
    children.sort_by_key(|child| child.name);
    children
}

fn commands(command: &Command, reader: HelpReader) -> String {
    let children = listed_children(command, reader);
    let widths = children.iter().map(|child| child.name.len());
    let width = widths.max().unwrap_or_default().max(NAME_WIDTH_MIN);
    let section = |title: &str, is_in: &dyn Fn(&Command) -> bool| {
        let children = children.iter().filter(|child| is_in(child));
        let line = |child: &&Command| format!("\n  {:width$} {}", child.name, child.short);
        format!("\n\n{title}{}", children.map(line).collect::<String>())
    };
    if command.groups.is_empty() {
        return section("Available Commands:", &|_| true);
    }
    let groups = command.groups.iter();
    let groups =
        groups.map(|title| section(title, &|child| !child.beyond && child.group == *title));
    let mut text: String = groups.collect();
    if children.iter().any(|child| child.beyond) {
        text += &section("Extensions to etcd", &|child| child.beyond);
    }
    text
}

/// One line per flag, sorted by name.
pub fn flag_usages(flags: impl Iterator<Item = &'static Flag>) -> String {
    let mut flags: Vec<_> = flags.collect();
    flags.sort_by_key(|flag| flag.name);
    let heads: Vec<_> = flags.iter().map(|flag| flag_head(flag)).collect();
    let width = heads.iter().map(String::len).max().unwrap_or_default();
    let line = |(flag, head): (&&Flag, &String)| {
        format!("{head:width$}   {}{}\n", flag.help, default_note(flag))
    };
    flags.iter().zip(&heads).map(line).collect()
}

fn flag_head(flag: &Flag) -> String {
    let short = match flag.short {
        Some(letter) => format!("  -{letter}, "),
        None => "      ".to_owned(),
    };
    let head = format!("{short}--{} {}", flag.name, flag.kind.name());
    head.trim_end().to_owned()
}

fn default_note(flag: &Flag) -> String {
    match (flag.kind, flag.default) {
        (_, "") | (FlagKind::Bool, "false") | (FlagKind::Int | FlagKind::Uint, "0") => {
            String::new()
        }
        (FlagKind::Text, text) => format!(" (default {text:?})"),
        (FlagKind::List, list) => format!(" (default [{list}])"),
        (_, value) => format!(" (default {value})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static CHILD: Command = Command {
        name: "child",
        usage: "<x>",
        short: "a child",
        flags: &[
            Flag::int("limit", "at most").or("7"),
            Flag::text("out", "where").short('o'),
            Flag::bool("tree", "as a tree").beyond(),
        ],
        run: Some(|_| Box::pin(async { Ok(()) })),
        ..Command::NEW
    };
    static ROOT: Command = Command {
        name: "ctl",
        short: "a program",
        children: &[&CHILD],
        persistent: &[
            Flag::bool("cluster", "all of them"),
            Flag {
                hidden: true,
                ..Flag::text("x", "")
            },
        ],
        ..Command::NEW
    };

    #[test]
    fn extensions_appear_only_in_interactive_help() {
        let path = Path(vec![&ROOT, &CHILD]);
        assert!(!usage(&path, HelpReader::Script).contains("--tree"));
        assert!(usage(&path, HelpReader::Person).contains("--tree"));
    }

    #[test]
    fn the_layout_matches_cobra() {
        assert_eq!(
            help(&Path(vec![&ROOT, &CHILD]), HelpReader::Script),
            "a child\n\nUsage:\n  ctl child <x> [flags]\n\nFlags:\n  \
             -h, --help         help for this command\n      \
                 --limit int    at most (default 7)\n  \
             -o, --out string   where\n\nGlobal Flags:\n      --cluster   all of them\n"
        );
        assert_eq!(
            usage(&Path(vec![&ROOT]), HelpReader::Script),
            "Usage:\n  ctl [command]\n\nAvailable Commands:\n  child       a child\n\nFlags:\n      \
             --cluster   all of them\n\n\
             Use \"ctl [command] --help\" for more information about a command.\n"
        );
    }
}
