//! Counters, gauges and histograms based on relaxed atomics, and labelled sets of them.
//!
//! Relaxed ordering is enough: a scrape needs correct individual values, not a consistent snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};

use parking_lot::RwLock;

use super::family::{Bucket, Buckets, Family, LabelPair, MetricType, Series, labels};

/// A monotonically increasing counter.
#[derive(Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub(super) const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    pub fn inc(&self) {
        self.add(1);
    }

    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Relaxed);
    }

    /// Sets the counter to a count kept elsewhere.
    pub fn advance_to(&self, count: u64) {
        self.0.fetch_max(count, Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A value that can go up and down.
#[derive(Default)]
pub struct Gauge(AtomicI64);

impl Gauge {
    pub(super) const fn new() -> Self {
        Self(AtomicI64::new(0))
    }

    pub fn set(&self, value: i64) {
        self.0.store(value, Relaxed);
    }

    /// Adds `n`, which may be negative.
    pub fn add(&self, n: i64) {
        self.0.fetch_add(n, Relaxed);
    }

    pub fn get(&self) -> i64 {
        self.0.load(Relaxed)
    }
}

/// Counts something in a gauge while it exists.
pub struct GaugeGuard<G: Deref<Target = Gauge>>(G);

impl<G: Deref<Target = Gauge>> GaugeGuard<G> {
    pub fn begin(gauge: G) -> Self {
        gauge.add(1);
        Self(gauge)
    }
}

impl<G: Deref<Target = Gauge>> Drop for GaugeGuard<G> {
    fn drop(&mut self) {
        self.0.add(-1);
    }
}

/// Maximum number of bounds of a histogram (`etcd_debugging_lease_ttl_total`).
const BOUNDS_MAX: usize = 24;

pub struct Histogram {
    bounds: &'static [f64],
    /// Observations per bucket; the last bucket in use is for values above all bounds.
    counts: [AtomicU64; BOUNDS_MAX + 1],
    /// The sum of all observations as the bits of an `f64`.
    sum: AtomicU64,
}

impl Histogram {
    /// Creates an empty histogram. `bounds` must ascend.
    pub(super) const fn new(bounds: &'static [f64]) -> Self {
        assert!(bounds.len() <= BOUNDS_MAX);
        Self {
            bounds,
            counts: [const { AtomicU64::new(0) }; BOUNDS_MAX + 1],
            sum: AtomicU64::new(0),
        }
    }

    /// Counts a value in the unit given by the metric's name.
    pub fn observe(&self, value: f64) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(1, Relaxed);
        let add = |sum| Some((f64::from_bits(sum) + value).to_bits());
        let _ = self.sum.try_update(Relaxed, Relaxed, add);
    }

    /// Counts a duration in seconds.
    pub fn observe_duration(&self, duration: std::time::Duration) {
        self.observe(duration.as_secs_f64());
    }

    #[cfg(any(test, feature = "test-support"))]
    pub fn count(&self) -> u64 {
        self.counts.iter().map(|count| count.load(Relaxed)).sum()
    }

    /// The sum of all observations.
    pub fn sum(&self) -> f64 {
        f64::from_bits(self.sum.load(Relaxed))
    }

    /// The current counts and the bounds, for computing quantiles over an interval.
    pub fn snapshot(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            bounds: self.bounds,
            counts: std::array::from_fn(|i| self.counts[i].load(Relaxed)),
        }
    }

    fn buckets(&self) -> Buckets {
        let mut total = 0;
        let mut bucket = Vec::with_capacity(self.bounds.len());
        for (bound, count) in self.bounds.iter().zip(&self.counts) {
            total += count.load(Relaxed);
            bucket.push(Bucket {
                cumulative_count: Some(total),
                upper_bound: Some(*bound),
            });
        }
        total += self.counts[self.bounds.len()].load(Relaxed);
        Buckets {
            sample_count: Some(total),
            sample_sum: Some(self.sum()),
            bucket,
        }
    }
}

/// The counts of a histogram at one point in time.
#[derive(Clone)]
pub struct HistogramSnapshot {
    bounds: &'static [f64],
    counts: [u64; BOUNDS_MAX + 1],
}

impl HistogramSnapshot {
    /// The smallest bound that covers this `quantile` (0 to 1) of the observations since `earlier`;
    /// `None` if there were none. If it is above all bounds, returns the highest bound.
    pub fn quantile_since(&self, earlier: &Self, quantile: f64) -> Option<f64> {
        let since = |i: usize| self.counts[i].saturating_sub(earlier.counts[i]);
        let total: u64 = (0..self.counts.len()).map(since).sum();
        if total == 0 {
            return None;
        }
        let wanted = (total as f64 * quantile).ceil().max(1.0) as u64;
        let mut seen = 0;
        for (i, bound) in self.bounds.iter().enumerate() {
            seen += since(i);
            if seen >= wanted {
                return Some(*bound);
            }
        }
        self.bounds.last().copied()
    }
}

