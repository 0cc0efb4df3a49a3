//! Versions of etcd in files and on the command line.

use semver::Version;

use etcd_base::go::parse_int;

pub(super) use etcd_datadir::migration::{FIRST_NOTED, OLDEST};

/// Parses `X.Y.Z`, ignoring anything after `-` or `+`. The error is that of etcd's library.
pub(super) fn parse(text: &str) -> Result<Version, String> {
    let core = text.split(['+', '-']).next().unwrap_or_default();
    let parts: Vec<_> = core.splitn(3, '.').collect();
    let [major, minor, patch] = parts.as_slice() else {
        return Err(format!("{core} is not in dotted-tri format"));
    };
    let number = |text| parse_int(text, 10).map(i64::unsigned_abs);
    Ok(Version::new(number(major)?, number(minor)?, number(patch)?))
}
