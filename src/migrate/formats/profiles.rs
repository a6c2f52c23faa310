//! Selects among the documents of a settings file: by number, or by profile as Spring Boot does.
//!
//! A document's profile expression is like `prod & (eu | !cloud)`, and a comma separates alternatives.
//! A file with one document is always read whole, because an export can have any key.

use std::collections::{BTreeMap, BTreeSet};

use super::tree::DEPTH_MAX;
use super::{Pair, Parsed, excerpt, first_few};

// The settings that make a document conditional, as `canonical` spells them.
const ON_PROFILE: &str = "spring.config.activate.onprofile";
const ON_PLATFORM: &str = "spring.config.activate.oncloudplatform";
/// Before Spring Boot 2.4.
const LEGACY_ON_PROFILE: &str = "spring.profiles";
const CONDITIONS: [&str; 3] = [ON_PROFILE, LEGACY_ON_PROFILE, ON_PLATFORM];

/// The user's choice of documents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Selection {
    pub(crate) profiles: Vec<String>,
    /// The number of the only document to read, from 1. Empty documents do not count.
    pub(crate) document: Option<usize>,
}

impl Selection {
    pub(super) fn is_given(&self) -> bool {
        *self != Self::default()
    }

    /// Fails if the user made a choice. For inputs that have no documents of settings.
    pub(crate) fn require_none(&self) -> Result<(), String> {
        if self.is_given() {
            return Err("--profile and --document apply only to nested settings and Java properties".to_owned());
        }
        Ok(())
    }
}

/// The pairs of each setting, by canonical name. A list is one setting, because Spring replaces it as a whole.
type Settings = BTreeMap<String, Vec<Pair>>;

/// One document of a file.
pub(super) struct Document {
    line: usize,
    settings: Settings,
}

/// Spring does not distinguish `a.b` from `b` nested in `a`, nor `on-profile` from `onProfile`. A name in brackets is
/// literal.
fn canonical(key: &str) -> String {
    let (name, literal) = key.split_at(key.find('[').unwrap_or(key.len()));
    name.replace(['-', '_'], "").replace('/', ".").to_ascii_lowercase() + literal
}

/// The canonical name of the outermost list that contains a key, or of the key itself.
fn setting_name(key: &[u8], lists: &BTreeSet<String>) -> String {
    let key = String::from_utf8_lossy(key);
    let is_index = |rest: &str| rest.trim_start_matches(|digit: char| digit.is_ascii_digit()).starts_with(']');
    let list = key
        .match_indices(['/', '['])
        .find(|(at, mark)| if *mark == "/" { lists.contains(&key[..*at]) } else { is_index(&key[at + 1..]) });
    canonical(&key[..list.map_or(key.len(), |(at, _)| at)])
}

/// Whether a property makes its document conditional.
pub(super) fn is_condition(pair: &Pair) -> bool {
    CONDITIONS.contains(&setting_name(&pair.key, &BTreeSet::new()).as_str())
}

/// A setting's value, with the items of a list joined by commas. `None` if it is missing or empty.
fn text(settings: &Settings, name: &str) -> Option<String> {
    let values: Vec<_> = settings.get(name)?.iter().map(|pair| String::from_utf8_lossy(&pair.value)).collect();
    Some(values.join(",")).filter(|text| !matches!(text.trim(), "" | "~" | "null"))
}

impl Document {
    /// `lists` holds the key paths of the document's lists.
    pub(super) fn new(line: usize, pairs: impl IntoIterator<Item = Pair>, lists: &BTreeSet<String>) -> Self {
        let mut settings: Settings = lists.iter().map(|list| (canonical(list), Vec::new())).collect();
        for pair in pairs {
            settings.entry(setting_name(&pair.key, lists)).or_default().push(pair);
        }
        Self { line, settings }
    }

    fn condition(&self) -> Option<String> {
        let parts: Vec<String> = CONDITIONS.iter().filter_map(|name| text(&self.settings, name)).collect();
        (!parts.is_empty()).then(|| parts.join(" & "))
    }

