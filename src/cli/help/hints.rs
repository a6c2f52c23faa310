//! Hints for commands and options of etcdctl that have another name in Quorate.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// The command, the words that it rejects, and the hint. `*` stands for every command. The first match applies.
pub(in crate::cli) const HINTS: &[(&str, &str, &str)] = &[
    ("quorate", "endpoint", "for health and status, use 'quorate status'; to compare hashes, use 'quorate verify'"),
    ("quorate", "cluster-health", "use 'quorate status'"),
    ("quorate", "hashkv", "to compare the replicas, use 'quorate verify'"),
    ("quorate", "alarm", "to list the active alarms, use 'quorate alarms'"),
    ("quorate", "compaction", "use 'quorate compact REVISION'"),
    ("quorate", "defrag", "Quorate reclaims space in the background; to drop history, use 'quorate compact REVISION'"),
    ("quorate", "move-leader", "use 'quorate leader transfer MEMBER'"),
    ("quorate", "make-mirror", "on the destination cluster, use 'quorate sync add NAME --from URL --data PREFIX'"),
    ("quorate", "user", "use 'quorate auth user'"),
    ("quorate", "role", "use 'quorate auth role'"),
    ("quorate", "check", "to measure performance, use 'quorate bench put'; to find problems, use 'quorate doctor'"),
    ("quorate", "downgrade", "the format level decides which versions can run; use 'quorate level show'"),
    ("quorate", "version", "use 'quorate --version'"),
    ("quorate", "ls", "use 'quorate list PREFIX'"),
    ("quorate", "set", "use 'quorate put KEY VALUE'"),
    ("quorate", "rm", "use 'quorate del KEY'"),
    ("quorate get", "--prefix", "to read all keys with a prefix, use 'quorate list PREFIX'"),
    ("quorate get", "--from-key", "to read a range, use 'quorate list --start KEY'"),
    ("quorate get", "--keys-only", "use 'quorate list PREFIX --keys-only'"),
    ("quorate get", "--limit", "use 'quorate list PREFIX --limit COUNT'"),
    ("quorate get", "--order --sort-by", "'quorate list PREFIX' sorts by key, and --desc reverses the order"),
    ("quorate get", "--count-only", "to count keys, use 'quorate usage PREFIX'"),
    ("quorate get", "--print-value-only", "'quorate get KEY' already prints only the value"),
    ("quorate get", "--rev", "use 'quorate get KEY --revision REVISION'"),
    ("quorate list", "--prefix", "the prefix is an argument: 'quorate list PREFIX'"),
    ("quorate del", "--prefix", "the prefix follows the option: 'quorate del --prefix PREFIX'"),
    ("quorate del", "--from-key", "to delete a range, use 'quorate del --start KEY --end KEY'"),
    ("quorate watch", "--prefix", "the prefix follows the option: 'quorate watch --prefix PREFIX'"),
    ("quorate watch", "--rev", "use 'quorate watch KEY --from REVISION'"),
    ("quorate watch", "--prev-kv", "use 'quorate watch KEY --prev'"),
    ("quorate txn", "-i --interactive", "write the transaction as JSON, and use 'quorate txn FILE'"),
    ("quorate lease", "keep-alive", "use 'quorate lease keepalive ID'"),
    ("quorate lease", "timetolive", "use 'quorate lease show ID'"),
    ("quorate member", "update", "use 'quorate member set MEMBER --peer-addr HOST:PORT'"),
    ("quorate member add", "--peer-urls", "use 'quorate member add NAME --peer-addr HOST:PORT'"),
    ("quorate snapshot", "restore", "use 'quorate restore --from FILE', which also takes a snapshot of etcd"),
    ("quorate snapshot", "status", "use 'quorate snapshot inspect FILE'"),
    ("quorate auth user", "add passwd", "use 'quorate auth user set NAME --password'"),
    ("quorate auth user", "get", "use 'quorate auth user list'"),
    ("quorate auth user", "delete", "use 'quorate auth user remove NAME'"),
    ("quorate auth user", "grant-role", "use 'quorate auth user grant NAME ROLE'"),
    ("quorate auth user", "revoke-role", "use 'quorate auth user revoke NAME ROLE'"),
    ("quorate auth role", "add", "use 'quorate auth role set NAME read:PREFIX'"),
    ("quorate auth role", "get", "use 'quorate auth role list'"),
    ("quorate auth role", "delete", "use 'quorate auth role remove NAME'"),
    ("quorate auth role", "grant-permission", "use 'quorate auth role grant NAME read:PREFIX'"),
    ("quorate auth role", "revoke-permission", "use 'quorate auth role revoke NAME read:PREFIX'"),
    ("*", "--prev-kv", "for earlier values, use 'quorate history KEY'"),
    ("*", "--endpoints", "use --endpoint URL[,URL]"),
    ("*", "-w --write-out", "use --output json or --output text"),
    ("*", "--user --password", "to authenticate, use --login NAME --password-file FILE"),
    ("*", "--key", "for the private key of --cert, use --cert-key FILE"),
    ("*", "--command-timeout --dial-timeout", "use --timeout DURATION"),
];

/// The subcommand or option that is unknown, or that lacks its value.
pub(in crate::cli) fn rejected_word(error: &clap::Error) -> Option<&str> {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument | ErrorKind::InvalidValue => ContextKind::InvalidArg,
        _ => return None,
    };
    let ContextValue::String(word) = error.get(context)? else { return None };
    // A known option is named with its value, as in `--user <NAME>`, and so matches no hint. The exception is
    // `--prefix`, which takes no value in etcdctl.
    Some(if word == "--prefix <PREFIX>" { "--prefix" } else { word.as_str() })
}

/// What to use instead of the `word` that `command`, such as `quorate get`, rejected.
pub(in crate::cli) fn instead_of(command: &str, word: &str) -> Option<&'static str> {
    // A node does not use the options of clients.
    let mut hints = HINTS.iter().filter(|(name, ..)| *name == command || (*name == "*" && command != "quorate serve"));
    hints.find(|(_, words, _)| words.split(' ').any(|known| known == word)).map(|(.., hint)| *hint)
}
