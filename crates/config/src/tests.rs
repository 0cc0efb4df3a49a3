//! Compares the option table with etcd's own list, and runs golden scripts of whole configurations.
//!
//! Each block of a script is one configuration: `env`, `file` and `host` set up the environment,
//! `etcd` starts a member in it, `config` inspects it. The error texts are those of etcd 3.7.1 for
//! the same input.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use goldenscript::{Argument, Block, Command, Context};
use nix::errno::Errno;
use proptest::prelude::*;

mod compatibility;

use super::options::Group;
use super::settings::Origin;
use super::table::OPTIONS;
use super::value::Kind;
use super::*;
use etcd_platform::logging::Level;

/// The table has etcd's flags, with the same types, defaults, variables and order.
#[test]
fn the_option_table_matches_upstream() {
    let golden = include_str!("testdata/flags.txt");
    let mut ours = OPTIONS
        .iter()
        .filter(|option| option.on_command_line && !option.beyond && !option.support.is_legacy());
    for line in golden.lines().filter(|line| !line.starts_with('#')) {
        let [name, kind, default, variable] =
            line.split(" | ").collect::<Vec<_>>().try_into().unwrap();
        if kind == "not registered" {
            continue;
        }
        let option = ours.next().unwrap();
        assert_eq!(option.name, name);
        assert_eq!(option.kind.name(), kind, "{name}");
        assert_eq!(option.variable(), variable, "{name}");
        let unquoted = default.trim_matches('\'');
        let no_value = option.kind.initial(unquoted) == option.kind.initial("");
        // etcd admits every web page.
        let unquoted = if name == "cors" { "" } else { unquoted };
        if default != "-" && !(no_value && option.shown_default() == "0") {
            assert_eq!(option.shown_default(), unquoted, "{name}");
        }
    }
    assert_eq!(ours.next().map(|option| option.name), None);
}

#[test]
fn defaults_are_values_of_their_kind() {
    for option in OPTIONS.iter().filter(|option| option.kind != Kind::Ignored) {
        let value = option.default_value();
        let text = value.to_string();
        let again = option.kind.initial(&text);
        assert_eq!(again, value, "{}", option.name);
        if !option.default.is_empty() {
            assert!(
                option.kind.parse(option.default, &value).is_ok(),
                "{}",
                option.name
            );
        }
    }
}

#[test]
fn samples_are_the_generated_ones() {
    let env = include_str!("../../../config/etcd.conf");
    let yaml = include_str!("../../../config/etcd.conf.yml");
    let hint = "run: etcd config sample --format=env > config/etcd.conf (yaml: etcd.conf.yml)";
    assert!(env == sample::environment_file(), "{hint}");
    assert!(yaml == sample::yaml_file(), "{hint}");
}

/// With every option uncommented, both samples contain only defaults.
#[test]
fn samples_contain_the_defaults() {
    let is_setting = |text: &str| {
        let key = text
            .trim_start()
            .split([':', '='])
            .next()
            .unwrap_or_default();
        let indent = text.len() - text.trim_start().len();
        indent.is_multiple_of(2) && key.len() < text.trim_start().len() && !key.contains([' ', '#'])
    };
    let uncomment = |text: &str| {
        let lines = text.lines().map(|line| match line.strip_prefix('#') {
            Some(rest) if is_setting(rest) => rest,
            _ => line,
        });
        lines.collect::<Vec<_>>().join("\n")
    };
    let env = uncomment(&sample::environment_file());
    let assignments = environment_file::parse(env.as_bytes()).unwrap().assignments;
    assert!(assignments.len() > 100);
    let mut settings = Settings::defaults();
    let variables = assignments.into_iter().map(|a| (a.name, a.value)).collect();
    assert_eq!(
        environment::apply(&variables, &mut settings, &mut Vec::new()),
        []
    );
    let yaml = uncomment(&sample::yaml_file());
    let mut from_file = Settings::defaults();
    let mut notes = Vec::new();
    file::read(
        Path::new("sample"),
        yaml.as_bytes(),
        &mut from_file,
        &mut notes,
    )
    .unwrap();
    assert!(notes.is_empty(), "{:?}", notes[0]);
    let rows = OPTIONS.iter().zip(settings.rows()).zip(from_file.rows());
    for ((option, variable), key) in rows.filter(|((o, _), _)| o.group != Group::Hidden) {
        assert_eq!(variable.value, option.default_value(), "{}", option.name);
        if option.name != "v2-deprecation" {
            assert_eq!(key.value, option.default_value(), "{}", option.name); // where "" is a value
        }
        assert_eq!(key.is_set, option.file_path().is_some(), "{}", option.name);
        let set = option.on_command_line && !option.default.is_empty();
        assert!(variable.is_set == set, "{}", option.name);
    }
}