    /// A cloud platform is selected like a profile.
    fn is_active(&self, active: &BTreeSet<String>) -> Result<bool, String> {
        CONDITIONS.iter().try_fold(true, |all, name| {
            let Some(expression) = text(&self.settings, name) else { return Ok(all) };
            let matches = matches(&expression, active).ok_or_else(|| {
                format!(
                    "the document at line {} has the invalid profile expression '{}'; write it like 'a & (b | !c)'",
                    self.line,
                    excerpt(&expression)
                )
            })?;
            Ok(all && matches)
        })
    }
}

/// The settings of the documents, with later ones overriding earlier ones.
fn merge<'a>(documents: impl IntoIterator<Item = &'a Document>) -> Settings {
    let mut merged = Settings::new();
    let is_scalar = |name: &str, pair: &Pair| canonical(&String::from_utf8_lossy(&pair.key)) == name;
    for (name, pairs) in documents.into_iter().flat_map(|document| &document.settings) {
        let earlier = merged.entry(name.clone()).or_default();
        *earlier = match (&earlier[..], &pairs[..]) {
            // Keep the first spelling, so that every profile gives the same key.
            ([old], [new]) if is_scalar(name, old) && is_scalar(name, new) => {
                vec![Pair { key: old.key.clone(), ..new.clone() }]
            }
            _ => pairs.clone(),
        };
    }
    merged
}

/// Replaces each `${NAME:default}` by its default, which may hold further placeholders. `${NAME}` becomes `$`.
fn with_defaults(text: &str) -> String {
    // For each open placeholder: where its text begins, and whether its default has begun.
    let mut resolved = String::new();
    let mut open = Vec::new();
    let mut chars = text.chars().peekable();
    while let Some(next) = chars.next() {
        match (next, open.last().copied()) {
            ('$', _) if chars.next_if_eq(&'{').is_some() => open.push((resolved.len(), false)),
            (':', Some((start, false))) => {
                resolved.truncate(start);
                open.pop();
                open.push((start, true));
            }
            ('}', Some((start, has_default))) => {
                if !has_default {
                    resolved.replace_range(start.., "$");
                }
                open.pop();
            }
            _ => resolved.push(next),
        }
    }
    resolved
}

/// The profiles that `spring.profiles.{name}` lists. A name with a placeholder that has no default is left out.
fn listed_profiles(settings: &Settings, name: &str) -> Vec<String> {
    let text = text(settings, &canonical(&format!("spring.profiles.{name}"))).unwrap_or_default();
    let is_known = |name: &&str| !name.is_empty() && !name.starts_with('@') && !name.contains('$');
    with_defaults(&text).split(',').map(str::trim).filter(is_known).map(str::to_owned).collect()
}

fn quoted_list(names: &BTreeSet<String>) -> String {
    first_few(&names.iter().map(|name| format!("'{}'", excerpt(name))).collect::<Vec<_>>(), ", ")
}

/// The profiles that the user or the file activates, with the members of their groups.
fn active_profiles(documents: &[Document], given: &[String]) -> Result<BTreeSet<String>, String> {
    let general = merge(documents.iter().filter(|document| document.condition().is_none()));
    let group = |name: &str| listed_profiles(&general, &format!("group.{name}"));
    let mut known = BTreeSet::from(["default".to_owned()]);
    for condition in documents.iter().filter_map(Document::condition) {
        known.extend(names(&condition).map(str::to_owned));
    }
    if let Some(unknown) = given.iter().find(|name| !known.contains(*name) && group(name).is_empty()) {
        let unknown = excerpt(unknown);
        let known = quoted_list(&known);
        return Err(format!("the file has no profile '{unknown}'; --profile can be {known}"));
    }
    let mut pending = if given.is_empty() { listed_profiles(&general, "active") } else { given.to_vec() };
    pending.extend(listed_profiles(&general, "include"));
    if pending.is_empty() {
        pending = listed_profiles(&general, "default");
    }
    if pending.is_empty() {
        pending.push("default".to_owned());
    }
    let mut active = BTreeSet::new();
    let mut expanded = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if expanded.insert(canonical(&name)) {
            pending.extend(group(&name));
        }
        active.insert(name);
    }
    Ok(active)
}

