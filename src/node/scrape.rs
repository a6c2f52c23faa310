//! Metrics whose values are read from the node at each scrape.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, EncodeLabelSet, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

use crate::telemetry::Metrics;

/// Receives the metrics of one scrape.
pub(super) struct Scrape<'a>(DescriptorEncoder<'a>);

type WriteMetrics = dyn Fn(&mut Scrape<'_>) -> fmt::Result + Send + Sync;

struct ScrapeCollector(Box<WriteMetrics>);

/// Calls `write` at each scrape.
pub(super) fn on_scrape(metrics: &Metrics, write: impl Fn(&mut Scrape<'_>) -> fmt::Result + Send + Sync + 'static) {
    metrics.register(|registry| registry.register_collector(Box::new(ScrapeCollector(Box::new(write)))));
}

impl fmt::Debug for ScrapeCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ScrapeCollector")
    }
}

impl Collector for ScrapeCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0(&mut Scrape(encoder))
    }
}

impl Scrape<'_> {
    fn describe_gauge<'s>(&'s mut self, name: &'s str, help: &'s str) -> Result<MetricEncoder<'s>, fmt::Error> {
        let (name, unit) = name.strip_suffix("_bytes").map_or((name, None), |stem| (stem, Some(&Unit::Bytes)));
        self.0.encode_descriptor(name, help, unit, MetricType::Gauge)
    }

    /// A gauge without labels. An unknown value has no sample.
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: Option<impl EncodeGaugeValue>) -> fmt::Result {
        let metric = self.describe_gauge(name, help)?;
        value.map_or(Ok(()), |value| ConstGauge::new(value).encode(metric))
    }

    pub(super) fn gauges<L: EncodeLabelSet, V: EncodeGaugeValue>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl Iterator<Item = (L, V)>,
    ) -> fmt::Result {
        let mut family = self.describe_gauge(name, help)?;
        for (labels, value) in samples {
            ConstGauge::new(value).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }

    pub(super) fn counters<L: EncodeLabelSet>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl Iterator<Item = (L, u64)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (labels, value) in samples {
            ConstCounter::new(value).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
