//! Questions to the operator: passwords and confirmations.

use std::io::{self, BufRead, IsTerminal as _};

use crate::cli::{Failure, terminal};
use crate::codec::text;

/// Asks for a password at a terminal, and otherwise reads the first line of standard input.
pub(in crate::cli) fn password(question: &str) -> Result<String, Failure> {
    optional_password(question)?
        .ok_or_else(|| Failure::usage("standard input is empty; give the password in its first line"))
}

/// Like [`password`]; `None` if standard input is empty.
pub(in crate::cli) fn optional_password(question: &str) -> Result<Option<String>, Failure> {
    let unreadable = |error: io::Error| Failure::usage(format!("can't read the password: {error}"));
    if io::stdin().is_terminal() {
        return terminal::read_password(question).map(Some).map_err(unreadable);
    }
    let mut line = Vec::new();
    io::stdin().lock().read_until(b'\n', &mut line).map_err(unreadable)?;
    let password = text::read(&line).map_err(|error| unreadable(io::Error::other(error)))?;
    Ok((!line.is_empty()).then(|| password.trim_end_matches(['\r', '\n']).to_owned()))
}

/// Fails if nobody could answer [`ask`].
pub(in crate::cli) fn require_terminal() -> Result<(), Failure> {
    if io::stdin().is_terminal() {
        return Ok(());
    }
    Err(Failure::usage("can't ask for confirmation, because standard input is not a terminal; give --yes to proceed"))
}

/// Prints `explanation` and asks for confirmation. Uses standard error, because a script may read standard output.
pub(in crate::cli) async fn ask(explanation: &str) -> Result<(), Failure> {
    terminal::write_stderr(&format!("{explanation}\nTo proceed, type yes: "))?;
    // Read on a blocking thread, so that a signal can still end the command.
    let answer = tokio::task::spawn_blocking(|| confirmed(&mut io::stdin().lock()));
    answer.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}

pub(in crate::cli) fn confirmed(input: &mut impl BufRead) -> Result<(), Failure> {
    let mut line = String::new();
    input.read_line(&mut line).map_err(|error| Failure::usage(format!("can't read the answer: {error}")))?;
    if line.trim() == "yes" {
        return Ok(());
    }
    Err(Failure::refused("that is not \"yes\"; nothing was changed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_confirms() {
        let answer = |text: &str| confirmed(&mut text.as_bytes());
        assert!(answer("yes\n").is_ok() && answer(" yes \r\n").is_ok());
        for other in ["", "\n", "y\n", "no\n", "YES!\n", "n\nyes\n"] {
            let refused = format!("{:?}", answer(other).unwrap_err());
            assert!(refused.contains("Refused") && refused.contains("nothing was changed"), "{other:?}: {refused}");
        }
    }
}
