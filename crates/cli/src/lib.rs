//! Command line parsing and help that behave like Go's cobra and pflag.
//!
//! clap cannot do this: scripts depend on unambiguous prefixes of command names, on pflag's rules
//! for where values may follow, and on the exact errors and help layout. Commands are therefore
//! tables that this module uses to parse arguments and print help. [`clap`] converts the same
//! tables to a `clap::Command` for man pages and completion scripts.

#![forbid(unsafe_code)]

pub mod clap;
pub mod complete;
mod error;
pub mod exit;
pub mod find;
pub mod flags;
pub mod groups;
pub mod help;
mod output;
mod plural;
mod program;

pub use error::{UsageError, ValueError};
pub use flags::{Flag, FlagKind, FlagValue, Flags, HELP};
pub use output::{emit, eprint, say};
pub use plural::counted;
pub use program::HELP as HELP_COMMAND;

use exit::Failure;
use std::ops::RangeBounds;
use std::pin::Pin;

/// Arguments are bytes: keys and values need not be valid UTF-8.
pub type Arg = Vec<u8>;

/// A command, or the program itself.
pub struct Command {
    pub name: &'static str,
    /// The text after the name in its usage line.
    pub usage: &'static str,
    /// The heading under which the parent's help lists it.
    pub group: &'static str,
    /// One-line description.
    pub short: &'static str,
    /// First paragraph of its help; [`Command::short`] if empty.
    pub long: &'static str,
    /// Examples, indented.
    pub examples: &'static str,
    pub flags: &'static [Flag],
    /// Flags of this command and its subcommands.
    pub persistent: &'static [Flag],
    /// Subcommands in registration order.
    pub children: &'static [&'static Command],
    /// Headings under which its subcommands are listed.
    pub groups: &'static [&'static str],
    /// `None`: prints help.
    pub run: Option<Run>,
    /// Takes exactly one of these arguments; empty: it checks its arguments itself.
    pub choices: &'static [&'static str],
    /// Not listed anywhere.
    pub hidden: bool,
    /// A command that etcd does not have. It must be called by its full name, so that abbreviations
    /// that work with etcd's program stay unambiguous, and is listed only in interactive help.
    pub beyond: bool,
    /// Its tasks run on a thread of their own, so that they go on while it is blocked on its
    /// output.
    pub has_worker_thread: bool,
}

pub type Run = fn(Invocation) -> Pin<Box<dyn Future<Output = Result<(), Failure>>>>;

impl Command {
    /// A template for command definitions.
    pub const NEW: Self = Self {
        name: "",
        usage: "",
        group: "",
        short: "",
        long: "",
        examples: "",
        flags: &[],
        persistent: &[],
        children: &[],
        groups: &[],
        run: None,
        choices: &[],
        hidden: false,
        beyond: false,
        has_worker_thread: false,
    };
}

/// A path in the command tree, from the program down to a command.
#[derive(Clone)]
pub struct Path(pub Vec<&'static Command>);

impl Path {
    /// The program.
    pub fn root(&self) -> &'static Command {
        self.0[0]
    }

    /// The command at the end of the path.
    pub fn command(&self) -> &'static Command {
        self.0[self.0.len() - 1]
    }

    /// For example `etcdctl member add`.
    pub fn text(&self) -> String {
        let names: Vec<_> = self.0.iter().map(|command| command.name).collect();
        names.join(" ")
    }

    /// All flags of the command.
    pub fn flags(&self) -> Flags {
        let mut flags = Flags::new(
            self.local_flags()
                .chain(self.inherited_flags())
                .chain([&HELP]),
        );
        let commands = self.0.iter().skip_while(|command| !command.beyond);
        let beyond = commands.flat_map(|command| command.flags.iter().chain(command.persistent));
        flags.beyond = beyond.map(|flag| flag.name).collect();
        flags
    }

    /// Flags of the command itself, without `--help`.
    pub fn local_flags(&self) -> impl Iterator<Item = &'static Flag> + Clone {
        let command = self.command();
        command.flags.iter().chain(command.persistent)
    }

    /// Flags inherited from parent commands.
    pub fn inherited_flags(&self) -> impl Iterator<Item = &'static Flag> + Clone + '_ {
        self.0[..self.0.len() - 1]
            .iter()
            .flat_map(|command| command.persistent)
    }
}

/// A program and the details in which `etcdctl` and `etcdutl` differ.
pub struct Program {
    /// The root of its command tree.
    pub root: &'static Command,
    /// Whether help includes a command's description besides its usage.
    pub help_with_text: bool,
    /// The line below every help text; may be empty.
    pub footer: &'static str,
    /// Advice for people on an error message.
    pub hint: fn(&str) -> Option<&'static str>,
    /// Whether an error is repeated below the usage printed for it.
    pub repeats_mistakes: bool,
    /// The program to which some of its commands delegate.
    pub companion: Option<&'static Program>,
}

/// One invocation of a command.
pub struct Invocation {
    pub program: &'static Program,
    pub path: Path,
    pub flags: Flags,
    /// The remaining arguments.
    pub args: Vec<Arg>,
    /// The whole command line, for commands that parse it again.
    pub argv: Vec<Arg>,
}

impl Invocation {
    /// Fails with this message unless the number of arguments is in the range.
    pub fn takes(
        &self,
        count: impl RangeBounds<usize>,
        otherwise: impl std::fmt::Display,
    ) -> Result<(), Failure> {
        if count.contains(&self.args.len()) {
            Ok(())
        } else {
            Err(Failure::args(otherwise))
        }
    }

    /// An argument as text.
    pub fn text(&self, index: usize) -> String {
        let arg = self.args.get(index).map_or(&[][..], Vec::as_slice);
        String::from_utf8_lossy(arg).into_owned()
    }
}
