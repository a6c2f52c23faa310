//! One Prometheus alert for alarms, and its text in YAML. The alarms give it its severity, summary and runbook.

use super::severity_label;
use crate::types::AlarmName;
use crate::types::alarms::runbook_path;

/// Lines are wrapped at this width, which leaves space for their indentation in the file.
const WIDTH: usize = 106;

/// Selects the alarms that were active in the last 45 s, by cluster, name and subject.
pub(super) fn recent(alarms: &[AlarmName]) -> String {
    format!("cluster:quorate_alarm:active{{{}}}", name_matcher(alarms))
}

/// Selects the alarms that each node reports now.
pub(super) fn current(alarms: &[AlarmName]) -> String {
    format!("quorate_alarm{{{}}}", name_matcher(alarms))
}

/// Selects the firing alerts with these names, which are separated by `|`.
pub(super) fn firing(alerts: &str) -> String {
    format!("ALERTS{{{}, alertstate=\"firing\"}}", matcher("alertname", alerts))
}

fn name_matcher(alarms: &[AlarmName]) -> String {
    matcher("name", &alarms.iter().map(|alarm| alarm.as_str()).collect::<Vec<_>>().join("|"))
}

fn matcher(label: &str, values: &str) -> String {
    let operator = if values.contains('|') { "=~" } else { "=" };
    format!("{label}{operator}\"{values}\"")
}

/// An alert rule. All its alarms have the same severity and runbook.
pub(super) struct Rule {
    pub(super) alarms: &'static [AlarmName],
    alert: &'static str,
    severity: &'static str,
    expr: String,
    pending: Option<&'static str>,
    summary: String,
    description: String,
    runbook: &'static str,
    comment: Option<&'static str>,
}

impl Rule {
    /// A rule that fires at once, for each name and subject.
    pub(super) fn new(alert: &'static str, alarms: &'static [AlarmName]) -> Self {
        let first = alarms[0];
        for alarm in alarms {
            assert_eq!((alarm.severity(), alarm.runbook()), (first.severity(), first.runbook()), "{alarm} in {alert}");
        }
        Self {
            alarms,
            alert,
            severity: severity_label(first.severity()),
            expr: recent(alarms),
            pending: None,
            summary: format!("{}.", first.title()),
            description: String::new(),
            runbook: first.runbook(),
            comment: None,
        }
    }

    /// The rule for the alarms of nodes that are newer than the file.
    pub(super) fn for_unknown_alarms() -> Self {
        let names: Vec<_> = AlarmName::ALL.iter().map(|alarm| alarm.as_str()).collect();
        let lines = wrap(&names.join(" "), WIDTH - 10);
        let matchers: Vec<_> = lines.iter().map(|line| format!("  name!~\"{}\"", line.replace(' ', "|"))).collect();
        Self {
            alarms: &[],
            alert: "QuorateUnknownAlarm",
            severity: "warning",
            expr: format!("cluster:quorate_alarm:active{{\n{}\n}}", matchers.join(",\n")),
            pending: Some("5m"),
            summary: "An alarm is active that these rules do not know.".to_owned(),
            description: "{{ $labels.cluster }} has the alarm {{ $labels.name }} for {{ $labels.subject }}.".to_owned(),
            runbook: "An alarm has no alert rule",
            comment: Some("For nodes that are newer than this file."),
        }
    }

    /// Fires once for each value of these labels.
    pub(super) fn by(self, labels: &str) -> Self {
        Self { expr: format!("group by ({labels}) ({})", recent(self.alarms)), ..self }
    }

    /// Like [`Self::by`], for alarms that do not move with the leader. The labels may include `instance`.
    pub(super) fn current_by(self, labels: &str) -> Self {
        Self { expr: format!("group by ({labels}) ({})", current(self.alarms)), ..self }
    }

    /// Detects the alarm's condition through other metrics.
    pub(super) fn expr(self, expr: &str) -> Self {
        Self { expr: expr.to_owned(), ..self }
    }

    /// Continues the expression.
    pub(super) fn line(self, line: &str) -> Self {
        Self { expr: format!("{}\n{line}", self.expr), ..self }
    }

    /// Stays quiet while `cause` has a series with the same values of these labels.
    pub(super) fn unless(self, labels: &str, cause: &str) -> Self {
        self.line(&format!("unless on ({labels}) {cause}"))
    }

    /// Sets `for`.
    pub(super) fn pending(self, duration: &'static str) -> Self {
        Self { pending: Some(duration), ..self }
    }

    /// Replaces the alarm's title.
    pub(super) fn summary(self, summary: &str) -> Self {
        Self { summary: summary.to_owned(), ..self }
    }

    pub(super) fn description(self, description: &str) -> Self {
        Self { description: description.to_owned(), ..self }
    }

    /// Ends the description with the nodes that have the alarm, because a critical alert has no `instance` label.
    pub(super) fn with_instances(self) -> Self {
        let query = format!("printf \"quorate_alarm{{cluster=%q, name='{}'}}\" $labels.cluster", self.alarms[0]);
        let list = ["{{- range ", &query, r#" | query | sortByLabel "instance" }} {{ .Labels.instance }}{{ end }}"#];
        Self { description: format!("{} {}", self.description, list.concat()), ..self }
    }

    /// Replaces the alarm's runbook, for an alert that fires for only some of the alarm's causes.
    pub(super) fn runbook(self, heading: &'static str) -> Self {
        Self { runbook: heading, ..self }
    }

    pub(super) fn comment(self, comment: &'static str) -> Self {
        Self { comment: Some(comment), ..self }
    }

    /// The rule as an item of `rules`, without indentation.
    pub(super) fn to_yaml(&self) -> String {
        let mut lines: Vec<String> = self.comment.iter().map(|comment| format!("# {comment}")).collect();
        lines.push(format!("- alert: {}", self.alert));
        if self.expr.contains('\n') {
            lines.push("  expr: |".to_owned());
            lines.extend(self.expr.lines().map(|line| format!("    {line}")));
        } else {
            lines.push(format!("  expr: {}", self.expr));
        }
        lines.extend(self.pending.map(|duration| format!("  for: {duration}")));
        lines.push(format!("  labels: {{severity: {}}}", self.severity));
        lines.push("  annotations:".to_owned());
        lines.push(annotation("summary", &self.summary));
        lines.push(annotation("description", &self.description));
        lines.push(annotation("runbook_url", &runbook_path(self.runbook)));
        lines.join("\n") + "\n"
    }
}

/// A plain scalar if the text fits and needs no quotes, and otherwise a folded one.
fn annotation(key: &str, text: &str) -> String {
    assert!(!text.is_empty(), "a rule has no {key}");
    let is_plain = text.starts_with(char::is_alphabetic) && !text.contains(": ") && !text.contains(" #");
    if is_plain && key.len() + text.len() <= WIDTH {
        return format!("    {key}: {text}");
    }
    format!("    {key}: >-\n      {}", wrap(text, WIDTH).join("\n      "))
}

fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < width => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}
