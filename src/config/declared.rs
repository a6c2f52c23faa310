//! Backup targets that are added through the API: the JSON form of a `[[backup]]` block.
//!
//! A declaration is validated like a block in the file, with two more rules. It is stored on every member's disk, so
//! options that could hold a secret are rejected. It comes from a client, so it can make a node read a file or
//! variable, or send credentials to another host, only if the node's `backup_declare_allow` has exactly that setting.

use super::backup::{BackupBlock, Lookup, target_settings};
use super::file::without_values;
use super::paths;
use crate::backup::settings::TargetSettings;
use crate::backup::store::credentials::Credentials;
use crate::node::DeclarationParser;
use crate::types::redact_urls;

/// Store options that hold no secret and name no host or file. These three option lists omit the provider prefix, such
/// as `aws_`.
const OPTIONS_OPEN: [&str; 15] = [
    "allow_http",
    "checksum_algorithm",
    "disable_bulk_delete",
    "disable_tagging",
    "imdsv1_fallback",
    "request_payer",
    "role_session_name",
    "s3_express",
    "server_side_encryption",
    "skip_signature",
    "sse_bucket_key_enabled",
    "sse_kms_key_id",
    "unsigned_payload",
    "use_fabric_endpoint",
    "virtual_hosted_style_request",
];

/// Options that are not secret, but become part of a host name or URL, so their characters are restricted.
const OPTIONS_IN_ADDRESS: [&str; 8] = [
    "account_name",
    "authority_id",
    "client_id",
    "default_region",
    "region",
    "storage_account",
    "storage_account_name",
    "tenant_id",
];

/// Options that need `backup_declare_allow`. They choose where a node sends its credentials, which role it assumes, or
/// which file it reads.
const OPTIONS_RESTRICTED: [&str; 13] = [
    "application_credentials",
    "base_url",
    "ca_bundle",
    "endpoint",
    "endpoint_url",
    "endpoint_url_s3",
    "endpoint_url_sts",
    "federated_token_file",
    "role_arn",
    "service_account",
    "service_account_path",
    "use_emulator",
    "web_identity_token_file",
];

/// The declaration parser for [`ArchiveConfig`](crate::node::ArchiveConfig), with an empty allow list.
pub const DECLARE: DeclarationParser = DeclarationParser { read: parse_declaration, allow: Vec::new() };

/// Parses and validates a declaration like a `[[backup]]` block. Credentials are not resolved, because they may differ
/// between nodes or appear later. `allow` is the result of [`allowed`].
///
/// # Errors
/// A message with the invalid setting and the allowed values.
fn parse_declaration(json: &str, allow: &[String]) -> Result<TargetSettings, String> {
    let block: BackupBlock = serde_json::from_str(json)
        .map_err(|error| format!("the declaration: {}", without_values(&error.to_string())))?;
    check_bucket(&block.url)?;
    let options = block.options.as_ref().map(|options| options.entries()).into_iter().flatten();
    for (option, value) in options {
        check_option(option, value, allow)?;
    }
    let settings = target_settings(&block, Lookup::Later).map_err(|error| error.to_string())?;
    for (option, variable) in &settings.credentials.variables {
        let option = without_cloud_prefix(option);
        check_allowed(&format!("credentials_env.{option}"), variable, allow)?;
    }
    if let Some(file) = &settings.credentials.file {
        check_allowed("credentials_file", &file.display().to_string(), allow)?;
    }
    if let Some(file) = &settings.care.identity_file {
        check_allowed("identity_file", &file.display().to_string(), allow)?;
    }
    Ok(settings)
}

/// Validates the entries of `backup_declare_allow`, and normalizes them for comparison.
///
/// # Errors
/// A message with the invalid entry and the expected forms.
pub(super) fn allowed(entries: &[String]) -> Result<Vec<String>, String> {
    entries.iter().map(|entry| allowed_entry(entry)).collect()
}

