//! `etcd config …`: checks and shows a configuration without starting a member. `etcd discovery …`
//! reads one the same way.
//!
//! Exit status of `check`: 0 a member would start, 78 it would not or would leave its keys behind,
//! 2 invalid command line, 1 an input file cannot be read.

use std::path::PathBuf;

use clap::Parser;

use super::commands::{
    ConfigCommand, DiscoveryCommand, DiscoveryTask, Form, Input, MemberInput, SampleFormat, Task,
};
use super::environment::{DEFAULT_PREFIX, FOREIGN};
use super::exit::{Done, EXIT_FAILURE, EXIT_USAGE};
use super::failure::{Misconfiguration, usage_problem};
use super::gather::{file_path, gather};
use super::model::Config;
use super::options::{Group, Opt};
use super::report::{Report, Shown};
use super::sample::Description;
use super::settings::{Origin, Setting, Settings};
use super::sources::Sources;
use super::table::OPTIONS;
use super::unit::{self, Unit, UnitError};
use super::value::Kind;
use super::{command_line, sample};
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};
use etcd_platform::logging::{Level, Line};

/// Reads `etcd discovery check …`: returns what the member would read, and warnings for standard
/// error.
pub(super) fn discovery<'a>(sources: &Sources<'a>) -> Result<(Sources<'a>, String), Done> {
    let words = sources.words.iter().skip(1);
    let command = DiscoveryCommand::try_parse_from(words).map_err(|error| not_run(&error))?;
    let DiscoveryTask::Check(input) = command.task;
    let given = MemberSources::read(sources, &input, Unit::load);
    let given = given.map_err(|reason| Done::failed(EXIT_FAILURE, reason))?;
    let warnings = given.warnings();
    Ok((given.sources, warnings))
}

/// clap's output if it does not return arguments: an error, or help.
fn not_run(error: &clap::Error) -> Done {
    if error.use_stderr() {
        Done {
            stderr: error.to_string(),
            exit_code: EXIT_USAGE,
            ..Done::default()
        }
    } else {
        Done::printed(error.to_string())
    }
}

/// What is left to do for `etcd config …`.
pub(super) enum Inspected {
    Check(Box<Check>),
    Describe(Description),
    Done(Done),
}

/// Reads `etcd config …` and does what needs nothing but the configuration.
pub(super) fn run(sources: &Sources<'_>) -> Inspected {
    let words = sources.words.iter().skip(1);
    let command = match ConfigCommand::try_parse_from(words) {
        Ok(command) => command,
        Err(error) => return Inspected::Done(not_run(&error)),
    };
    Inspected::Done(match command.task {
        Task::Check {
            hardened,
            packaged,
            new_data_dir,
            input,
        } => {
            let load: UnitLoader = match (hardened, packaged) {
                (true, _) => Unit::load_hardened,
                (_, true) => Unit::load_replacement,
                _ => Unit::load,
            };
            match MemberSources::read(sources, &input.member, load) {
                Ok(given) => {
                    let mut check = Check {
                        replaced_unit: input.member.unit.filter(|_| packaged),
                        new_data_dir,
                        ..Check::of(given, input.write_out, hardened)
                    };
                    if let (Some(name), Some(unit)) = (&check.replaced_unit, &check.unit)
                        && let Ok(replaced) = Unit::load(name, sources)
                    {
                        let lost = unit.lost_from(&replaced, sources);
                        check.report.problems.extend(lost);
                    }
                    return Inspected::Check(Box::new(check));
                }
                Err(reason) => Done::failed(EXIT_FAILURE, reason),
            }
        }
        Task::Show {
            origin,
            changed,
            input,
        } => examined(sources, &input, |report| {
            let values = report
                .values
                .iter()
                .filter(|shown| shown.is_changed || !changed);
            let values: Vec<&Shown> = values.collect();
            match input.write_out {
                Form::Simple => report.values_text(&values, origin),
                Form::Json => format!("{:#}\n", report.values_json(&values, origin)),
            }
        }),
        Task::Sample {
            format: SampleFormat::Env,
        } => Done::printed(sample::environment_file()),
        Task::Sample {
            format: SampleFormat::Yaml,
        } => Done::printed(sample::yaml_file()),
        Task::Completion { shell } => return Inspected::Describe(Description::Completion(shell)),
        Task::Man => return Inspected::Describe(Description::Man),
    })
}

