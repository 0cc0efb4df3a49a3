//! Metric families in Prometheus' data model, and their text and protobuf formats.
//!
//! The structs are the wire messages of `io.prometheus.client`, so prost encodes the protobuf
//! format. The text format (version 0.0.4) is written here, with numbers in the format of Go's
//! `%g`.

use prost::Message;

use etcd_base::go::push_float;

#[derive(Clone, PartialEq, Message)]
pub struct LabelPair {
    #[prost(string, optional, tag = "1")]
    pub name: Option<String>,
    #[prost(string, optional, tag = "2")]
    pub value: Option<String>,
}

/// The value of a gauge or a counter.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Sample {
    #[prost(double, optional, tag = "1")]
    pub value: Option<f64>,
}

/// A quantile of a summary.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Quantile {
    #[prost(double, optional, tag = "1")]
    pub quantile: Option<f64>,
    #[prost(double, optional, tag = "2")]
    pub value: Option<f64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Summary {
    #[prost(uint64, optional, tag = "1")]
    pub sample_count: Option<u64>,
    #[prost(double, optional, tag = "2")]
    pub sample_sum: Option<f64>,
    #[prost(message, repeated, tag = "3")]
    pub quantile: Vec<Quantile>,
}

/// A bucket of a histogram: the number of observations up to the bound. The last one, `+Inf`, is
/// implied.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Bucket {
    #[prost(uint64, optional, tag = "1")]
    pub cumulative_count: Option<u64>,
    #[prost(double, optional, tag = "2")]
    pub upper_bound: Option<f64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Buckets {
    #[prost(uint64, optional, tag = "1")]
    pub sample_count: Option<u64>,
    #[prost(double, optional, tag = "2")]
    pub sample_sum: Option<f64>,
    #[prost(message, repeated, tag = "3")]
    pub bucket: Vec<Bucket>,
}

/// One series. Exactly one of the values is set, according to the type of the family.
#[derive(Clone, PartialEq, Message)]
pub struct Series {
    #[prost(message, repeated, tag = "1")]
    pub label: Vec<LabelPair>,
    #[prost(message, optional, tag = "2")]
    pub gauge: Option<Sample>,
    #[prost(message, optional, tag = "3")]
    pub counter: Option<Sample>,
    #[prost(message, optional, tag = "4")]
    pub summary: Option<Summary>,
    #[prost(message, optional, tag = "7")]
    pub histogram: Option<Buckets>,
}

/// The type of a metric family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum MetricType {
    Counter = 0,
    Gauge = 1,
    Summary = 2,
    Histogram = 4,
}

impl MetricType {
    fn name(self) -> &'static str {
        match self {
            MetricType::Counter => "counter",
            MetricType::Gauge => "gauge",
            MetricType::Summary => "summary",
            MetricType::Histogram => "histogram",
        }
    }
}

/// A named family with its series.
#[derive(Clone, PartialEq, Message)]
pub struct Family {
    #[prost(string, optional, tag = "1")]
    pub name: Option<String>,
    #[prost(string, optional, tag = "2")]
    pub help: Option<String>,
    #[prost(enumeration = "MetricType", optional, tag = "3")]
    pub kind: Option<i32>,
    #[prost(message, repeated, tag = "4")]
    pub series: Vec<Series>,
}

impl Family {
    pub(super) fn new(name: &str, help: &str, kind: MetricType, series: Vec<Series>) -> Self {
        Self {
            name: Some(name.to_owned()),
            help: Some(help.to_owned()),
            kind: Some(kind as i32),
            series,
        }
    }
}

impl Series {
    /// Creates a gauge or counter series.
    pub(super) fn number(kind: MetricType, label: Vec<LabelPair>, value: f64) -> Self {
        let sample = Some(Sample { value: Some(value) });
        let (gauge, counter) = match kind {
            MetricType::Counter => (None, sample),
            _ => (sample, None),
        };
        Series {
            label,
            gauge,
            counter,
            ..Series::default()
        }
    }
}

/// Pairs names with values. `names` must be sorted, as all readers expect.
pub(super) fn labels<'a>(
    names: &[&str],
    values: impl IntoIterator<Item = &'a str>,
) -> Vec<LabelPair> {
    debug_assert!(names.is_sorted());
    let pair = |(name, value): (&&str, &str)| LabelPair {
        name: Some((*name).to_owned()),
        value: Some(value.to_owned()),
    };
    names.iter().zip(values).map(pair).collect()
}

/// Appends the families to `out` in the text format.
pub fn encode_text(families: &[Family], out: &mut String) {
    for family in families {
        let kind = family.kind();
        out.push_str("# HELP ");
        out.push_str(family.name());
        out.push(' ');
        push_escaped(out, family.help(), false);
        out.push_str("\n# TYPE ");
        out.push_str(family.name());
        out.push(' ');
        out.push_str(kind.name());
        out.push('\n');
        for series in &family.series {
            push_series(out, family.name(), kind, series);
        }
    }
}

