//! Translates etcd's TLS flags. As in etcd, those of a port without a TLS URL have no effect.

use super::Table;
use super::flags::Flags;
use super::member::Member;
use crate::config::{ConfigError, invalid};

pub(super) fn translate(member: &Member, flags: &mut Flags, table: &mut Table) -> Result<(), ConfigError> {
    if member.has_client_tls {
        clients(member, flags, table)?;
    }
    if member.has_peer_tls {
        peers(flags, table)?;
    } else if member.has_client_tls {
        table.set("tls_peer_plaintext", true);
    } else {
        return Ok(());
    }
    table.copy("tls_min_version", flags.take("tls-min-version"))?;
    table.copy("tls_max_version", flags.take("tls-max-version"))?;
    table.copy("tls_cipher_suites", flags.take("cipher-suites"))
}

fn clients(member: &Member, flags: &mut Flags, table: &mut Table) -> Result<(), ConfigError> {
    if !key_pair("", ["tls_cert", "tls_key"], flags, table)? {
        if flags.take_switch("auto-tls")?.is_none() {
            return invalid("a URL for clients or metrics uses TLS; give --cert-file and --key-file, or --auto-tls");
        }
        // Clients may have pinned the certificate that etcd generated.
        let [cert, key] = ["cert.pem", "key.pem"].map(|file| member.data_dir.join("fixtures/client").join(file));
        if cert.exists() && key.exists() {
            table.set("tls_cert", cert.display().to_string());
            table.set("tls_key", key.display().to_string());
        } else {
            table.set("tls_auto", true);
        }
    }
    let ca = flags.take("trusted-ca-file");
    let auth = flags.take_switch("client-cert-auth")?;
    let crl = flags.take("client-crl-file");
    let hosts = flags.take("client-cert-allowed-hostname");
    if let (None, Some(check)) = (&ca, auth.as_ref().or(crl.as_ref()).or(hosts.as_ref())) {
        return Err(
            check.error("this check needs --trusted-ca-file; for the system's CAs, give the path of their bundle")
        );
    }
    table.set("tls_client_common_name", auth.is_some());
    table.copy("tls_client_ca", ca)?;
    table.copy("tls_client_crl", crl)?;
    table.copy("tls_client_allowed_hostname", hosts)
}

fn peers(flags: &mut Flags, table: &mut Table) -> Result<(), ConfigError> {
    let has_certificate = key_pair("peer-", ["tls_peer_cert", "tls_peer_key"], flags, table)?;
    if !has_certificate && flags.take_switch("peer-auto-tls")?.is_none() {
        return invalid("a peer URL uses TLS; give --peer-cert-file and --peer-key-file, or --peer-auto-tls");
    }
    let ca = flags.take("peer-trusted-ca-file");
    let auth = flags.take_switch("peer-client-cert-auth")?;
    let [crl, names, hosts] =
        ["peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"].map(|flag| flags.take(flag));
    let verifies = has_certificate && ca.is_some();
    if let (false, Some(check)) = (verifies, [&auth, &ca, &crl, &names, &hosts].into_iter().flatten().next()) {
        return Err(
            check.error("this check needs --peer-cert-file and --peer-trusted-ca-file; give both, or remove it")
        );
    }
    if !has_certificate {
        table.set("tls_peer_auto", true);
        return Ok(());
    }
    key_pair("peer-client-", ["tls_peer_client_cert", "tls_peer_client_key"], flags, table)?;
    let identity = match (verifies, flags.take_switch("peer-skip-client-san-verification")?) {
        (true, None) => "address",
        (true, Some(_)) => "ca",
        (false, _) => "none",
    };
    table.set("tls_peer_identity", identity);
    table.copy("tls_ca", ca)?;
    table.copy("tls_peer_crl", crl)?;
    table.copy("tls_peer_allowed_cn", names)?;
    table.copy("tls_peer_allowed_hostname", hosts)
}

/// Translates a certificate and its key. Returns whether they were given.
fn key_pair(prefix: &str, keys: [&'static str; 2], flags: &mut Flags, table: &mut Table) -> Result<bool, ConfigError> {
    let [cert, key] = ["cert", "key"].map(|kind| flags.take(&format!("{prefix}{kind}-file")));
    let is_given = cert.is_some();
    if is_given != key.is_some() {
        return invalid(format!("--{prefix}cert-file and --{prefix}key-file must be given together"));
    }
    table.copy(keys[0], cert)?;
    table.copy(keys[1], key)?;
    Ok(is_given)
}
