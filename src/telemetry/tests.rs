//! Tests of the metrics exposition and of the default log filter.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Unit;

use super::*;

/// A registry with a histogram, a gauge and a counter.
fn example() -> Metrics {
    let metrics = Metrics::new();
    metrics.register(|registry| {
        let duration = Histogram::new(latency_buckets());
        duration.observe(0.003);
        registry.register_with_unit("example_duration", "An example", Unit::Seconds, duration);
        let gauge: Gauge = Gauge::default();
        registry.register("example_things", "An example", gauge);
        let counter: Counter = Counter::default();
        registry.register_with_unit("example_read", "An example", Unit::Bytes, counter);
    });
    metrics
}

/// Splits `name{labels} value` or says what is wrong with it.
fn sample(line: &str) -> Result<(&str, &str, f64), String> {
    let (series, value) = line.rsplit_once(' ').ok_or_else(|| format!("no value: {line}"))?;
    let value = value.parse().map_err(|_| format!("no number: {line}"))?;
    let (name, labels) = match series.split_once('{') {
        Some((name, labels)) => (name, labels.strip_suffix('}').ok_or_else(|| format!("labels left open: {line}"))?),
        None => (series, ""),
    };
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if name.is_empty() || !name.chars().all(plain) {
        return Err(format!("no name: {line}"));
    }
    for label in labels.split(',').filter(|label| !label.is_empty()) {
        let (key, value) = label.split_once('=').ok_or_else(|| format!("no label: {line}"))?;
        if !key.chars().all(plain) || value.len() < 2 || !value.starts_with('"') || !value.ends_with('"') {
            return Err(format!("no label: {line}"));
        }
    }
    Ok((name, labels, value))
}

#[test]
fn openmetrics_output_has_only_samples_and_metadata_and_ends_with_eof() {
    let text = example().encode();
    let body = text.strip_suffix("# EOF\n").expect("the end mark is the last line");
    for line in body.lines() {
        match line.strip_prefix("# ") {
            Some(comment) => assert!(
                ["HELP ", "TYPE ", "UNIT "].iter().any(|kind| comment.starts_with(kind)),
                "no description: {line}"
            ),
            None => drop(sample(line).unwrap()),
        }
    }
}

#[test]
fn the_prometheus_text_format_has_the_openmetrics_series_with_types_for_older_scrapers() {
    let metrics = example();
    metrics.register(|registry| {
        registry.register("example_fsync_microseconds", "An example", Counter::<u64>::default());
    });
    let open = metrics.encode();
    let plain = plain_text(&open);
    let samples = |text: &str| -> Vec<String> {
        let samples = text.lines().filter(|line| !line.starts_with('#') && !line.contains("_microseconds"));
        samples.map(str::to_owned).collect()
    };
    assert_eq!(samples(&plain), samples(&open));
    assert!(open.contains("_microseconds_total 0") && !plain.contains("_microseconds"));
    for lines in [
        "# HELP quorate_example_read_bytes_total An example.\n# TYPE quorate_example_read_bytes_total counter\n\
         quorate_example_read_bytes_total 0\n",
        "# HELP quorate_build_info Build information of the running program.\n# TYPE quorate_build_info gauge\nquorate_build_info{",
        "# TYPE quorate_example_duration_seconds histogram\nquorate_example_duration_seconds_sum 0.003\n",
    ] {
        assert!(plain.contains(lines), "no {lines} in\n{plain}");
    }
    // HELP and TYPE directly precede the samples of their family, and there are no other comments.
    let mut family = "";
    for line in plain.lines() {
        match line.strip_prefix("# ").map(|comment| comment.split(' ').collect::<Vec<_>>()) {
            Some(words) if words[0] == "HELP" => family = words[1],
            Some(words) => {
                assert!(words[0] == "TYPE" && words[1] == family, "{line}");
                assert!(["counter", "gauge", "histogram"].contains(&words[2]), "{line}");
            }
            None => assert!(line.starts_with(family), "{line} under {family}"),
        }
    }
}

