//! Options of etcd 3.4 to 3.6 that 3.7 removed. This server migrates data from those versions, so
//! it accepts their configuration.
//!
//! etcd 3.7 ignores them as keys and variables, whatever their values. So one that cannot be used
//! causes a warning, and never prevents a start. Only flags, which etcd 3.7 rejects, must have a
//! value of the right type. The exception is `ca-file` of etcd 3.3, without which a member would
//! admit clients that have no certificate.

use super::options::Opt;
use super::settings::{Origin, Setting, Settings};
use super::support::Support;
use super::table::{OPTIONS, position};
use super::validate::{self, ConfigError, invalid};
use super::value::Value;
use etcd_platform::logging::Line;
use etcd_platform::net::Url;

/// Removed values of options that still exist: option, value, and the value in its place.
pub(super) const VALUES: [(&str, &str, &str); 2] = [
    ("logger", "capnslog", "zap"),
    ("discovery-fallback", "proxy", "exit"),
];

const REMOVED: &str = "option was removed; it has no effect";

/// Gives the values of old options to their successors, with a warning for each. A successor that
/// is set itself wins.
pub(super) fn translate(settings: &mut Settings, notes: &mut Vec<Line>) -> Result<(), ConfigError> {
    check_proxy(settings, notes)?;
    check_ca_files(settings)?;
    let mut given: Vec<_> = (OPTIONS.iter().zip(settings.rows().to_vec()))
        .filter(|(option, row)| row.is_set && option.support.is_legacy())
        .collect();
    // Switches first: of a feature and an invalid parameter of it, the parameter is dropped.
    given.sort_by_key(|(option, _)| !option.kind.is_bool());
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
    let check = |settings: &Settings| validate::check(settings, &mut Vec::new());
    for (option, row) in given {
        let mut translated = settings.clone();
        let line = translate_option(&mut translated, option, row.clone());
        match check(&translated) {
            Err(error) if check(settings).is_ok() => {
                notes.push(unusable(option, &row.origin, &error.text));
            }
            _ => {
                *settings = translated;
                notes.extend(line);
            }
        }
    }
    Ok(())
}

/// etcd 3.3 requires certificates if `ca-file` is set, and later versions ignore it. Which of them
/// the operator means is unknown, so the member does not start.
fn check_ca_files(settings: &Settings) -> Result<(), ConfigError> {
    let sides: [(_, _, &[_], _); 2] = [
        (
            "ca-file",
            "trusted-ca-file",
            &[
                "listen-client-urls",
                "listen-client-http-urls",
                "listen-metrics-urls",
            ],
            "to require client certificates, set trusted-ca-file (ETCD_TRUSTED_CA_FILE) to the same file; if your clients have none, remove it",
        ),
        (
            "peer-ca-file",
            "peer-trusted-ca-file",
            &["listen-peer-urls"],
            "to require peer certificates, set peer-trusted-ca-file (ETCD_PEER_TRUSTED_CA_FILE) to the same file; otherwise remove it",
        ),
    ];
    for (old, new, listeners, fix) in sides {
        let mut urls = listeners.iter().flat_map(|option| settings.urls(option));
        if !settings.text(old).is_empty() && settings.text(new).is_empty() && urls.any(Url::is_tls)
        {
            let text = format!(
                "--{old} made certificates mandatory up to etcd 3.3, but has no effect since then"
            );
            return Err(invalid(old, fix, text));
        }
    }
    Ok(())
}

fn check_proxy(settings: &Settings, notes: &mut Vec<Line>) -> Result<(), ConfigError> {
    if ["", "off"].contains(&settings.text("proxy")) {
        return Ok(());
    }
    let fix = "run etcd gateway start or etcd grpc-proxy start, or set it to off";
    let origin = &settings.get("proxy").origin;
    if *origin == Origin::Flag {
        let text =
            "the v2 proxy was removed in etcd 3.6, and this process would run a member instead";
        return Err(invalid("proxy", fix, text));
    }
    let line = Line::warn("the v2 proxy was removed in etcd 3.6; running a member instead");
    notes.push(line.display("set-by", origin).with("fix", fix));
    Ok(())
}

/// The warning for an old option whose value is ignored.
pub(super) fn unusable(option: &Opt, origin: &Origin, reason: &str) -> Line {
    Line::warn("option of an earlier etcd version has an unusable value; it has no effect")
        .with("option", option.name)
        .display("origin", origin)
        .with("reason", reason)
}

/// If an option has its value from an old one: the warning that replaces an error about it at
/// startup.
pub fn unusable_predecessor(settings: &Settings, name: &'static str, error: &str) -> Option<Line> {
    let row = settings.get(name);
    let (option, _) = OPTIONS.iter().zip(settings.rows()).find(|(option, old)| {
        option.support == Support::Renamed(name)
            && old.is_set
            && (&old.value, &old.origin) == (&row.value, &row.origin)
    })?;
    Some(unusable(option, &row.origin, error))
}

fn translate_option(settings: &mut Settings, option: &Opt, row: Setting) -> Option<Line> {
    let (successor, value, is_overridden) = match option.support {
        Support::Served | Support::NoEffect(_) | Support::Retained => return None,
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
    let message = if is_overridden {
        "option was replaced, and its replacement is also set; it has no effect"
    } else {
        "option was replaced; using its replacement"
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