/// A configuration that can be read, to be checked on this host: see `src/check.rs`.
#[derive(Debug)]
pub struct Check {
    /// The configuration; `None` if a member would not get further than reading it.
    pub config: Option<Config>,
    /// The unit that would run the member, if one is checked.
    pub unit: Option<Unit>,
    /// Files with settings that the unit does not read.
    pub unread_files: Vec<PathBuf>,
    /// False if a wrapper program, or a value that only systemd knows, may select another data
    /// directory.
    pub is_data_dir_known: bool,
    /// Whether the unit includes the hardening drop-in because of `--hardened`.
    pub is_hardened: bool,
    /// With `--packaged`: the running unit that `unit` would replace.
    pub replaced_unit: Option<String>,
    /// The directory of `--new-data-dir`.
    pub new_data_dir: Option<PathBuf>,
    report: Report,
    form: Form,
}

impl Check {
    fn of(given: MemberSources<'_>, form: Form, is_hardened: bool) -> Self {
        let (mut report, mut config) = match given.sources.words.get(1).map(String::as_str) {
            Some("gateway" | "grpc-proxy") if given.unit.is_some() && !is_hardened => {
                let verdict = Some("the unit runs a proxy, whose flags are not checked");
                (
                    Report {
                        verdict,
                        ..Report::default()
                    },
                    None,
                )
            }
            _ => examine(&given.sources),
        };
        report.read = given.names(&report.read);
        if let Some(config) = &mut config {
            // A unit may be given by its path, which systemctl does not accept.
            let name = given
                .unit
                .as_ref()
                .and_then(|it| it.stem.rsplit('/').next());
            config.settings.provenance.unit = name.map(str::to_owned);
        }
        if let Some(unit) = &given.unit {
            report
                .problems
                .extend(unit.misread_drop_ins.iter().cloned());
            report
                .problems
                .extend(unit.supervision_problems(&given.sources));
        } else if let Some(problem) = given.unchecked_service(config.as_ref()) {
            report.problems.insert(0, problem);
            report.verdict = Some("only the defaults were checked");
        }
        let mut unknown = given.problem();
        // Whether the drop-in fits cannot be told from a part of the settings.
        if is_hardened {
            let fix = "pass the member's real flags after --unit; if this remains the only error, the drop-in fits";
            unknown = unknown.map(|problem| problem.critical_if(true).with_fix(fix));
        }
        report.problems.splice(0..0, unknown);
        if let Some(unit) = given.unit.as_ref().filter(|_| is_hardened) {
            report.problems.extend(unit.hardening_risks());
        }
        let variables = &given.sources.variables;
        let is_explicit = config
            .as_ref()
            .is_some_and(|it| it.settings.is_explicit("data-dir"));
        let is_data_dir_known = given.unit.as_ref().is_none_or(|unit| {
            unit.unresolved(variables, |_| true).is_none()
                && (is_explicit || unit.flags(variables).is_some())
        });
        Self {
            is_data_dir_known,
            is_hardened,
            replaced_unit: None,
            new_data_dir: None,
            config,
            unit: given.unit,
            unread_files: given.unread_files,
            report,
            form,
        }
    }

    /// The output, including what was found on this host.
    pub fn finish(mut self, found: Vec<Diagnostic>) -> Done {
        self.report.problems.extend(found);
        if self.report.verdict.is_none() {
            self.report.problems.sort_by_key(Diagnostic::rank);
        }
        if self.replaced_unit.is_some() || self.new_data_dir.is_some() {
            self.report.verdict = Some(match self.report.exit_code() {
                0 => "the move can continue",
                _ => "the move must not continue",
            });
        }
        let stdout = match self.form {
            Form::Simple => self.report.problems_text(),
            Form::Json => format!("{:#}\n", self.report.problems_json()),
        };
        Done {
            stdout,
            exit_code: self.report.exit_code(),
            ..Done::default()
        }
    }
}