#[test]
fn metric_names_have_the_quorate_prefix_and_a_unit_suffix() {
    let text = example().encode();
    let mut types = 0;
    for line in text.lines() {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            let (name, kind) = family.split_once(' ').unwrap();
            assert!(name.starts_with("quorate_") || name.starts_with("process_"), "{name}");
            assert!(
                kind != "histogram" || name.ends_with("_seconds") || name.ends_with("_bytes"),
                "{name} has no unit"
            );
            types += 1;
        }
        if let Some(unit) = line.strip_prefix("# UNIT ") {
            let (name, unit) = unit.split_once(' ').unwrap();
            assert!(name.ends_with(&format!("_{unit}")), "{line}");
        }
        for word in ["_millis", "_ms ", "_micros", "_kb", "_mb"] {
            assert!(!line.contains(word), "base units only: {line}");
        }
    }
    assert!(types > 8, "{types}");
    let commit = crate::types::build::COMMIT.map(|commit| format!("commit=\"{commit}\",")).unwrap_or_default();
    for line in [
        "quorate_example_read_bytes_total 0",
        "quorate_example_duration_seconds_count 1",
        "quorate_example_duration_seconds_bucket{le=\"0.002\"} 0",
        "quorate_example_duration_seconds_bucket{le=\"0.004\"} 1",
        "quorate_example_duration_seconds_bucket{le=\"+Inf\"} 1",
        &format!("quorate_build_info{{{commit}version=\"{}\"}} 1", env!("CARGO_PKG_VERSION")),
    ] {
        assert!(text.lines().any(|found| found == line), "no {line} in\n{text}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn process_metrics_report_memory_cpu_time_and_descriptors() {
    let text = Metrics::new().encode();
    let value = |name: &str| {
        let found = text.lines().filter_map(|line| sample(line).ok()).find(|(found, ..)| *found == name);
        found.unwrap_or_else(|| panic!("no {name} in\n{text}")).2
    };
    assert!(value("process_resident_memory_bytes") > 1e6);
    assert!(value("process_virtual_memory_bytes") >= value("process_resident_memory_bytes"));
    assert!(value("process_cpu_seconds_total") >= 0.0);
    assert!(value("process_open_fds") >= 3.0 && value("process_open_fds") < value("process_max_fds"));
    let age = crate::clock::wall().get() as f64 / 1e3 - value("process_start_time_seconds");
    assert!((-2.0..86_400.0).contains(&age), "{age} s old");
}

#[test]
fn buckets_ascend_between_their_documented_bounds() {
    let ends = |buckets: Vec<f64>| {
        assert!(buckets.is_sorted_by(|a, b| a < b), "{buckets:?}");
        (buckets[0], buckets[buckets.len() - 1])
    };
    assert_eq!(ends(latency_buckets().collect()), (50e-6, 10.0));
    assert_eq!(ends(count_buckets().collect()), (1.0, 16_384.0));
}

#[test]
fn rust_log_overrides_the_default_filter() {
    for (environment, expected) in [(None, "warn"), (Some(""), "warn"), (Some("quorate=debug"), "quorate=debug")] {
        let filter = filter(environment.map(str::to_owned), "warn").unwrap();
        assert_eq!(filter.to_string(), expected, "{environment:?}");
    }
}

#[test]
fn an_invalid_filter_is_quoted_in_the_error() {
    let environment = filter(Some("quorate=loud".to_owned()), "info").unwrap_err().to_string();
    assert!(environment.starts_with("RUST_LOG=\"quorate=loud\" is invalid: "), "{environment}");
    let default = filter(None, "a=b=c").unwrap_err().to_string();
    assert!(default.starts_with("the log level \"a=b=c\" is invalid: "), "{default}");
}

#[test]
fn initializing_logging_twice_is_an_error() {
    // Another test of this process may have been first; that does not matter to the second call here.
    let _ = init(LogFormat::Json, "off", None);
    assert!(matches!(init(LogFormat::Text, "off", None), Err(TelemetryError::Twice(_))));
}

#[test]
fn label_values_are_escaped() {
    let metrics = Metrics::new();
    let odd = vec![("peer", "a\\b\"c\nd"), ("plain", "[::1]:7000")];
    metrics.register(|registry| registry.register("odd", "An example", Info::new(odd)));
    let expected = r#"quorate_odd_info{peer="a\\b\"c\nd",plain="[::1]:7000"} 1"#;
    assert!(metrics.encode().lines().any(|line| line == expected), "{}", metrics.encode());
}

#[test]
fn control_characters_in_a_log_line_are_escaped() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let layer = lines::layer().with_writer(file.reopen().unwrap()).with_ansi(false).fmt_fields(EscapedFields);
    tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
        tracing::warn!(reason = %"a\u{1b}[2J\nb", "sync failed");
    });
    let line = std::fs::read_to_string(file.path()).unwrap();
    assert!(line.ends_with("sync failed reason=a\\u{1b}[2J\\nb\n"), "{line:?}");
}