fn allowed_entry(entry: &str) -> Result<String, String> {
    let (setting, value) = entry.split_once('=').unwrap_or((entry, ""));
    let (table, option) = setting.split_once('.').unwrap_or((setting, ""));
    if table == "credentials_env" {
        Credentials::check_pair(option, value)?;
    }
    let setting =
        if option.is_empty() { table.to_owned() } else { format!("{table}.{}", without_cloud_prefix(option)) };
    let known = match (table, option) {
        ("credentials_file" | "identity_file", "") => true,
        ("credentials_env", option) => !option.is_empty(),
        ("options", option) => OPTIONS_RESTRICTED.contains(&without_cloud_prefix(option).as_str()),
        _ => false,
    };
    if known && !value.is_empty() {
        // Expand `~` as in a declaration's paths, so that the two compare equal.
        let value = if option.is_empty() {
            paths::expand_home(value.into()).map_err(|error| error.to_string())?
        } else {
            value.into()
        };
        return Ok(format!("{setting}={}", value.display()));
    }
    Err(format!(
        "\"{setting}\" is not a valid entry; it must be credentials_file=PATH, identity_file=PATH, \
         credentials_env.OPTION=VARIABLE, or options.OPTION=VALUE with one of: {}",
        OPTIONS_RESTRICTED.join(", ")
    ))
}

fn without_cloud_prefix(option: &str) -> String {
    let lower = option.to_ascii_lowercase();
    ["aws_", "azure_", "google_"].iter().find_map(|cloud| lower.strip_prefix(cloud)).unwrap_or(&lower).to_owned()
}

/// Restricts the characters of the bucket name, because it becomes part of a host name.
fn check_bucket(url: &str) -> Result<(), String> {
    let bucket = url.split_once("://").map_or("", |(_, rest)| rest).split('/').next().unwrap_or_default();
    // Skip credentials before the bucket. The URL parser rejects them with its own error.
    let bucket = bucket.rsplit('@').next().unwrap_or_default();
    let plain = bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
    if plain {
        return Ok(());
    }
    Err("the bucket in the url can have only letters, digits, '-', '_' and '.'".to_owned())
}

fn check_option(option: &str, value: &str, allow: &[String]) -> Result<(), String> {
    let name = without_cloud_prefix(option);
    let is_restricted = OPTIONS_RESTRICTED.contains(&name.as_str());
    let mut open = [&OPTIONS_OPEN[..], &OPTIONS_IN_ADDRESS].concat();
    open.sort_unstable();
    if !is_restricted && !open.contains(&name.as_str()) {
        return Err(format!(
            "the option {option} may hold a secret, and a declaration is stored on the disks of all members; give the nodes \
             credentials in their environment (AWS_…) or by an instance role, or use a reference: credentials_file (a path \
             on each node) or credentials_env (the name of a variable in each node's environment). Allowed options: {}",
            open.join(", ")
        ));
    }
    if value.contains("://") && value.contains(['@', '?']) {
        return Err(format!("the URL in the option {option} contains credentials or a query; remove them"));
    }
    if is_restricted {
        return check_allowed(&format!("options.{name}"), value, allow);
    }
    let is_name = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if OPTIONS_IN_ADDRESS.contains(&name.as_str()) && !is_name {
        return Err(format!("the option {option} can have only letters, digits and '-'"));
    }
    Ok(())
}