/// The value of one series of a labelled family.
pub trait Metric: Send + Sync {
    const KIND: MetricType;
    fn series(&self, label: Vec<LabelPair>) -> Series;
}

impl Metric for Counter {
    const KIND: MetricType = MetricType::Counter;
    fn series(&self, label: Vec<LabelPair>) -> Series {
        Series::number(MetricType::Counter, label, self.get() as f64)
    }
}

impl Metric for Gauge {
    const KIND: MetricType = MetricType::Gauge;
    fn series(&self, label: Vec<LabelPair>) -> Series {
        Series::number(MetricType::Gauge, label, self.get() as f64)
    }
}

/// A gauge that need not be whole or finite.
pub struct FloatGauge(AtomicU64);

impl FloatGauge {
    /// Starts as NaN: a concurrent scrape must not see a plausible value before the first one is
    /// set.
    pub(super) const fn new() -> Self {
        Self(AtomicU64::new(f64::NAN.to_bits()))
    }

    pub fn set(&self, value: f64) {
        self.0.store(value.to_bits(), Relaxed);
    }
}

impl Metric for FloatGauge {
    const KIND: MetricType = MetricType::Gauge;
    fn series(&self, label: Vec<LabelPair>) -> Series {
        let value = f64::from_bits(self.0.load(Relaxed));
        Series::number(MetricType::Gauge, label, value)
    }
}

impl Metric for Histogram {
    const KIND: MetricType = MetricType::Histogram;
    fn series(&self, label: Vec<LabelPair>) -> Series {
        Series {
            label,
            histogram: Some(self.buckets()),
            ..Series::default()
        }
    }
}

/// Maximum number of series of a labelled family. Further label values share the last series, whose
/// values all read `other`: clients must not be able to increase memory usage by inventing label
/// values.
const SERIES_MAX: usize = 1000;
/// Longer label values are cut, for the same reason.
const LABEL_BYTES_MAX: usize = 1024;

/// The labels of a series, which may be a client's text. The encoders escape them.
fn label_values(values: &[impl AsRef<str>]) -> Vec<String> {
    let cut = |value: &str| match value.len() {
        ..=LABEL_BYTES_MAX => value.to_owned(),
        _ => format!(
            "{}...",
            &value[..value.floor_char_boundary(LABEL_BYTES_MAX - 3)]
        ),
    };
    values.iter().map(|value| cut(value.as_ref())).collect()
}

/// The series of a family whose label values are only known at run time, such as a peer's ID.
pub struct Labelled<T> {
    names: &'static [&'static str],
    make: fn() -> T,
    series: RwLock<BTreeMap<Vec<String>, Arc<T>>>,
}

impl<T: Metric> Labelled<T> {
    /// Creates a family without series. `names` must be sorted.
    pub(super) const fn new(names: &'static [&'static str], make: fn() -> T) -> Self {
        Self {
            names,
            make,
            series: RwLock::new(BTreeMap::new()),
        }
    }

    /// The series with these label values, in the order of the names. Created if missing. Callers
    /// on hot paths should keep the result.
    pub fn with(&self, values: &[&str]) -> Arc<T> {
        debug_assert_eq!(values.len(), self.names.len());
        let key = label_values(values);
        if let Some(series) = self.series.read().get(&key) {
            return series.clone();
        }
        let mut all = self.series.write();
        let key = if all.len() < SERIES_MAX || all.contains_key(&key) {
            key
        } else {
            vec!["other".to_owned(); self.names.len()]
        };
        all.entry(key)
            .or_insert_with(|| Arc::new((self.make)()))
            .clone()
    }

    pub fn remove(&self, values: &[&str]) {
        self.series.write().remove(&label_values(values));
    }

    /// Removes the series whose label values are not wanted.
    pub fn retain(&self, is_wanted: impl Fn(&[String]) -> bool) {
        self.series.write().retain(|key, _| is_wanted(key));
    }
}

impl Labelled<FloatGauge> {
    /// Replaces all series. Beyond the maximum number, those with the lowest values are left out.
    pub fn set_all(&self, mut all: Vec<(Vec<String>, f64)>) {
        all.sort_unstable_by(|one, other| other.1.total_cmp(&one.1));
        // Of series whose labels are cut to the same text, the last one stays.
        let series = all
            .into_iter()
            .take(SERIES_MAX)
            .rev()
            .map(|(labels, value)| {
                let gauge = Arc::new(FloatGauge::new());
                gauge.set(value);
                (label_values(&labels), gauge)
            });
        *self.series.write() = series.collect();
    }
}

