//! Converts the command tables to `clap::Command`, for generating man pages and completion scripts.

use super::{Command, Flag, FlagKind};
use clap::builder::PossibleValuesParser;

pub fn to_clap(command: &Command) -> clap::Command {
    let mut out = clap::Command::new(command.name)
        .about(command.short)
        .disable_help_subcommand(true);
    if !command.long.is_empty() {
        out = out.long_about(command.long.trim_end());
    }
    if !command.examples.is_empty() {
        out = out.after_help(format!("Examples:\n{}", command.examples));
    }
    if command.run.is_some() && command.choices.is_empty() {
        out = out.override_usage(format!("{} {} [flags]", command.name, command.usage));
        out = out.arg(clap::Arg::new("argument").num_args(0..).hide(true));
    }
    if !command.choices.is_empty() {
        let choices = PossibleValuesParser::new(command.choices);
        out = out.arg(clap::Arg::new("argument").value_parser(choices));
    }
    // clap adds its own.
    let own = command.flags.iter().filter(|flag| flag.name != "help");
    let inherited = command.persistent.iter().map(|flag| arg(flag, true));
    let children = command.children.iter().filter(|child| !child.hidden);
    out.args(own.map(|flag| arg(flag, false)))
        .args(inherited)
        .subcommands(children.map(|child| to_clap(child)))
}

fn arg(flag: &Flag, global: bool) -> clap::Arg {
    let mut arg = clap::Arg::new(flag.name)
        .long(flag.name)
        .aliases(flag.alias)
        .help(flag.help)
        .global(global);
    if let Some(letter) = flag.short {
        arg = arg.short(letter);
    }
    if !flag.default.is_empty() {
        arg = arg.default_value(flag.default);
    }
    if flag.kind == FlagKind::Bool {
        // `--flag=false` is fine, `--flag false` is not.
        return arg
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_parser(["true", "false"]);
    }
    if !flag.values.is_empty() {
        arg = arg.value_parser(PossibleValuesParser::new(flag.values));
    }
    arg.num_args(1).value_name(flag.kind.name())
}
