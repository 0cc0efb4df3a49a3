//! Runs a command-line program: from the arguments of the process to an exit code.

use super::exit::Failure;
use super::output::{eprint, say};
use super::{Arg, Command, Invocation, Path, Program, UsageError, complete, find, help};
use std::io::{IsTerminal, Write};
use std::os::unix::ffi::OsStringExt;

impl Program {
    /// Runs the program with the arguments of the process; returns the exit code.
    pub fn main(&'static self) -> u8 {
        etcd_base::process::ignore_stray_signals();
        etcd_base::threads::exit_on_failed_start();
        let argv: Vec<Arg> = std::env::args_os().map(OsStringExt::into_vec).collect();
        match self.run(argv) {
            Ok(()) => 0,
            Err(failure) => {
                // If stdout is closed, there is nowhere left to report it.
                let _ = std::io::stdout().flush();
                if let Some(message) = &failure.message {
                    eprint(format_args!("Error: {message}"));
                    if std::io::stderr().is_terminal()
                        && let Some(hint) = (self.hint)(message)
                    {
                        eprint(format_args!("hint: {hint}"));
                    }
                }
                failure.code
            }
        }
    }

    /// Runs the program with the given arguments, program name first.
    pub fn run(&'static self, argv: Vec<Arg>) -> Result<(), Failure> {
        let args = argv.get(1..).unwrap_or_default();
        if let [first, words @ ..] = args
            && let b"__complete" | b"__completeNoDesc" = first.as_slice()
        {
            let completions = complete::complete(self.root, words, first == b"__complete");
            eprint(completions.stderr.trim_end());
            return say(completions.stdout.trim_end());
        }
        let (path, rest) = find::find(self.root, args).map_err(|unknown| {
            let usage = format!("Run '{} --help' for usage.", self.root.name);
            self.mistake(&unknown.to_string(), &usage)
        })?;
        let mut flags = path.flags();
        let args = flags
            .parse(&rest)
            .map_err(|error| self.misused(&path, &error.to_string()))?;
        let command = path.command();
        let Some(run) = command.run.filter(|_| !flags.bool("help")) else {
            return self.print_help(&path);
        };
        if !command.choices.is_empty() {
            check_choice(&path, &args).map_err(|error| self.misused(&path, &error.to_string()))?;
        }
        if let Some(warning) = flags.ignored() {
            eprint(format!("Warning: {warning}"));
        }
        let invocation = Invocation {
            program: self,
            path,
            flags,
            args,
            argv,
        };
        let mut builder = if command.has_worker_thread {
            tokio::runtime::Builder::new_multi_thread()
        } else {
            tokio::runtime::Builder::new_current_thread()
        };
        let runtime = builder
            .worker_threads(1)
            .enable_all()
            .build()
            .map_err(etcd_base::threads::cannot_start)
            .map_err(Failure::error)?;
        let result = runtime.block_on(run(invocation));
        // Connections need no graceful close, and a thread blocked on standard input would never
        // return.
        runtime.shutdown_background();
        result
    }

    fn misused(&self, path: &Path, message: &str) -> Failure {
        self.mistake(message, &help::usage(path, help::HelpReader::Script))
    }

    fn mistake(&self, message: &str, usage: &str) -> Failure {
        let again = if self.repeats_mistakes {
            format!("\nError: {message}")
        } else {
            String::new()
        };
        Failure::error(format!("{message}\n{usage}{again}"))
    }

    fn print_help(&self, path: &Path) -> Result<(), Failure> {
        // Requested help is read by a person, even through a pager.
        let text = if self.help_with_text {
            help::help(path, help::HelpReader::Person)
        } else {
            help::usage(path, help::HelpReader::Person)
        };
        say(format!("{text}{}", self.footer).trim_end())
    }
}

impl Invocation {
    /// Reports incorrect usage together with the usage text.
    pub fn misused(&self, message: &str) -> Failure {
        self.program.misused(&self.path, message)
    }

    /// Rejects a call that lacks required flags.
    pub fn require_flags(&self, names: &[&str]) -> Result<(), Failure> {
        let missing = names.iter().filter(|name| !self.flags.is_given(name));
        let missing: Vec<_> = missing.map(|name| format!("{name:?}")).collect();
        if missing.is_empty() {
            Ok(())
        } else {
            Err(self.misused(&format!("required flag(s) {} not set", missing.join(", "))))
        }
    }
}

pub static HELP: Command = Command {
    name: "help",
    usage: "[command]",
    group: super::groups::UTILITY,
    short: "Shows help for a command",
    run: Some(|invocation| Box::pin(explain(invocation))),
    ..Command::NEW
};

async fn explain(invocation: Invocation) -> Result<(), Failure> {
    let program = invocation.program;
    match find::find(program.root, &invocation.args) {
        Ok((path, _)) => program.print_help(&path),
        Err(_) => {
            let topics = (0..invocation.args.len()).map(|at| format!("`{}`", invocation.text(at)));
            let topics = topics.collect::<Vec<_>>().join(" ");
            eprint(format_args!("Unknown help topic [{topics}]"));
            eprint(help::usage(&Path(vec![program.root]), help::HelpReader::Script).trim_end());
            Ok(())
        }
    }
}

fn check_choice(path: &Path, args: &[Arg]) -> Result<(), UsageError> {
    let [choice] = args else {
        return Err(UsageError::ChoiceCount(args.len()));
    };
    let mut choices = path.command().choices.iter();
    if choices.any(|known| known.as_bytes() == choice) {
        return Ok(());
    }
    Err(UsageError::UnknownChoice {
        choice: choice.clone(),
        command: path.text(),
    })
}