impl Labelled<Gauge> {
    /// Makes this the only series, with value 1, for families that carry information in a label.
    pub fn set_only(&self, values: &[&str]) {
        let key = label_values(values);
        let one = Arc::new(Gauge::new());
        one.set(1);
        *self.series.write() = BTreeMap::from([(key, one)]);
    }
    /// Sets the series with these label values to 1 and all others to 0.
    pub fn set_ones(&self, ones: impl IntoIterator<Item = Vec<String>>) {
        let ones: BTreeSet<Vec<String>> = ones.into_iter().map(|it| label_values(&it)).collect();
        for (values, gauge) in self.series.read().iter() {
            gauge.set(i64::from(ones.contains(values)));
        }
        for values in &ones {
            let values: Vec<&str> = values.iter().map(String::as_str).collect();
            self.with(&values).set(1);
        }
    }
}

/// A field of the table of metrics.
pub(super) trait Collect {
    /// Appends the family unless it has no series.
    fn collect(&self, name: &str, help: &str, out: &mut Vec<Family>);
}

macro_rules! collect_single {
    ($($kind:ty)+) => { $(
        impl Collect for $kind {
            fn collect(&self, name: &str, help: &str, out: &mut Vec<Family>) {
                let series = vec![self.series(Vec::new())];
                out.push(Family::new(name, help, <$kind>::KIND, series));
            }
        }
    )+ };
}
collect_single!(Counter Gauge Histogram);

impl<T: Metric> Collect for Labelled<T> {
    fn collect(&self, name: &str, help: &str, out: &mut Vec<Family>) {
        let all = self.series.read();
        let series = all.iter().map(|(values, series)| {
            series.series(labels(self.names, values.iter().map(String::as_str)))
        });
        if !all.is_empty() {
            out.push(Family::new(name, help, T::KIND, series.collect()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_label_is_cut_between_characters() {
        let family = Labelled::new(&["version"], Counter::new);
        let long = "\u{e9}".repeat(LABEL_BYTES_MAX);
        family.with(&[&format!("{long}1")]).inc();
        family.with(&[&format!("{long}2")]).inc();
        let cut = format!("{}...", &long[..LABEL_BYTES_MAX - 4]);
        assert_eq!(family.with(&[&cut]).get(), 2);
        family.remove(&[&long]);
        assert!(family.series.read().is_empty());
    }

    #[test]
    fn an_observation_counts_at_or_below_its_bound() {
        let histogram = Histogram::new(&[1.0, 2.0]);
        for value in [0.5, 1.0, 1.5, 2.0, 9.0] {
            histogram.observe(value);
        }
        let buckets = histogram.buckets();
        let counts: Vec<_> = buckets
            .bucket
            .iter()
            .map(Bucket::cumulative_count)
            .collect();
        assert_eq!(
            (counts, buckets.sample_count(), buckets.sample_sum()),
            (vec![2, 4], 5, 14.0)
        );
        assert_eq!(histogram.count(), 5);
    }

    #[test]
    fn quantiles_are_of_the_interval() {
        let histogram = Histogram::new(&[1.0, 2.0, 4.0]);
        for _ in 0..100 {
            histogram.observe(0.5);
        }
        let earlier = histogram.snapshot();
        assert_eq!(earlier.quantile_since(&earlier, 0.99), None);
        for value in [1.5; 98].into_iter().chain([3.0, 9.0]) {
            histogram.observe(value);
        }
        let later = histogram.snapshot();
        assert_eq!(later.quantile_since(&earlier, 0.5), Some(2.0));
        assert_eq!(later.quantile_since(&earlier, 0.99), Some(4.0));
        assert_eq!(later.quantile_since(&earlier, 1.0), Some(4.0));
    }

    #[test]
    fn cleared_label_values_remain_as_zero() {
        let family = Labelled::new(&["To"], Gauge::new);
        family.set_ones([vec!["1".to_owned()], vec!["2".to_owned()]]);
        family.set_ones([vec!["2".to_owned()], vec!["3".to_owned()]]);
        let values = ["1", "2", "3"].map(|id| family.with(&[id]).get());
        assert_eq!(values, [0, 1, 1]);
    }

    #[test]
    fn label_values_are_bounded_and_removable() {
        let family = Labelled::new(&["To"], Counter::new);
        for i in 0..SERIES_MAX + 50 {
            family.with(&[&i.to_string()]).inc();
        }
        let mut out = Vec::new();
        family.collect("n", "h", &mut out);
        assert_eq!(out[0].series.len(), SERIES_MAX + 1);
        assert_eq!(family.with(&["other"]).get(), 50);
        assert_eq!(family.with(&["7"]).get(), 1);
        family.remove(&["7"]);
        out.clear();
        family.collect("n", "h", &mut out);
        assert_eq!(out[0].series.len(), SERIES_MAX);
        out.clear();
        Labelled::new(&["To"], Counter::new).collect("n", "h", &mut out);
        assert!(out.is_empty());
    }
}
