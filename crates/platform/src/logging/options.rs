//! The `--log-*` options, validated before any file is opened.

use serde::Deserialize;
use serde_json::{Map, Value};

use super::level::{Level, UnknownLevel};

#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    /// The lowest level that is logged.
    pub level: Level,
    /// The format of lines in streams and files.
    pub format: Format,
    /// Outputs, without duplicates.
    pub outputs: Vec<Output>,
    /// Log rotation, if there is a file among the outputs.
    pub rotation: Option<Rotation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One JSON object per line.
    Json,
    /// Time, level, caller, message and fields separated by tabs.
    Console,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The journal if it is connected to stderr, otherwise stderr.
    Default,
    Stderr,
    Stdout,
    /// The native protocol of the journal.
    Journal,
    /// Appends to a file.
    File(String),
}

/// When to start a new log file, and how many old ones to keep.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "lowercase")]
pub struct Rotation {
    /// Size of a file in MiB; 0 means 100.
    #[serde(rename = "maxsize")]
    pub size_max_mib: u64,
    /// Age in days after which old files are deleted; 0: never.
    #[serde(rename = "maxage")]
    pub age_max_days: u64,
    /// Number of old files to keep; 0: all.
    #[serde(rename = "maxbackups")]
    pub backups_max: usize,
    /// Use local time instead of UTC in the names of old files.
    pub localtime: bool,
    /// Whether to compress old files.
    pub compress: bool,
}

impl Default for Rotation {
    fn default() -> Self {
        Self {
            size_max_mib: 100,
            age_max_days: 0,
            backups_max: 0,
            localtime: false,
            compress: false,
        }
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            level: Level::Info,
            format: Format::Json,
            outputs: vec![Output::Default],
            rotation: None,
        }
    }
}

/// Which logging option is invalid, with etcd's text.
#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    #[error(transparent)]
    Level(#[from] UnknownLevel),
    #[error("unknown log format: {0}, supported values json, console")]
    Format(String),
    #[error(transparent)]
    Outputs(#[from] OutputsError),
    #[error(transparent)]
    Rotation(#[from] RotationError),
}

/// Which outputs cannot be combined.
#[derive(Debug, thiserror::Error)]
pub enum OutputsError {
    #[error("multi logoutput for \"default\" is not supported yet")]
    DefaultAmongOthers,
    #[error(
        "running with systemd/journal but other '--log-outputs' values ([{}]) are configured with \
         'default'; override 'default' value with something else",
        Vec::from_iter(outputs.iter().map(|output| format!("{output:?}"))).join(" ")
    )]
    JournalAmongOthers { outputs: Vec<String> },
    #[error("--log-outputs requires a single file path when --log-rotate-config-json is defined")]
    RotationNeedsOneFile,
}

/// What is wrong with the JSON of `--log-rotation-config-json`.
#[derive(Debug, thiserror::Error)]
pub enum RotationError {
    #[error("invalid log rotation config: {0}")]
    Value(serde_json::Error),
    #[error("improperly formatted log rotation config: unexpected end of JSON input")]
    Incomplete,
    #[error("improperly formatted log rotation config: {0}")]
    Syntax(serde_json::Error),
}

impl Options {
    /// Parses `--log-level`, `--log-format`, `--log-outputs` and, if rotation is enabled,
    /// `--log-rotation-config-json`. Errors have etcd's texts.
    pub fn parse(
        level: &str,
        format: &str,
        outputs: &[String],
        rotation: Option<&str>,
    ) -> Result<Self, OptionsError> {
        let has = |word: &str| outputs.iter().any(|output| output == word);
        if outputs.len() > 1 && has("default") {
            return Err(OutputsError::DefaultAmongOthers.into());
        }
        let rotation = match rotation {
            Some(json) => Some({
                require_one_file(outputs)?;
                parse_rotation(json)?
            }),
            None => None,
        };
        let level = level.parse()?;
        let format = match format {
            "json" | "" => Format::Json,
            "console" => Format::Console,
            other => {
                return Err(OptionsError::Format(other.to_owned()));
            }
        };
        if outputs.len() > 1 && has("systemd/journal") {
            let outputs = outputs.to_vec();
            return Err(OutputsError::JournalAmongOthers { outputs }.into());
        }
        Ok(Self {
            level,
            format,
            outputs: parse_outputs(outputs),
            rotation,
        })
    }
}

