//! Options of etcd 3.4 to 3.6 that 3.7 removed. This server migrates data from those versions, so it accepts their
//! configuration.

use super::options::Opt;
use super::settings::{Setting, Settings};
use super::support::Support;
use super::table::{OPTIONS, position};
use super::validate::{ConfigError, invalid};
use super::value::Value;
use etcd_platform::logging::Line;

/// Removed values of options that still exist: option, value, and the value in its place.
pub(super) const VALUES: [(&str, &str, &str); 2] = [
    ("logger", "capnslog", "zap"),
    ("discovery-fallback", "proxy", "exit"),
];

const REMOVED: &str = "option was removed; it has no effect";

/// Gives the values of old options to their successors, with a warning for each. A successor that is set itself wins.
pub(super) fn translate(settings: &mut Settings, notes: &mut Vec<Line>) -> Result<(), ConfigError> {
    if !["", "off"].contains(&settings.text("proxy")) {
        let text =
            "the v2 proxy was removed in etcd 3.6, and this process would run a member instead";
        let fix = "run etcd gateway start or etcd grpc-proxy start, or set it to off";
        return Err(invalid("proxy", fix, text));
    }
    for (at, option) in OPTIONS.iter().enumerate() {
        let row = settings.rows()[at].clone();
        if row.is_set {
            notes.extend(translate_option(settings, option, row));
        }
    }
    for (name, old, new) in VALUES {
        let row = settings.get(name).clone();
        if let Some(at) = position(name).filter(|_| row.value.to_string() == old) {
            let line = warning(
                "this value was removed; using its replacement",
                &OPTIONS[at],
                &row,
            );
            notes.push(line.with("successor", format!("{name}={new}")));
            settings.set(at, OPTIONS[at].kind.initial(new), row.origin);
        }
    }
    Ok(())
}

fn translate_option(settings: &mut Settings, option: &Opt, row: Setting) -> Option<Line> {
    let (successor, value, is_overridden) = match option.support {
        Support::Served | Support::NoEffect(_) => return None,
        Support::Removed(reason) => {
            return Some(warning(REMOVED, option, &row).with("reason", reason));
        }
        Support::Renamed(name) => (name, Some(row.value.clone()), settings.is_set(name)),
        Support::Implies(..) if row.value != Value::Bool(true) => {
            return Some(warning(REMOVED, option, &row));
        }
        Support::Implies(name, text) => (
            name,
            Some(Value::Text(text.to_owned())),
            settings.is_set(name),
        ),
        Support::Gate(gate) => {
            let gates = settings.gates("feature-gates");
            let value = gates
                .with(&format!("{gate}={}", row.value))
                .ok()
                .map(Value::Gates);
            ("feature-gates", value, gates.is_set(gate))
        }
    };
    let message = match is_overridden {
        true => "option was replaced, and its replacement is also set; it has no effect",
        false => "option was replaced; using its replacement",
    };
    let line = warning(message, option, &row).with("successor", option.support.successor()?);
    if let Some(value) = value.filter(|_| !is_overridden) {
        settings.set(position(successor)?, value, row.origin);
    }
    Some(line)
}

fn warning(message: &'static str, option: &Opt, row: &Setting) -> Line {
    Line::warn(message)
        .with("option", option.name)
        .display("origin", &row.origin)
}
