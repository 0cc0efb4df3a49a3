//! The metrics `etcd_backup_*`. Each kind of backup has its own series, which only exist once an
//! archiver of that kind is known.

use etcd_member::node::BackupTable;
use etcd_platform::metrics::Metrics;

pub(super) fn gather(table: &BackupTable, metrics: &Metrics) {
    for (is_snapshot_only, kind) in [(false, ["continuous"]), (true, ["snapshot"])] {
        let active = || {
            table
                .active()
                .filter(|it| it.is_snapshot_only == is_snapshot_only)
        };
        // 0 distinguishes backups that were forgotten from those of which a restore has left no
        // trace.
        if table
            .all()
            .iter()
            .any(|it| it.is_snapshot_only == is_snapshot_only)
        {
            metrics
                .backup_archivers
                .with(&kind)
                .set(active().count() as i64)
        } else {
            metrics.backup_archivers.remove(&kind)
        }
        let verified = active().filter_map(|it| it.verification_age_milliseconds());
        if let Some(age) = verified.min() {
            let failed = active().filter_map(|it| it.verification_error()).count();
            metrics
                .backup_verification_age
                .with(&kind)
                .set(age as f64 / 1000.0);
            metrics
                .backup_verification_failing
                .with(&kind)
                .set(failed as i64);
        } else {
            metrics.backup_verification_age.remove(&kind);
            metrics.backup_verification_failing.remove(&kind);
        }
        let Some(best) = table.best(is_snapshot_only) else {
            metrics.backup_failing.remove(&kind);
            metrics.backup_recovery_point_age.remove(&kind);
            metrics.backup_snapshot_age.remove(&kind);
            continue;
        };
        let failing = active().filter(|it| !it.error.is_empty()).count();
        metrics.backup_failing.with(&kind).set(failing as i64);
        let snapshot_age = active().filter_map(|it| it.snapshot_age_milliseconds).min();
        for (family, age) in [
            (
                &metrics.backup_recovery_point_age,
                best.recovery_point_age_milliseconds,
            ),
            (&metrics.backup_snapshot_age, snapshot_age),
        ] {
            family
                .with(&kind)
                .set(age.map_or(f64::INFINITY, |age| age as f64 / 1000.0));
        }
    }
}