/// `/dev/null` disables all outputs.
fn parse_outputs(outputs: &[String]) -> Vec<Output> {
    if outputs.iter().any(|output| output == "/dev/null") {
        return Vec::new();
    }
    let mut parsed = Vec::new();
    for output in outputs {
        let output = match output.as_str() {
            "default" => Output::Default,
            "stderr" => Output::Stderr,
            "stdout" => Output::Stdout,
            "systemd/journal" => Output::Journal,
            path => Output::File(path.to_owned()),
        };
        if !parsed.contains(&output) {
            parsed.push(output);
        }
    }
    if parsed.is_empty() {
        parsed.push(Output::Default);
    }
    parsed
}

fn require_one_file(outputs: &[String]) -> Result<(), OutputsError> {
    let stream = |output: &&String| matches!(output.as_str(), "default" | "stderr" | "stdout");
    let files = outputs.len() - outputs.iter().filter(stream).count();
    if files > 1 || (files == 0 && outputs.len() <= 1) {
        return Err(OutputsError::RotationNeedsOneFile);
    }
    Ok(())
}

fn parse_rotation(json: &str) -> Result<Rotation, RotationError> {
    // Go's JSON decoder matches names in any case, lets the last one win, and ignores null.
    let fields = serde_json::from_str::<Option<Map<String, Value>>>(json);
    let rotation = fields.and_then(|fields| {
        let fields = fields
            .into_iter()
            .flatten()
            .filter(|(_, value)| !value.is_null());
        serde_json::from_value(
            fields
                .map(|(name, value)| (name.to_lowercase(), value))
                .collect(),
        )
    });
    rotation.map_err(|error| {
        if error.is_data() {
            RotationError::Value(error)
        } else if error.is_eof() {
            RotationError::Incomplete
        } else {
            RotationError::Syntax(error)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(outputs: &[&str], rotation: Option<&str>) -> Result<Options, OptionsError> {
        let outputs: Vec<String> = outputs.iter().map(|o| (*o).to_owned()).collect();
        Options::parse("info", "json", &outputs, rotation)
    }

    #[test]
    fn outputs() {
        let of = |outputs: &[&str]| parse(outputs, None).unwrap().outputs;
        assert_eq!(of(&["default"]), [Output::Default]);
        assert_eq!(
            of(&["/x", "stdout"]),
            [Output::File("/x".into()), Output::Stdout]
        );
        assert_eq!(of(&["/dev/null", "stderr"]), []);
        assert_eq!(of(&[]), [Output::Default]);
        assert_eq!(
            parse(&["default", "stderr"], None).unwrap_err().to_string(),
            "multi logoutput for \"default\" is not supported yet"
        );
        assert_eq!(
            parse(&["stderr", "systemd/journal"], None)
                .unwrap_err()
                .to_string(),
            "running with systemd/journal but other '--log-outputs' values ([\"stderr\" \
             \"systemd/journal\"]) are configured with 'default'; override 'default' value with \
             something else"
        );
    }

    #[test]
    fn rotation_needs_one_file() {
        let one = parse(
            &["/x"],
            Some(r#"{"MaxSize": 2, "compress": true, "maxAge": null, "other": 1}"#),
        )
        .unwrap();
        let expected = Rotation {
            size_max_mib: 2,
            compress: true,
            ..Rotation::default()
        };
        assert_eq!(one.rotation, Some(expected));
        assert!(parse(&["stderr"], Some("{}")).is_err());
        assert!(parse(&["/x", "/y"], Some("{}")).is_err());
        assert!(
            parse(&["/x"], Some("{"))
                .unwrap_err()
                .to_string()
                .starts_with("improperly formatted")
        );
        assert!(
            parse(&["/x"], Some(r#"{"maxsize":"a"}"#))
                .unwrap_err()
                .to_string()
                .starts_with("invalid log")
        );
    }
}
