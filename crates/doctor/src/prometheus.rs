//! Parses a server's metrics: values, and quantiles of histograms.

use etcd_base::types::BoxError;
use etcd_client::Endpoint;
use etcd_platform::net::{HttpClient, HttpOptions};
use etcd_platform::tls;
use http::{Response, StatusCode};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Maximum size of the metrics.
const PAGE_BYTES_MAX: usize = 64 << 20;
/// Maximum time to connect to a server, and between two parts of its response.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Why the metrics cannot be fetched, with the texts of Go's client, but without the URL.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error(transparent)]
    InvalidEndpoint(BoxError),
    #[error(transparent)]
    Request(#[from] io::Error),
    #[error("unexpected status {}", .0.as_u16())]
    Status(StatusCode),
}

/// Requests the metrics of a server.
pub async fn page(
    endpoint: &Endpoint,
    tls: Option<Arc<tls::Client>>,
) -> Result<Response<String>, FetchError> {
    let url = endpoint.url(tls.is_some());
    let url = url.map_err(|error| FetchError::InvalidEndpoint(error.into()))?;
    let client = HttpClient::new(HttpOptions {
        tls,
        dial_timeout: TIMEOUT,
        pause_max: TIMEOUT,
        ..HttpOptions::default()
    });
    let response = client.get(&url, "/metrics", PAGE_BYTES_MAX).await?;
    match response.status() {
        StatusCode::OK => Ok(response.map(|page| String::from_utf8_lossy(&page).into_owned())),
        status => Err(FetchError::Status(status)),
    }
}

/// The metrics of a server at one point in time.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    text: String,
}

/// A histogram. Bounds are in the metric's unit.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Histogram {
    /// Cumulative counts by upper bound. The bits of positive floats sort like the numbers.
    cumulative: BTreeMap<u64, f64>,
}

/// The labels of a series, without the braces.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Labels<'a>(&'a str);

impl Labels<'_> {
    /// The unescaped value of a label.
    pub(crate) fn get(self, name: &str) -> Option<String> {
        let mut rest = self.0;
        loop {
            let (label, quoted) = rest.split_once("=\"")?;
            let (mut characters, mut value) = (quoted.chars(), String::new());
            loop {
                value.push(match characters.next()? {
                    '"' => break,
                    '\\' => characters
                        .next()
                        .map(|it| if it == 'n' { '\n' } else { it })?,
                    other => other,
                });
            }
            if label.trim_start_matches(',') == name {
                return Some(value);
            }
            rest = characters.as_str();
        }
    }
}

impl Metrics {
    /// Takes metrics in the Prometheus text format.
    pub fn new(text: String) -> Self {
        Self { text }
    }

    /// The value of a metric, summed over its labels.
    pub fn value(&self, name: &str) -> Option<f64> {
        self.samples(name)
            .map(|(_, value)| value)
            .reduce(|sum, value| sum + value)
    }

    /// The value of a metric with this label, summed over the other labels.
    pub fn value_of(&self, name: &str, label: &str, value: &str) -> Option<f64> {
        let samples = self.samples(name);
        let wanted = samples.filter(|(labels, _)| labels.get(label).is_some_and(|it| it == value));
        wanted
            .map(|(_, value)| value)
            .reduce(|sum, value| sum + value)
    }

    /// The values of a label in the series of a metric that are not 0.
    pub fn active_labels(&self, name: &str, label: &str) -> Vec<String> {
        let active = self.samples(name).filter(|(_, value)| *value != 0.0);
        active.filter_map(|(labels, _)| labels.get(label)).collect()
    }

    /// A histogram, summed over its other labels.
    pub fn histogram(&self, name: &str) -> Histogram {
        let mut cumulative = BTreeMap::new();
        for (labels, count) in self.samples(&format!("{name}_bucket")) {
            let Some(bound) = labels.get("le") else {
                continue;
            };
            // The last bound is `+Inf`.
            let bound = bound.parse().unwrap_or(f64::INFINITY);
            *cumulative.entry(bound.max(0.0).to_bits()).or_insert(0.0) += count;
        }
        Histogram { cumulative }
    }

    /// The labels and values of a metric's series.
    pub(crate) fn samples<'a>(&'a self, name: &str) -> impl Iterator<Item = (Labels<'a>, f64)> {
        let lines = self.text.lines().filter_map(move |line| {
            let rest = line.strip_prefix(name)?;
            let (labels, value) = match rest.strip_prefix('{') {
                Some(rest) => rest.rsplit_once('}')?,
                None => ("", rest.strip_prefix(' ')?),
            };
            Some((
                Labels(labels),
                value.split_whitespace().next()?.parse().ok()?,
            ))
        });
        lines.collect::<Vec<_>>().into_iter()
    }
}

impl Histogram {
    /// The difference to an earlier reading.
    pub fn since(&self, earlier: &Self) -> Self {
        let before = |bound| earlier.cumulative.get(bound).copied().unwrap_or_default();
        let counts = self.cumulative.iter();
        let since = counts.map(|(bound, count)| (*bound, count - before(bound)));
        Self {
            cumulative: since.collect(),
        }
    }

    /// Number of values.
    pub(crate) fn count(&self) -> f64 {
        self.cumulative.values().last().copied().unwrap_or_default()
    }

    /// The upper bound for this fraction of the values; `None`: there are no values.
    pub fn quantile(&self, part: f64) -> Option<f64> {
        let total = *self.cumulative.values().last()?;
        let reached = |(_, count): &(&u64, &f64)| total > 0.0 && **count >= total * part;
        let (bound, _) = self.cumulative.iter().find(reached)?;
        Some(f64::from_bits(*bound))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# TYPE a counter\na 3\nab 4\nl{x=\"1\"} 2\nl{x=\"2\"} 5\n\
        h_bucket{le=\"0.001\"} 90\nh_bucket{le=\"0.01\"} 99\nh_bucket{le=\"+Inf\"} 100\nh_count 100\n";

    #[test]
    fn values_are_summed_over_labels() {
        let metrics = Metrics::new(TEXT.to_owned());
        assert_eq!(metrics.value("a"), Some(3.0));
        assert_eq!(metrics.value("l"), Some(7.0));
        assert_eq!(metrics.value("missing"), None);
        assert_eq!(metrics.value_of("l", "x", "2"), Some(5.0));
        assert_eq!(metrics.value_of("l", "x", "3"), None);
        assert_eq!(metrics.active_labels("l", "x"), ["1", "2"]);
    }

    #[test]
    fn label_values_may_contain_quotes_and_commas() {
        let labels = Labels(r#"file="a\",usage=\"peer\\",subject="\n",usage="client""#);
        assert_eq!(labels.get("file").unwrap(), r#"a",usage="peer\"#);
        assert_eq!(labels.get("subject").unwrap(), "\n");
        assert_eq!(labels.get("usage").unwrap(), "client");
        assert_eq!(labels.get("age"), None);
        assert_eq!(Labels("file=\"open").get("file"), None);
    }

    #[test]
    fn quantiles_are_bounds_of_buckets() {
        let histogram = Metrics::new(TEXT.to_owned()).histogram("h");
        assert_eq!(histogram.count(), 100.0);
        assert_eq!(histogram.quantile(0.5), Some(0.001));
        assert_eq!(histogram.quantile(0.99), Some(0.01));
        assert_eq!(histogram.quantile(0.999), Some(f64::INFINITY));
        assert_eq!(histogram.since(&histogram).quantile(0.5), None);
    }
}
