//! etcd's pauses between attempts to reach a discovery service.

use std::time::Duration;

use backon::ExponentialBuilder;

pub(super) const FIRST_PAUSE: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(256);

/// Pauses that double, and never end.
pub(super) fn pauses() -> ExponentialBuilder {
    ExponentialBuilder::new()
        .with_min_delay(FIRST_PAUSE)
        .with_max_delay(PAUSE_MAX)
        .without_max_times()
}

#[cfg(test)]
mod tests {
    use backon::BackoffBuilder;

    #[test]
    fn the_pauses_match_upstream() {
        let seconds = super::pauses().build().map(|pause| pause.as_secs_f64());
        let expected = [2, 4, 8, 16, 32, 64, 128, 256, 256, 256].map(f64::from);
        assert_eq!(Vec::from_iter(seconds.take(10)), expected);
    }
}