/// Reads the configuration `input` describes and prints what `print` makes of it.
fn examined(sources: &Sources<'_>, input: &Input, print: impl Fn(&Report) -> String) -> Done {
    let given = match MemberSources::read(sources, &input.member, Unit::load) {
        Ok(given) => given,
        Err(reason) => return Done::failed(EXIT_FAILURE, reason),
    };
    let (report, _) = examine(&given.sources);
    Done {
        stdout: print(&report),
        stderr: given.warnings(),
        exit_code: report.exit_code(),
        ..Done::default()
    }
}

type UnitLoader = fn(&str, &Sources<'_>) -> Result<Unit, UnitError>;

/// What a member would read.
struct MemberSources<'a> {
    sources: Sources<'a>,
    unit: Option<Unit>,
    unread_files: Vec<PathBuf>,
}

impl<'a> MemberSources<'a> {
    fn read(
        sources: &Sources<'a>,
        input: &MemberInput,
        load: UnitLoader,
    ) -> Result<Self, UnitError> {
        let mut given = Self {
            sources: Sources {
                words: vec!["etcd".to_owned()],
                variables: sources.variables.clone(),
                environment_files: sources.environment_files.clone(),
                ..*sources
            },
            unit: None,
            unread_files: Vec::new(),
        };
        let of = &mut given.sources;
        if let Some(name) = &input.unit {
            let unit = load(name, sources)?;
            unit.require_whole()?;
            of.variables = unit.environment(sources)?;
            of.environment_files = unit.environment_files(sources);
            of.words
                .extend(unit.flags(&of.variables).unwrap_or_default());
            given.unread_files = unit.unread_files(sources);
            given.unit = Some(unit);
        }
        for path in &input.env_file {
            unit::add_file(path, &mut of.variables, sources)?;
            of.environment_files.push(path.clone());
        }
        of.words.extend(input.flags.iter().cloned());
        Ok(given)
    }

    /// Everything that was read, in order. The YAML file comes last.
    fn names(&self, yaml_file: &[String]) -> Vec<String> {
        let mut names = match &self.unit {
            Some(unit) if unit.paths.is_empty() => vec!["the packaged etcd.service".to_owned()],
            Some(_) => Vec::new(),
            None => vec!["the flags and the environment of this command".to_owned()],
        };
        let files = self.unit.iter().flat_map(|unit| &unit.paths);
        let files = files.chain(&self.sources.environment_files);
        names.extend(files.map(|path| path.display().to_string()));
        [&names, yaml_file].concat()
    }

    /// A check without any setting was probably meant for the service, if that has settings.
    fn unchecked_service(&self, config: Option<&Config>) -> Option<Diagnostic> {
        let sources = &self.sources;
        let is_set = |row: &Setting| row.is_set;
        if config?.settings.rows().iter().any(is_set) || !sources.environment_files.is_empty() {
            return None;
        }
        let file = Unit::load("etcd", sources)
            .ok()?
            .environment_files(sources)
            .pop()?;
        Some(
            Diagnostic::warning(
                Code::NotChecked,
                format!(
                    "the settings of etcd.service, in {}, were not read",
                    file.display()
                ),
            )
            .with_fix(Fix::run(&["etcd", "config", "check", "--unit"])),
        )
    }

    /// For commands whose output has no place for problems.
    fn warnings(&self) -> String {
        let unit = self.unit.as_ref();
        let unresolved = unit.and_then(|it| it.unresolved(&self.sources.variables, |_| true));
        unresolved.map_or_else(String::new, |what| format!("warning: {what}\n"))
    }

    /// What cannot be known about the unit.
    fn problem(&self) -> Option<Diagnostic> {
        let unit = self.unit.as_ref()?;
        if let Some(what) = unit.unresolved(&self.sources.variables, |_| true) {
            return Some(
                Diagnostic::warning(
                    Code::NotChecked,
                    format!("{what}, so the member's settings may differ"),
                )
                .with_fix("write the value itself in the unit"),
            );
        }
        let is_hidden = unit.flags(&self.sources.variables).is_none();
        is_hidden.then(|| {
            Diagnostic::warning(
                Code::NotChecked,
                "the unit starts etcd through a wrapper program, so etcd's flags are not checked",
            )
            .with_fix("pass etcd's flags after --unit")
        })
    }
}