#[test]
fn the_startup_line_has_the_upstream_fields() {
    let surroundings = Surroundings::default();
    let words = ["etcd", "--name=a", "--auto-compaction-retention=5"].map(str::to_owned);
    let Start::Run(run) = surroundings.with(words.to_vec(), start) else {
        panic!("no start")
    };
    let text = run.config.settings.startup_line(false, "").to_string();
    let names: Vec<&str> = include_str!("testdata/startup-line.txt").lines().collect();
    let ours: Vec<&str> = text
        .trim_start_matches("starting an etcd server ")
        .split(' ')
        .filter_map(|field| field.split_once('=').map(|(name, _)| name))
        .collect();
    assert_eq!(ours, names);
    for part in [
        "member-dir=a.etcd/member",
        "initial-cluster=a=http://localhost:2380",
        "quota-backend-bytes=2147483648",
        "auto-compaction-retention=5h0m0s",
    ] {
        assert!(text.contains(part), "{part}");
    }
    let restarted = run.config.settings.startup_line(true, "").to_string();
    assert!(restarted.contains("initial-cluster=\"\"") && restarted.contains("token=\"\""));
}

/// Values such that every option accepts one that is not its default.
const VALUES: [&str; 25] = [
    "member",
    "3.5",
    "proxy",
    "true",
    "false",
    "7",
    "2000",
    "7s",
    "x",
    "a,b",
    "http://127.0.0.1:7",
    "127.0.0.1",
    "b=http://localhost:2380",
    "existing",
    "gone",
    "revision",
    "extensive",
    "debug",
    "console",
    "TLS1.3",
    "LeaseCheckpoint=true",
    "simple,x",
    "stdout",
    "/x",
    r#"{"maxsize": 7}"#,
];

/// Options that only have an effect together with another.
const COMPANIONS: [(&str, &[(&str, &str)]); 2] = [
    (
        "log-rotation-config-json",
        &[("enable-log-rotation", "true"), ("log-outputs", "/x")],
    ),
    ("enable-log-rotation", &[("log-outputs", "/x")]),
];