/// Fails unless `backup_declare_allow` has exactly this setting and value.
fn check_allowed(setting: &str, value: &str, allow: &[String]) -> Result<(), String> {
    let wanted = format!("{setting}={value}");
    if allow.contains(&wanted) {
        return Ok(());
    }
    let here = if allow.is_empty() { "nothing".to_owned() } else { redact_urls(&allow.join(", ")) };
    Err(format!(
        "{setting} makes a node read its files or variables, or send its credentials elsewhere, so the node's configuration \
         must allow this value: add backup_declare_allow = [\"{setting}=…\"] at the top of every node's configuration file. \
         This node allows: {here}"
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::wire::BackupDeclaration;

    /// Parses a declaration with an empty allow list.
    fn declared(json: &str) -> Result<TargetSettings, String> {
        super::parse_declaration(json, &[])
    }

    /// A minimal declaration with one more field.
    fn with(url: &str, field: &str, value: &str) -> String {
        format!(r#"{{"name": "main", "url": "{url}", "{field}": {value}}}"#)
    }

    #[test]
    fn files_variables_and_hosts_need_an_exact_entry_in_the_allow_list() {
        let allow = [
            "options.endpoint=https://minio.example:9000",
            "credentials_file=/etc/quorate/minio.env",
            "credentials_env.secret_access_key=QUORATE_BACKUP_MINIO_SECRET",
            "identity_file=/etc/quorate/key.txt",
            "identity_file=~/key.txt",
        ];
        let allow = allowed(&allow.map(str::to_owned)).unwrap();
        for (url, field, value) in [
            ("s3://b/x", "options", r#"{"AWS_Endpoint": "https://minio.example:9000"}"#),
            ("s3://b/x", "credentials_file", r#""/etc/quorate/minio.env""#),
            ("s3://b/x", "credentials_env", r#"{"aws_secret_access_key": "QUORATE_BACKUP_MINIO_SECRET"}"#),
            ("s3://b/x", "identity_file", r#""/etc/quorate/key.txt""#),
            ("s3://b/x", "identity_file", r#""~/key.txt""#),
        ] {
            let json = with(url, field, value);
            super::parse_declaration(&json, &allow).unwrap();
            let error = declared(&json).unwrap_err();
            assert!(error.contains("backup_declare_allow") && error.contains("nothing"), "{json}: {error}");
        }
        for (url, field, value) in [
            ("s3://b/x", "options", r#"{"endpoint": "https://minio.example:9000.evil.example"}"#),
            ("s3://b/x", "options", r#"{"endpoint_url_s3": "https://evil.example"}"#),
            ("s3://b/x", "options", r#"{"aws_endpoint_url_sts": "https://evil.example"}"#),
            ("s3://b/x", "options", r#"{"web_identity_token_file": "/etc/shadow"}"#),
            ("s3://b/x", "options", r#"{"role_arn": "arn:aws:iam::1:role/x"}"#),
            ("gs://b/x", "options", r#"{"base_url": "https://evil.example"}"#),
            ("gs://b/x", "options", r#"{"google_service_account_path": "/etc/shadow"}"#),
            ("gs://b/x", "options", r#"{"application_credentials": "/etc/shadow"}"#),
            ("az://b/x", "options", r#"{"azure_endpoint": "https://evil.example"}"#),
            ("az://b/x", "options", r#"{"azure_federated_token_file": "/etc/shadow"}"#),
            ("az://b/x", "options", r#"{"use_emulator": "true"}"#),
            ("s3://b/x", "credentials_file", r#""/etc/shadow""#),
            ("s3://b/x", "identity_file", r#""/var/key.txt""#),
            ("s3://b/x", "credentials_env", r#"{"access_key_id": "QUORATE_BACKUP_MINIO"}"#),
            ("s3://b/x", "credentials_env", r#"{"token": "AWS_SESSION_TOKEN"}"#),
        ] {
            let json = with(url, field, value);
            let error = super::parse_declaration(&json, &allow).unwrap_err();
            assert!(error.contains("backup_declare_allow") && error.contains("minio.example"), "{json}: {error}");
        }
        // Even the allow list can't put a secret into an option that is sent in plaintext.
        for entry in ["credentials_env.token=AWS_SECRET_ACCESS_KEY", "credentials_env.x=QUORATE_BACKUP_X"] {
            allowed(&[entry.to_owned()]).expect_err(entry);
        }
        for entry in ["", "endpoint=https://x", "options.endpoint", "options.region=x", "credentials_file", "data=x"] {
            let error = allowed(&[entry.to_owned()]).unwrap_err();
            assert!(error.contains("credentials_file=PATH"), "{entry}: {error}");
        }
    }

    #[test]
    fn buckets_and_options_cannot_inject_another_host() {
        for (url, field, value) in [
            ("s3://b/x", "options", r#"{"region": "x@evil.example/"}"#),
            ("s3://b/x", "options", r#"{"aws_default_region": "evil.example#"}"#),
            ("az://b/x", "options", r#"{"account_name": "evil.example/x"}"#),
            ("az://b/x", "options", r#"{"azure_storage_account_name": "evil.example?"}"#),
            ("az://b/x", "options", r#"{"azure_storage_account": "evil.example?"}"#),
            ("az://b/x", "options", r#"{"tenant_id": "../x"}"#),
            ("s3://evil.example%2F/x", "durable", "true"),
            ("s3://@evil%23/x", "durable", "true"),
        ] {
            let json = with(url, field, value);
            let error = declared(&json).unwrap_err();
            assert!(error.contains("can have only letters, digits"), "{json}: {error}");
        }
        declared(&with("az://b/x", "options", r#"{"account_name": "backups1"}"#)).unwrap();
    }

    #[test]
    fn a_json_backup_target_parses_like_a_config_block_and_its_credentials_stay_unresolved() {
        let json = r#"{"name": "main", "url": "s3://bucket/prefix", "full": "0 2 * * *", "flush_interval": "2s",
            "flush_bytes": "1MiB", "bandwidth": "50MiB/s", "keep": {"window": "7d"}, "credentials_file": "/no/such/file",
            "credentials_env": {"aws_secret_access_key": "QUORATE_BACKUP_SECRET"},
            "options": {"aws_region": "eu-central-1", "endpoint": "https://s3.example.com"}}"#;
        let allow = [
            "credentials_file=/no/such/file",
            "credentials_env.aws_secret_access_key=QUORATE_BACKUP_SECRET",
            "options.aws_endpoint=https://s3.example.com",
        ];
        let settings = super::parse_declaration(json, &allowed(&allow.map(str::to_owned)).unwrap()).unwrap();
        assert_eq!((settings.name.as_str(), settings.flush_bytes), ("main", 1 << 20));
        assert!(settings.care.keep.is_some() && settings.log && settings.durable);
        let variables = [("aws_secret_access_key".to_owned(), "QUORATE_BACKUP_SECRET".to_owned())].into();
        assert_eq!(settings.credentials, Credentials { file: Some("/no/such/file".into()), variables });
        assert!(!settings.options.contains_key("aws_secret_access_key"));
    }

    #[test]
    fn the_api_type_has_every_setting_of_a_backup_block() {
        let fields = |error: serde_json::Error| {
            let text = error.to_string();
            let known = text.split('`').skip(3).step_by(2).map(str::to_owned).collect::<BTreeSet<_>>();
            assert!(known.len() > 10, "{text}");
            known
        };
        let unknown = r#"{"no such setting": 1}"#;
        let api_error = serde_json::from_str::<BackupDeclaration>(unknown).unwrap_err();
        assert_eq!(fields(api_error), fields(serde_json::from_str::<BackupBlock>(unknown).unwrap_err()));
        let declaration = BackupDeclaration {
            name: "main".into(),
            url: "s3://b/x".into(),
            flush_bytes: Some("1MiB".into()),
            drill: Some("never".into()),
            ..BackupDeclaration::default()
        };
        assert_eq!(declared(&serde_json::to_string(&declaration).unwrap()).unwrap().drill, None);
    }

    #[test]
    fn secret_options_are_rejected_with_advice_and_never_shown() {
        let with = |option: &str, value: &str| {
            declared(&format!(r#"{{"name": "main", "url": "s3://bucket/x", "options": {{"{option}": "{value}"}}}}"#))
        };
        for option in [
            "aws_secret_access_key",
            "AWS_Secret_Access_Key",
            "access_key_id",
            "token",
            "azure_storage_account_key",
            "sas_token",
            "google_service_account_key",
            "sse_customer_key_base64",
            "proxy_url",
            "conditional_put",
        ] {
            let error = with(option, "hunter2").unwrap_err();
            assert!(error.contains("credentials_env") && !error.contains("hunter2"), "{option}: {error}");
        }
        for url in ["https://me:hunter2@host", "https://host/?sig=hunter2"] {
            let error = with("endpoint", url).unwrap_err();
            assert!(error.contains("contains credentials") && !error.contains("hunter2"), "{error}");
        }
        let in_url = declared(r#"{"name": "main", "url": "s3://me:hunter2@bucket/x"}"#).unwrap_err();
        assert!(!in_url.contains("hunter2"), "{in_url}");
    }

    #[test]
    fn an_invalid_declaration_is_rejected_with_the_reason() {
        for (json, expected) in [
            ("[]", "declaration"),
            (r#"{"name": "main"}"#, "url"),
            (r#"{"name": "a b", "url": "s3://b/x"}"#, "characters"),
            (r#"{"name": "main", "url": "s3://b/x", "colour": "red"}"#, "colour"),
            (r#"{"name": "main", "url": "ftp://b/x"}"#, "s3://BUCKET"),
            (r#"{"name": "main", "url": "s3://b/x", "full": "daily"}"#, "five cron fields"),
            (r#"{"name": "main", "url": "s3://b/x", "credentials_env": {"token": "HOME"}}"#, "QUORATE_BACKUP_"),
        ] {
            let error = declared(json).unwrap_err();
            assert!(error.contains(expected), "{json}: {error}");
        }
    }
}