pub(super) fn examine(sources: &Sources<'_>) -> (Report, Option<Config>) {
    let mut settings = Settings::defaults();
    let words = sources.words.get(1..).unwrap_or_default();
    let positional = match command_line::read(words, &mut settings) {
        Ok(command_line::Words::Flags(positional)) => positional,
        Ok(command_line::Words::Help) => None,
        Err(reason) => {
            let report = Report {
                problems: vec![usage_problem(&reason, sources)],
                is_usage: true,
                ..Report::default()
            };
            return (report, None);
        }
    };
    let mut problems = ignored(sources, &settings);
    if let Some(word) = positional {
        problems.push(Misconfiguration::Positional(word).problem(&settings));
    }
    let mut notes = Vec::new();
    let mut raw = gather(sources, settings, &mut notes);
    for unread in std::mem::take(&mut raw.failures) {
        problems.push(unread.problem(&raw.settings));
    }
    let mut warnings = warnings_in(&std::mem::take(&mut notes));
    warnings.append(&mut raw.unintended);
    let (settings, config) = match raw.resolve(sources, &mut notes) {
        Ok(config) => (config.settings.clone(), Some(config)),
        Err(rejected) => {
            let (error, settings) = *rejected;
            problems.push(error.problem(&settings));
            (settings, None)
        }
    };
    let config = config.filter(|_| !problems.iter().any(Diagnostic::is_critical));
    problems.extend(warnings);
    problems.extend(warnings_in(&notes));
    let report = Report {
        values: shown(&settings),
        problems,
        read: Vec::from_iter(
            settings
                .provenance
                .yaml_file
                .map(|path| path.display().to_string()),
        ),
        ..Report::default()
    };
    (report, config)
}

fn warnings_in(notes: &[Line]) -> Vec<Diagnostic> {
    let warnings = notes.iter().filter(|line| line.level >= Level::Warn);
    warnings
        .map(|line| Diagnostic::of_line(Code::IneffectiveSetting, line))
        .collect()
}

/// Settings that are ignored: all others if there is a configuration file, and flags without
/// effect.
fn ignored(sources: &Sources<'_>, flags: &Settings) -> Vec<Diagnostic> {
    let path = file_path(sources, flags);
    let beside = format!("only the file {path} is used");
    let mut problems = Vec::new();
    for (option, row) in OPTIONS
        .iter()
        .zip(flags.rows())
        .filter(|(_, row)| row.is_set)
    {
        let holds = matches!(
            option.name,
            "config-file" | "raft-read-timeout" | "raft-write-timeout"
        );
        if option.kind == Kind::Ignored {
            let text = format!(
                "--{} is ignored: etcd no longer has this option",
                option.name
            );
            problems.push(Diagnostic::warning(Code::IneffectiveSetting, text));
        } else if !path.is_empty() && !holds {
            let text = format!(
                "--{}={} is ignored: {beside}",
                option.name,
                option.shown(&row.value)
            );
            problems.push(Diagnostic::warning(Code::IneffectiveSetting, text));
        }
    }
    if !path.is_empty() {
        let is_units = |name: &str| name.starts_with(DEFAULT_PREFIX) || FOREIGN.contains(&name);
        let ours =
            |name: &str| name.starts_with("ETCD_") && name != "ETCD_CONFIG_FILE" && !is_units(name);
        for (name, _) in sources.variables.iter().filter(|(name, _)| ours(name)) {
            problems.push(Diagnostic::warning(
                Code::IneffectiveSetting,
                format!("{name} is ignored: {beside}"),
            ));
        }
    }
    problems
}

fn shown(settings: &Settings) -> Vec<Shown> {
    let rows = OPTIONS.iter().zip(settings.rows());
    let listed = rows.filter(|(option, _)| option.group != Group::Hidden);
    let shown = |(option, row): (&'static Opt, &Setting)| Shown {
        option,
        value: option.shown(&row.value),
        origin: settings
            .set_by(option.name)
            .unwrap_or_else(|| "default".to_owned()),
        is_changed: row.origin != Origin::Default,
    };
    listed.map(shown).collect()
}