/// Encodes the families as length-delimited protobuf.
pub fn encode_delimited(families: &[Family]) -> Vec<u8> {
    families
        .iter()
        .flat_map(Message::encode_length_delimited_to_vec)
        .collect()
}

fn push_series(out: &mut String, name: &str, kind: MetricType, series: &Series) {
    let mut line = |suffix, extra, value| push_line(out, name, suffix, &series.label, extra, value);
    match kind {
        MetricType::Counter => line("", None, series.counter.unwrap_or_default().value()),
        MetricType::Gauge => line("", None, series.gauge.unwrap_or_default().value()),
        MetricType::Histogram => {
            let Some(value) = &series.histogram else {
                return;
            };
            for bucket in &value.bucket {
                let le = Some(("le", bucket.upper_bound()));
                line("_bucket", le, bucket.cumulative_count() as f64);
            }
            let count = value.sample_count() as f64;
            line("_bucket", Some(("le", f64::INFINITY)), count);
            line("_sum", None, value.sample_sum());
            line("_count", None, count);
        }
        MetricType::Summary => {
            let Some(value) = &series.summary else { return };
            for quantile in &value.quantile {
                let at = Some(("quantile", quantile.quantile()));
                line("", at, quantile.value());
            }
            line("_sum", None, value.sample_sum());
            line("_count", None, value.sample_count() as f64);
        }
    }
}

/// Writes `name suffix {labels, extra} value`; the extra label (`le`, `quantile`) comes last.
fn push_line(
    out: &mut String,
    name: &str,
    suffix: &str,
    labels: &[LabelPair],
    extra: Option<(&str, f64)>,
    value: f64,
) {
    out.push_str(name);
    out.push_str(suffix);
    let mut separator = '{';
    for label in labels {
        out.push(separator);
        separator = ',';
        out.push_str(label.name());
        out.push_str("=\"");
        push_escaped(out, label.value(), true);
        out.push('"');
    }
    if let Some((name, bound)) = extra {
        out.push(separator);
        separator = ',';
        out.push_str(name);
        out.push_str("=\"");
        push_float(out, bound);
        out.push('"');
    }
    if separator == ',' {
        out.push('}');
    }
    out.push(' ');
    push_float(out, value);
    out.push('\n');
}

fn push_escaped(out: &mut String, text: &str, quotes: bool) {
    for c in text.chars() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '"' if quotes => out.push_str("\\\""),
            c => out.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_each_kind() {
        let label = labels(&["a", "b"], ["x\"y", "z\\"]);
        let series = vec![Series::number(MetricType::Gauge, label, 2.5)];
        let gauge = Family::new("g", "a \\ b\nc", MetricType::Gauge, series);
        let mut histogram = Family::new("h", "help", MetricType::Histogram, Vec::new());
        histogram.series.push(Series {
            label: labels(&["op"], ["Put"]),
            histogram: Some(Buckets {
                sample_count: Some(3),
                sample_sum: Some(7.0),
                bucket: vec![Bucket {
                    cumulative_count: Some(1),
                    upper_bound: Some(0.5),
                }],
            }),
            ..Series::default()
        });
        let mut summary = Family::new("s", "help", MetricType::Summary, Vec::new());
        summary.series.push(Series {
            summary: Some(Summary {
                sample_count: Some(1),
                sample_sum: Some(2.0),
                quantile: vec![Quantile {
                    quantile: Some(0.25),
                    value: Some(2.0),
                }],
            }),
            ..Series::default()
        });
        let mut text = String::new();
        encode_text(&[gauge, histogram, summary], &mut text);
        assert_eq!(
            text,
            "# HELP g a \\\\ b\\nc\n# TYPE g gauge\ng{a=\"x\\\"y\",b=\"z\\\\\"} 2.5\n\
             # HELP h help\n# TYPE h histogram\nh_bucket{op=\"Put\",le=\"0.5\"} 1\n\
             h_bucket{op=\"Put\",le=\"+Inf\"} 3\nh_sum{op=\"Put\"} 7\nh_count{op=\"Put\"} 3\n\
             # HELP s help\n# TYPE s summary\ns{quantile=\"0.25\"} 2\ns_sum 2\ns_count 1\n"
        );
    }

    #[test]
    fn protobuf_is_length_delimited_and_keeps_zeroes() {
        let series = vec![Series::number(MetricType::Counter, Vec::new(), 0.0)];
        let family = Family::new("g", "h", MetricType::Counter, series);
        let bytes = encode_delimited(&[family.clone(), family.clone()]);
        let mut rest = bytes.as_slice();
        for _ in 0..2 {
            assert_eq!(
                Family::decode_length_delimited(&mut rest),
                Ok(family.clone())
            );
        }
        assert!(rest.is_empty());
        // Name, help text, type COUNTER written despite being 0, and a counter with an explicit 0.
        let body = b"\x0a\x01g\x12\x01h\x18\x00\x22\x0b\x1a\x09\x09\0\0\0\0\0\0\0\0";
        assert_eq!(&bytes[1..=body.len()], body);
    }
}