/// Every option either changes the configuration or is mentioned in a log line at startup. Whether
/// the program reads the configuration is checked by the compiler, which rejects unread fields.
#[test]
fn every_option_has_an_effect_or_logs_that_it_has_none() {
    let started = |given: &[(&'static str, &str)]| {
        let mut settings = Settings::defaults();
        for (name, text) in given {
            let at = table::position(name).unwrap();
            let value = OPTIONS[at]
                .kind
                .parse(text, &settings.get(name).value)
                .ok()?;
            settings.set(at, value, Origin::Flag);
        }
        let shown = settings.clone();
        let mut notes = Vec::new();
        let host = || None;
        let config = resolve::resolve(settings, None, &[], &host, &mut notes);
        let notes: String = notes.iter().map(Line::to_string).collect();
        // Parts that all options change are removed.
        let config = config.map(|config| Config {
            settings: Settings::defaults(),
            warnings: Vec::new(),
            ..config
        });
        Some((shown, config.map(|config| format!("{config:?}")), notes))
    };
    for option in OPTIONS
        .iter()
        .filter(|option| option.group != Group::Hidden)
    {
        let companions = COMPANIONS.iter().find(|(name, _)| *name == option.name);
        let companions = companions.map_or(&[][..], |(_, companions)| companions);
        let (_, default, _) = started(companions).unwrap();
        let matters = VALUES.iter().any(|text| {
            let given = [companions, &[(option.name, *text)]].concat();
            started(&given).is_some_and(|(settings, config, notes)| {
                let says_so = notes.contains(&format!("option={} ", option.name))
                    || notes.contains(&format!("--{} is deprecated", option.name));
                let is_default = settings.get(option.name).value == option.default_value();
                !is_default && (says_so || config != default)
            })
        });
        assert!(matters, "--{} does nothing", option.name);
    }
}

#[test]
fn the_unit_status_names_unprotected_urls() {
    let unprotected = |flags: &[&str]| {
        let words = [&["etcd", "--cert-file=c", "--key-file=k"], flags].concat();
        let words = words.into_iter().map(str::to_owned).collect();
        match Surroundings::default().with(words, start) {
            Start::Run(run) => run.config.unprotected(),
            other => panic!("{other:?}"),
        }
    };
    let open = unprotected(&["--client-cert-auth", "--trusted-ca-file=ca"]);
    assert_eq!(
        open.unwrap().text,
        "NO CLIENT AUTH at http://localhost:2379: write https:// in listen-client-urls and advertise-client-urls"
    );
    let urls = [
        "--listen-client-urls=https://127.0.0.1:1",
        "--advertise-client-urls=https://127.0.0.1:1",
    ];
    assert_eq!(unprotected(&urls), None);
}

#[test]
fn settings_that_do_not_do_what_they_say_cause_a_warning() {
    let outcome = |flags: &str| {
        let words = ["etcd"].into_iter().chain(flags.split(' '));
        described(Surroundings::default().with(words.map(str::to_owned).collect(), start))
    };
    for (flags, warning) in [
        (
            "--auto-tls --trusted-ca-file=ca",
            "--trusted-ca-file is ignored",
        ),
        (
            "--peer-auto-tls --peer-trusted-ca-file=ca",
            "instead of peer-auto-tls",
        ),
        ("--peer-client-cert-file=c", "unless both are set"),
        ("--data-dir=caf\u{fffd}", "data-dir is not UTF-8"),
    ] {
        assert!(outcome(flags).contains(warning), "{flags}");
    }
    let unset = outcome("--auto-compaction-mode=revision --auto-compaction-retention=");
    assert!(!unset.contains("is a duration"), "{unset}");
}

#[test]
fn version_has_four_lines() {
    let text = version_text();
    assert_eq!(text.lines().next(), Some("etcd Version: 3.7.5"));
    assert_eq!(text.lines().count(), 4);
    assert!(text.lines().nth(1).unwrap().starts_with("Git SHA: "));
}

#[test]
fn man_page_and_completions_know_every_flag() {
    let page = Description::Man.write(Vec::new()).stdout;
    let bash = Description::Completion(clap_complete::Shell::Bash);
    let script = bash.write(Vec::new()).stdout;
    for option in OPTIONS
        .iter()
        .filter(|o| o.group != Group::Hidden && o.on_command_line)
    {
        let escaped = option.name.replace('-', "\\-");
        assert!(
            page.contains(&format!("\\-\\-{escaped}")),
            "{}",
            option.name
        );
        assert!(
            script.contains(&format!("--{}", option.name)),
            "{}",
            option.name
        );
    }
}

/// Random flags, variables and YAML.
fn words() -> impl Strategy<Value = Vec<String>> {
    let name = proptest::sample::select(OPTIONS).prop_map(|option| option.name.to_owned());
    let value = prop_oneof![
        Just(String::new()),
        "-?[0-9_x]{1,21}(ns|ms|s|h|[.]5m)?",
        "(http|unix|[a-z]{0,3})://[\\[\\]:%@/a-z0-9]{0,12}(,http://a:1)?",
        "\\PC{0,12}",
    ];
    let word = (prop_oneof![name, "[a-z]{0,4}"], value, 0..3usize);
    let word = word.prop_map(|(name, value, dashes)| format!("{}{name}={value}", &"--"[..dashes]));
    proptest::collection::vec(word, 0..4)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Any input ends in a configuration or an error, never in a panic.
    #[test]
    fn nothing_panics(flags in words(), variables in words(), lines in words(), junk in "\\PC{0,40}") {
        let upper = |word: String| {
            let word = word.trim_start_matches('-').to_owned();
            let (name, value) = word.split_once('=').unwrap_or((&word, ""));
            (format!("ETCD_{}", name.to_ascii_uppercase().replace('-', "_")), value.to_owned())
        };
        let mut surroundings = Surroundings {
            variables: variables.into_iter().map(upper).collect(),
            ..Surroundings::default()
        };
        let with = |first: &[&str]| {
            let first = first.iter().map(|word| (*word).to_owned());
            first.chain(flags.iter().cloned()).collect::<Vec<_>>()
        };
        surroundings.with(with(&["etcd"]), start);
        surroundings.with(with(&["etcd", "config", "check"]), start);
        let yaml = lines.iter().map(|line| line.trim_start_matches('-').replacen('=', ": ", 1));
        let nested = format!("client-transport-security:\n  {junk}\n");
        for text in [yaml.collect::<Vec<_>>().join("\n"), nested, junk] {
            surroundings.files.insert("c".into(), text.into_bytes());
            surroundings.with(with(&["etcd", "--config-file=c"]), start);
        }
    }
}

/// The environment files of the packaged unit.
const UNIT_FILES: [&str; 4] = [
    "/etc/default/etcd",
    "/etc/sysconfig/etcd",
    "/etc/etcd/etcd.conf",
    "/etc/etcd/config/etcd.conf",
];

#[derive(Default)]
struct Surroundings {
    variables: Vec<(String, String)>,
    files: BTreeMap<PathBuf, Vec<u8>>,
    /// A file that only root can read.
    secret_file: Option<PathBuf>,
    host: Option<IpAddr>,
}

impl Surroundings {
    fn with<T>(&self, words: Vec<String>, read: impl Fn(&Sources<'_>) -> T) -> T {
        let file = |path: &Path| match self.files.get(path) {
            _ if self.secret_file.as_deref() == Some(path) => Err(Errno::EACCES),
            Some(bytes) => Ok(bytes.clone()),
            None => Err(Errno::ENOENT),
        };
        // `etcd config` runs in a shell, and a member in its unit.
        let is_member = words.get(1).is_none_or(|word| word != "config");
        let files = UNIT_FILES.iter().filter(|_| is_member);
        read(&Sources {
            words,
            variables: self.variables.clone(),
            environment_files: files.map(PathBuf::from).collect(),
            read_file: &|path| {
                file(path).map_err(|errno| io::Error::from_raw_os_error(errno as i32))
            },
            list_directory: &|directory| {
                let here = self
                    .files
                    .keys()
                    .filter(|path| path.parent() == Some(directory));
                let names = here.filter_map(|path| path.file_name());
                names
                    .map(|name| name.to_string_lossy().into_owned())
                    .collect()
            },
            host_name: &|| "host7".to_owned(),
            default_host: &|| self.host,
        })
    }
}

impl goldenscript::Runner for Surroundings {
    type Command = Command;

    fn start_block(&mut self, _: &Block) -> Result<String, Box<dyn Error>> {
        *self = Self {
            host: Some(IpAddr::from([192, 0, 2, 7])),
            ..Self::default()
        };
        Ok(String::new())
    }

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let mut words = vec!["etcd".to_owned()];
        match command.name.as_str() {
            "env" => {
                while let Some((name, value)) = args.next_key() {
                    self.variables.push((name.to_owned(), value.to_owned()));
                }
            }
            "secret" => self.secret_file = args.next_pos().map(PathBuf::from),
            "file" => {
                let path = args.next_pos().ok_or("no path")?.to_owned();
                let lines: Vec<&str> = std::iter::from_fn(|| args.next_pos()).collect();
                let text = lines.join("\n");
                let bytes = match args.next_key() {
                    Some(("as", "UTF-16")) => {
                        let units = std::iter::once(0xfeff).chain(text.encode_utf16());
                        units.flat_map(u16::to_le_bytes).collect()
                    }
                    Some(("as", "Latin-1")) => text.chars().map(|c| c as u8).collect(),
                    Some(("as", "Macintosh")) => text.replace('\n', "\r").into_bytes(),
                    Some(("as", "Windows")) => text.replace('\n', "\r\n").into_bytes(),
                    Some(other) => return Err(format!("unknown {other:?}").into()),
                    None => text.into_bytes(),
                };
                self.files.insert(PathBuf::from(path), bytes);
            }
            "host" => self.host = args.next_pos().ok_or("no host")?.parse().ok(),
            "etcd" | "config" | "discovery" => {
                if command.name != "etcd" {
                    words.push(command.name.clone());
                }
                words.extend(command.args.iter().filter_map(|argument| match argument {
                    Argument::Positional(word) => Some(word.clone()),
                    _ => None,
                }));
                return Ok(self.with(words, |sources| described(start(sources))));
            }
            other => return Err(format!("unknown command {other}").into()),
        }
        Ok(String::new())
    }
}

/// The log lines in order, followed by the values that differ from the defaults, or the exit
/// status.
fn described(start: Start) -> String {
    let mut text = String::new();
    match start {
        Start::Run(run) => {
            describe_lines(&run.notes, &mut text);
            for (option, row) in OPTIONS.iter().zip(run.config.settings.rows()) {
                let changed = row.is_set || row.value != option.default_value();
                if changed && option.group != Group::Hidden {
                    let _ = writeln!(
                        text,
                        "{} = {:?} # {}",
                        option.name,
                        row.value.to_string(),
                        row.origin
                    );
                }
            }
        }
        Start::Check(check) => return described(Start::Done(check.finish(Vec::new()))),
        Start::CheckDiscovery(config, warnings) => {
            text.push_str(&warnings);
            let (name, cluster) = (&config.member.name, &config.cluster);
            let domain = &cluster.discovery_domain;
            let _ = writeln!(text, "{name} looks for members in {domain:?}");
        }
        Start::Describe(description) => {
            return described(Start::Done(description.write(Vec::new())));
        }
        Start::Done(done) => {
            text.push_str(&done.stdout);
            if let Some(first) = done.stderr.lines().next() {
                let _ = writeln!(text, "stderr: {first}");
            }
            describe_lines(&done.lines, &mut text);
            let _ = writeln!(text, "exit {}", done.exit_code);
        }
    }
    text
}

/// All lines except those of every start.
fn describe_lines(lines: &[Line], text: &mut String) {
    const USUAL: [&str; 4] = [
        "Running",
        "it isn't",
        "detected default host",
        "'data-dir' was empty",
    ];
    for line in lines {
        let usual = USUAL.iter().any(|start| line.message().starts_with(start));
        if !usual || line.level > Level::Warn {
            let _ = writeln!(text, "{}: {line}", line.level);
        }
    }
}

macro_rules! scripts {
    ($($name:ident),+) => {
        $(#[test]
        fn $name() {
            let path = concat!("src/scripts/", stringify!($name), ".txt");
            goldenscript::run(&mut Surroundings::default(), path).unwrap();
        })+
    };
}
scripts!(
    command_line,
    environment,
    configuration_file,
    derived,
    validation,
    not_served,
    legacy,
    inspect,
    saved,
    units,
    protection
);

/// The configuration that valid flags give.
pub(crate) fn config_of(flags: &[impl AsRef<str>]) -> crate::Config {
    let words = ["etcd"].into_iter().chain(flags.iter().map(AsRef::as_ref));
    let sources = Sources {
        words: words.map(str::to_owned).collect(),
        variables: Vec::new(),
        environment_files: Vec::new(),
        read_file: &|_| Err(std::io::ErrorKind::NotFound.into()),
        list_directory: &|_| Vec::new(),
        host_name: &|| "host".to_owned(),
        default_host: &|| None,
    };
    match start(&sources) {
        Start::Run(run) => run.config,
        other => panic!("{other:?}"),
    }
}