/// The pairs of the selected documents; warnings go to `parsed`. `None` means that all documents are read.
pub(super) fn select(
    documents: &[Document],
    selection: &Selection,
    parsed: &mut Parsed,
) -> Result<Option<Vec<Pair>>, String> {
    if let Some(number) = selection.document {
        let document = number.checked_sub(1).and_then(|index| documents.get(index)).ok_or_else(|| {
            format!("--document is {number}, but the number of documents in the file is {}", documents.len())
        })?;
        return Ok(Some(document.settings.values().flatten().cloned().collect()));
    }
    let active = active_profiles(documents, &selection.profiles)?;
    let mut names = documents.iter().flat_map(|document| document.settings.keys());
    if documents.len() < 2 || !names.any(|name| name.starts_with("spring.")) {
        return Ok(None);
    }
    let mut used = Vec::new();
    let mut skipped = Vec::new();
    for (number, document) in (1..).zip(documents) {
        if document.is_active(&active)? {
            used.push(document);
        } else {
            let condition = excerpt(document.condition().unwrap_or_default());
            skipped.push(format!("document {number} at line {} ('{condition}')", document.line));
        }
    }
    let profiles = quoted_list(&active);
    parsed.warnings.push(format!("active Spring profiles: {profiles}; later documents override earlier ones"));
    if !skipped.is_empty() {
        let skipped = first_few(&skipped, ", ");
        parsed.warnings.push(format!("skipped as inactive: {skipped}; use --profile NAME to activate a profile"));
    }
    let mut settings = merge(used);
    settings.retain(|name, _| !CONDITIONS.contains(&name.as_str()));
    Ok(Some(settings.into_values().flatten().collect()))
}

/// Warns if the pairs still hold a condition, because their document was read without being selected.
pub(super) fn warn_of_condition(selection: &Selection, parsed: &mut Parsed) {
    let is_set = |pair: &&Pair| pair.key.starts_with(b"spring") && !pair.value.is_empty() && is_condition(pair);
    if let Some(pair) = parsed.pairs.iter().find(is_set).filter(|_| !selection.is_given()) {
        parsed.warnings.push(format!(
            "line {}: Spring uses these settings only for the profile '{}'; all of them are imported",
            pair.line,
            excerpt(&pair.value)
        ));
    }
}

const OPERATORS: [char; 6] = ['!', '&', '|', '(', ')', ','];

/// The profiles that an expression names.
pub(super) fn names(expression: &str) -> impl Iterator<Item = &str> {
    expression.split(OPERATORS).map(str::trim).filter(|name| !name.is_empty())
}

/// Whether the active profiles match. `None` if the expression is malformed.
pub(super) fn matches(expression: &str, active: &BTreeSet<String>) -> Option<bool> {
    expression.split(',').filter(|part| !part.trim().is_empty()).try_fold(false, |any, part| {
        let (result, rest) = chain(part, active, 0)?;
        rest.is_empty().then_some(any || result)
    })
}

/// Evaluates operands that one operator joins, and returns the rest. Spring needs parentheses to mix `&` and `|`.
fn chain<'a>(text: &'a str, active: &BTreeSet<String>, depth: usize) -> Option<(bool, &'a str)> {
    let (mut result, mut rest) = operand(text, active, depth)?;
    let operator = if rest.starts_with('&') { '&' } else { '|' };
    while let Some(after) = rest.strip_prefix(operator) {
        let (next, after) = operand(after.trim_start_matches(operator), active, depth)?;
        result = if operator == '&' { result && next } else { result || next };
        rest = after;
    }
    Some((result, rest))
}

fn operand<'a>(text: &'a str, active: &BTreeSet<String>, depth: usize) -> Option<(bool, &'a str)> {
    let text = text.trim_start();
    if depth > DEPTH_MAX {
        None
    } else if let Some(negated) = text.strip_prefix('!') {
        operand(negated, active, depth + 1).map(|(result, rest)| (!result, rest))
    } else if let Some(inner) = text.strip_prefix('(') {
        let (result, rest) = chain(inner, active, depth + 1)?;
        Some((result, rest.strip_prefix(')')?.trim_start()))
    } else {
        let (name, rest) = text.split_at(text.find(OPERATORS).unwrap_or(text.len()));
        (!name.is_empty()).then(|| (active.contains(name.trim_end()), rest))
    }
}
