//! Gives this process the variables of the service's `EnvironmentFile`, which may hold credentials, keys and settings.

use std::ffi::OsStr;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use crate::codec::secret::unquote;
use crate::codec::text;
use crate::process::settings::Variables;
use crate::recovery::Error;

/// Starts the program again if `file` has variables that this process lacks. Libraries read the environment, and a
/// process can't safely change its own.
pub(super) fn adopt(file: &Path, variables: &Variables) -> Result<(), Error> {
    let content = match std::fs::read(file) {
        Ok(bytes) => {
            text::read(&bytes).map_err(|error| Error::usage(format!("{}: {error}", file.display())))?.into_owned()
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(Error::usage(format!("can't read {}: {error}; run this as root", file.display()))),
    };
    let mut missing = assignments(&content);
    // The file must not select another configuration, and with it another file of variables.
    missing.retain(|(name, _)| *name != "QUORATE_CONFIG" && !variables.contains_key(OsStr::new(name)));
    if missing.is_empty() {
        return Ok(());
    }
    let error = match std::env::current_exe() {
        Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).envs(missing).exec(),
        Err(error) => error,
    };
    Err(Error::usage(format!("can't apply the variables in {}: {error}; export them yourself", file.display())))
}

/// The lines `NAME=VALUE`. Like systemd, it skips all others.
fn assignments(content: &str) -> Vec<(&str, &str)> {
    let is_name =
        |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let pairs = content.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.trim(), unquote(value))).filter(|(name, _)| is_name(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_assignments_are_read_and_their_quotes_are_removed() {
        let content = "# A=1\r\n; B=2\nAWS_SECRET_ACCESS_KEY=\"a=b\"\r\n\n RUST_LOG = info\nexport C=3\nnonsense\n";
        assert_eq!(assignments(content), [("AWS_SECRET_ACCESS_KEY", "a=b"), ("RUST_LOG", "info")]);
    }
}
