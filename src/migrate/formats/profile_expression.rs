//! Evaluates Spring's profile expressions, such as `prod & (eu | !cloud)`. A comma separates alternatives.

use std::collections::BTreeSet;

use super::tree::DEPTH_MAX;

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
