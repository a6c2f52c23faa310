//! Tests of the translation from etcd's flags, variables and YAML file.

use std::time::Duration;

use super::*;
use crate::config::ResolvedConfig;
use crate::etcd_proto::mvccpb::KeyValue;
use crate::node::History;
use crate::tls::PeerIdentity;

fn translate(line: &str, variables: &[(&str, &str)]) -> Result<Translation, ConfigError> {
    let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    let variables = variables.iter().map(|(name, value)| (name.into(), value.into())).collect();
    Translation::new(Arguments::parse(&words)?, &variables)
}

fn merged(translation: &Translation) -> NodeSettings {
    translation.own_settings().unwrap().or(translation.settings().unwrap())
}

fn resolve(line: &str) -> ResolvedConfig {
    ResolvedConfig::resolve(merged(&translate(line, &[]).unwrap())).unwrap()
}

fn from_yaml(bytes: &[u8]) -> Result<ResolvedConfig, ConfigError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    let variables = [("ETCD_CONFIG_FILE", file.path().to_str().unwrap()), ("ETCD_MAX_TXN_OPS", "9")];
    ResolvedConfig::resolve(merged(&translate("--name replaced", &variables)?))
}

const KUBEADM: &str = "--advertise-client-urls=https://10.0.0.2:2379 --cert-file=/pki/server.crt --client-cert-auth=true \
    --data-dir=/data --experimental-initial-corrupt-check=true --experimental-watch-progress-notify-interval=5s \
    --initial-advertise-peer-urls=https://10.0.0.2:2380 --initial-cluster-state=existing \
    --initial-cluster=cp1=https://10.0.0.1:2380,cp2=https://10.0.0.2:2380 --key-file=/pki/server.key \
    --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.2:2379 --listen-metrics-urls=http://127.0.0.1:2381 \
    --listen-peer-urls=https://10.0.0.2:2380 --name=cp2 --peer-cert-file=/pki/peer.crt --peer-client-cert-auth=true \
    --peer-key-file=/pki/peer.key --peer-trusted-ca-file=/pki/peer-ca.crt --snapshot-count=10000 \
    --trusted-ca-file=/pki/ca.crt";

const KUBEADM_YAML: &str = "\
name: cp2
data-dir: /data
wal-dir:
listen-client-urls: https://127.0.0.1:2379,https://10.0.0.2:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://10.0.0.2:2380
initial-cluster: cp1=https://10.0.0.1:2380,cp2=https://10.0.0.2:2380
initial-cluster-state: 'existing'
watch-progress-notify-interval: 5000000000
log-outputs: [stderr]
client-transport-security:
  cert-file: /pki/server.crt
  key-file: /pki/server.key
  client-cert-auth: yes
  trusted-ca-file: /pki/ca.crt
peer-transport-security:
  cert-file: /pki/peer.crt
  key-file: /pki/peer.key
  trusted-ca-file: /pki/peer-ca.crt
  allowed-cn: [a, b]
";

#[test]
fn without_flags_a_node_has_etcds_name_directory_and_ports() {
    let config = resolve("");
    assert_eq!((config.name.as_str(), config.data_dir.to_str()), ("default", Some("default.etcd")));
    assert_eq!(config.advertise_client_url.as_str(), "http://localhost:2379");
    assert_eq!(config.initial_cluster.unwrap().to_string(), "default=localhost:2380");
    assert_eq!((config.history, config.etcd.token_ttl), (History::All, Some(Duration::from_mins(5))));
}

#[test]
fn kubeadms_flags_make_a_node_that_joins_with_separate_certificates() {
    let config = resolve(KUBEADM);
    assert_eq!((config.join, config.initial_cluster), ("10.0.0.1:2380".parse().ok(), None));
    assert_eq!(config.replaces, Some(config.name));
    assert_eq!((config.tls.client_ca, config.tls.ca), (Some("/pki/ca.crt".into()), Some("/pki/peer-ca.crt".into())));
    assert_eq!((config.tls.peer_identity, config.tls.client_common_name), (PeerIdentity::Address, true));
    assert_eq!((config.listen.clients.len(), config.etcd.progress_interval), (2, Some(Duration::from_secs(5))));
    assert_eq!(translate(KUBEADM, &[]).unwrap().ignored, ["--experimental-initial-corrupt-check", "--snapshot-count"]);
}

#[test]
fn a_yaml_file_replaces_flags_and_variables_in_any_encoding() {
    let expected = Ok(resolve(&format!("{KUBEADM} -peer-cert-allowed-cn a,b")));
    let windows = format!("\u{feff}{}", KUBEADM_YAML.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [KUBEADM_YAML.as_bytes(), windows.as_bytes(), &utf16] {
        assert_eq!(from_yaml(bytes), expected);
    }
}

#[test]
fn a_certificate_check_that_lost_its_indentation_is_refused_with_its_line() {
    for (indentation, reason) in [("", ":15: trusted-ca-file would have no effect"), ("\u{a0} ", ":15: the key")] {
        let text = KUBEADM_YAML.replacen("  trusted-ca", &format!("{indentation}trusted-ca"), 1);
        let error = from_yaml(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn flags_override_variables_and_unused_variables_are_listed_without_values() {
    let variables = [("ETCD_NAME", "b"), ("ETCD_DATA_DIR", "\"/data\"\r"), ("ETCD_ROOT_PASSWORD", "hunter2")];
    let translation = translate("--name a", &variables).unwrap();
    let settings = merged(&translation);
    assert_eq!((settings.name, settings.data_dir), ("a".parse().ok(), Some("/data".into())));
    assert_eq!(translation.ignored, ["ETCD_NAME", "ETCD_ROOT_PASSWORD"]);
}

#[test]
fn the_printed_file_gives_the_same_configuration_including_quorates_own_settings() {
    let line = format!("{KUBEADM} --quorate-set history='7d' --quorate-set backup=[{{name='a',url='file:///srv/a'}}]");
    let translation = translate(&line, &[]).unwrap();
    let settings = merged(&translation);
    let printed = NodeSettings::from_toml(&translation.into_toml(&settings), Path::new("printed")).unwrap();
    let config = ResolvedConfig::resolve(printed).unwrap();
    assert_eq!(config, resolve(&line));
    assert_eq!((config.history, config.archive.places.len()), (History::Age(Duration::from_hours(7 * 24)), 1));
}

#[test]
fn retention_timers_and_limits_keep_etcds_units() {
    let minutes = |count: u64| History::Age(Duration::from_secs(60 * count));
    for (value, history) in [
        ("8", minutes(480)),
        ("1h30m", minutes(90)),
        ("0s", History::All),
        ("5m --auto-compaction-mode revision", History::All),
        ("8 --auto-compaction-mode revision", History::Revisions(8)),
    ] {
        assert_eq!(resolve(&format!("--auto-compaction-retention {value}")).history, history, "{value}");
    }
    let line = "--election-timeout 5000 --max-txn-ops 999999 --quota-backend-bytes -1 --auth-token jwt,ttl=10m";
    let ResolvedConfig { rtt, etcd, .. } = resolve(line);
    assert_eq!((rtt, etcd.token_ttl), (Duration::from_millis(500), Some(Duration::from_mins(10))));
    assert_eq!((etcd.txn_ops_max, etcd.quota_bytes), (Some(65_536), None));
    assert_eq!(translate(line, &[]).unwrap().warnings, ["--max-txn-ops is 999999; using the maximum, 65536"]);
}

#[test]
fn the_default_election_timeout_is_etcds() {
    assert_eq!(resolve("--name n1").rtt, resolve("--election-timeout 1000").rtt);
}

#[test]
fn a_node_with_discovery_or_an_existing_cluster_never_bootstraps_alone() {
    for line in ["--discovery-srv example.com", "--initial-cluster-state existing"] {
        assert_eq!(resolve(line).initial_cluster, None, "{line}");
    }
}

#[test]
fn without_the_gateway_an_http_only_url_serves_no_keys() {
    for (gateway, counts) in [(true, (2, 0)), (false, (1, 1))] {
        let listen = resolve(&format!("--listen-client-http-urls http://h:1 --enable-grpc-gateway={gateway}")).listen;
        assert_eq!((listen.clients.len(), listen.metrics.len()), counts);
    }
}

#[test]
fn an_invalid_or_unsafe_flag_is_refused_by_its_name() {
    for (line, start) in [
        ("--client-cert-auht", "--client-cert-auht is not a flag"),
        ("--client-cert-auth false", "'false' is not a flag"),
        ("--rtt 1s", "--rtt is a flag of 'quorate serve'; in etcd mode, write --quorate-set rtt="),
        ("--log-level loud", "--log-level: "),
        ("--name", "--name needs a value"),
        ("--force-new-cluster=once", "--force-new-cluster: 'once' is neither true nor false"),
        ("--host-whitelist a", "--host-whitelist: not supported"),
        ("--max-txn-ops many", "--max-txn-ops: 'many'"),
        ("--listen-client-urls 10.0.0.1:2379", "--listen-client-urls: "),
        ("--listen-client-urls https://h:1", "a URL for clients or metrics uses TLS"),
        ("--listen-client-urls https://h:1 --auto-tls --client-cert-auth", "--client-cert-auth: this check needs"),
        ("--listen-peer-urls https://h:1 --peer-auto-tls --peer-cert-allowed-cn a", "--peer-cert-allowed-cn: this"),
        ("--listen-peer-urls http://h:1,https://h:2 --peer-auto-tls", "--listen-peer-urls: the URL is plaintext"),
        ("--listen-peer-urls unix:///run/a.sock", "members can't call the peer URL unix:///run/a.sock"),
        (
            "--listen-peer-urls unix://a:1 --initial-cluster default=unix://a:1,b=http://b:1",
            "--listen-peer-urls: with a",
        ),
        ("--initial-advertise-peer-urls unix://a:1", "--initial-advertise-peer-urls: with a Unix socket"),
        ("--initial-cluster default=http://a:1,b=unix://b:1", "--initial-cluster: a member has only Unix sockets"),
        ("--discovery-token t", "--discovery-token and --discovery-endpoints must be given together"),
        (
            "--discovery-token t --discovery-endpoints a:1 --listen-peer-urls http://a:0",
            "--discovery-token: each start",
        ),
        ("--discovery-token t --discovery-endpoints a:1,", "--discovery-endpoints: each endpoint must be"),
        ("--discovery-token t --discovery-endpoints a:1 --discovery-user u", "--discovery-user: give"),
        ("--initial-cluster-state old", "--initial-cluster-state: 'old'"),
    ] {
        let error = translate(line, &[]).unwrap_err().to_string();
        assert!(error.starts_with(start), "{line}: {error}");
    }
}

#[test]
fn names_that_differ_only_in_replaced_characters_stay_different_members() {
    for [one, other] in [["节点一", "节点二"].map(String::from), ["1", "2"].map(|end| "n".repeat(64) + end)] {
        let config = resolve(&format!("--name {other} --initial-cluster {one}=http://a:1,{other}=http://b:1"));
        assert_eq!(config.initial_cluster.unwrap().members().len(), 2);
        assert_eq!(config.advertise_peer_addr.to_string(), "b:1");
    }
}

#[test]
fn a_node_does_not_bootstrap_under_the_name_of_another_machine() {
    for (list, is_valid) in [
        ("a=http://127.0.0.1:1,b=http://127.0.0.2:1", true),
        ("a=http://localhost:1", true),
        ("a=http://127.0.0.2:1,b=http://127.0.0.1:1", false),
        ("a=http://127.0.0.1:1,a=http://127.0.0.2:1", false),
    ] {
        let line = format!("--name a --initial-advertise-peer-urls http://127.0.0.1:1 --initial-cluster {list}");
        assert_eq!(translate(&line, &[]).unwrap().check_first_start().is_ok(), is_valid, "{list}");
    }
}

#[test]
fn numbers_have_the_spellings_of_go_and_yaml() {
    let quota =
        |text| from_yaml(format!("quota-backend-bytes: {text}").as_bytes()).map(|config| config.etcd.quota_bytes);
    for text in ["8.589934592e+09", "8_589_934_592", "0x200000000"] {
        assert_eq!(quota(text), Ok(Some(8 << 30)), "{text}");
    }
    for text in ["8.000", "1.25e1", "1e30", "8GB"] {
        assert!(quota(text).is_err(), "{text}");
    }
}

#[test]
fn a_misplaced_yaml_key_is_ignored_as_in_etcd() {
    assert_eq!(from_yaml(b"client-transport-security:\n  data-dir: /other"), Ok(resolve("")));
}

#[test]
fn a_yaml_error_names_the_line_with_a_no_break_space() {
    let error = from_yaml("name:\u{a0}a\ndata-dir: /data\n".as_bytes()).unwrap_err().to_string();
    assert!(error.contains("see line 1: the line has a no-break space"), "{error}");
}

#[test]
fn quorates_settings_work_in_the_yaml_file_and_without_quotes_in_a_flag() {
    let expected = resolve("--quorate-set history='7d' --quorate-set rejoin=false");
    assert_eq!(resolve("--quorate-set history=7d --quorate-set rejoin=false"), expected);
    assert_eq!(from_yaml(b"quorate-set: |\n  history = '7d'\n  rejoin = false\n"), Ok(expected));
    assert!(from_yaml(b"quorate-set:\n  history: 7d").is_err());
}

#[test]
fn etcds_log_level_is_kept() {
    for (given, level) in [("debug", "debug"), ("WARN", "warn"), ("fatal", "error")] {
        assert_eq!(resolve(&format!("--log-level {given}")).log_level.as_str(), level);
    }
}

#[test]
fn the_feature_gate_for_the_local_address_selects_the_advertised_ip() {
    for (value, expected) in [("true", "10.0.0.2".parse().ok()), ("false", None)] {
        let line = format!("{KUBEADM} --feature-gates=LeaseCheckpoint=true,SetMemberLocalAddr={value}");
        assert_eq!(resolve(&line).peer_source_ip, expected);
        assert_eq!(translate(&line, &[]).unwrap().ignored[2..], ["--feature-gates=LeaseCheckpoint"]);
    }
}

#[test]
fn a_member_has_moved_to_its_advertised_address_unless_it_listens_only_at_the_listed_one() {
    let flags = "--name a --initial-cluster a=http://10.0.0.1:2380 --initial-advertise-peer-urls http://10.0.0.2:2380";
    for (host, has_moved) in [("10.0.0.1", false), ("10.0.0.2", true), ("0.0.0.0", true)] {
        let mut translation = translate(&format!("{flags} --listen-peer-urls http://{host}:2380"), &[]).unwrap();
        assert_eq!(translation.moved_to(), has_moved.then(|| "10.0.0.2:2380".parse().unwrap()), "{host}");
    }
}

#[test]
fn a_member_with_data_is_warned_only_if_its_peer_flags_disagree() {
    for (host, warnings) in [("10.0.0.1", 0), ("10.0.0.2", 1)] {
        let line =
            format!("--name a --initial-cluster a=http://10.0.0.1:1 --initial-advertise-peer-urls http://{host}:1");
        let mut translation = translate(&line, &[]).unwrap();
        translation.moved_to();
        assert_eq!(translation.warnings.len(), warnings, "{host}");
    }
}

#[test]
fn port_zero_is_replaced_only_in_this_members_tcp_urls() {
    let own = "--name a --listen-peer-urls http://127.0.0.1:0 --listen-client-urls unix://a:0,http://0.0.0.0:0/";
    let config = resolve(&format!("{own} --initial-cluster a=http://127.0.0.1:0 --advertise-client-urls http://h:0"));
    assert_eq!(config.advertise_client_url.to_string(), format!("http://h:{}", config.client_addr.port()));
    assert_eq!(config.initial_cluster.unwrap().to_string(), format!("a={}", config.peer_addr));
    assert_eq!(config.listen.clients[0].to_string(), "unix://a:0");
    let error = translate(&format!("{own} --initial-cluster a=http://127.0.0.1:0,b=http://b:0"), &[]).unwrap_err();
    assert!(error.to_string().starts_with("--initial-cluster: 'http://b:0' needs"), "{error}");
}

#[test]
fn each_url_with_port_zero_gets_a_port_of_its_own() {
    let config = resolve("--listen-client-urls http://127.0.0.1:0,http://localhost:0");
    let ports: Vec<_> = config.listen.clients.iter().map(|url| url.host_port().unwrap().port()).collect();
    assert_ne!(ports[0], ports[1]);
}

#[test]
fn only_a_member_that_advertises_a_unix_socket_calls_the_others_on_theirs() {
    for (advertised, expected) in [("unix://localhost:1", true), ("http://localhost:1", false)] {
        let line = format!("--listen-peer-urls unix://localhost:1 --initial-advertise-peer-urls {advertised}");
        assert_eq!(translate(&line, &[]).unwrap().peers_use_socket_files, expected, "{advertised}");
    }
}

#[test]
fn a_new_member_with_flags_for_discovery_does_not_bootstrap_a_cluster_of_one() {
    for flags in ["--discovery-token t --discovery-endpoints d:1", "--discovery-srv example.com"] {
        let check = |list| {
            let line = format!("--name a --listen-peer-urls http://a:1 --initial-cluster {list} {flags}");
            translate(&line, &[]).unwrap().check_first_start().map_err(|error| error.to_string())
        };
        assert!(check("a=http://a:1").unwrap_err().contains("lists only this member"), "{flags}");
        assert_eq!(check("a=http://a:1,b=http://b:1"), Ok(()));
    }
}

#[test]
fn discovery_takes_the_first_members_that_registered_and_refuses_a_late_or_duplicate_one() {
    let line = "--name a --listen-peer-urls http://a:1 --discovery-token t --discovery-endpoints d:1";
    let discovery = translate(line, &[]).unwrap().discovery.unwrap();
    let registration = |size: &str, entries: &[&str]| {
        let kv = |key: String, value: &str, create_revision| KeyValue {
            key: format!("/_etcd/registry/t/{key}").into(),
            value: value.to_owned().into(),
            create_revision,
            ..KeyValue::default()
        };
        let members = entries.iter().zip(1..).map(|(entry, at)| kv(format!("members/{}", 9 - at), entry, at));
        let mut keys: Vec<_> = members.chain([kv("_config/size".into(), size, 0)]).collect();
        keys.sort_by(|one, other| one.key.cmp(&other.key));
        discovery.registration(keys).map_err(|error| error.to_string())
    };
    let [a, b, c] = ["a=http://a:1", "b=http://127.0.0.1:1,b=http://b:1", "c=http://c:1"];
    assert_eq!(registration("2", &[b]), Ok(Registration::Missing));
    assert_eq!(registration("2", &[a, "junk"]), Ok(Registration::Waiting { registered: 1, size: 2 }));
    assert_eq!(registration("2", &[b, a, c]), Ok(Registration::Complete("b=b:1,a=a:1".parse().unwrap())));
    for (size, entries, reason) in [
        ("2", &[b, c, a][..], "a=a:1 is not one of them"),
        ("2", &["a=http://other:1"], "'a' is listed twice"),
        ("2", &[a, "b=http://a:1"], "the same address"),
        ("0", &[], "no cluster size"),
    ] {
        let error = registration(size, entries).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn discovery_has_etcds_yaml_keys_and_its_token_is_the_clusters() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "discovery-config:\n  token: t\n  client:\n    endpoints: ['http://a:1', 'b:1']\n    secure:\n      \
        insecure-transport: false\n      insecure-skip-tls-verify: true\n    auth:\n      username: u\n      password: p\n";
    std::fs::write(&file, text).unwrap();
    let translation = translate(&format!("--config-file {}", file.path().display()), &[]).unwrap();
    assert_eq!(merged(&translation).initial_cluster_token.as_deref(), Some("t"));
    let endpoints = translation.discovery.unwrap().endpoints().unwrap();
    assert_eq!([&endpoints[0].url, &endpoints[1].url], ["http://a:1", "https://b:1"]);
    assert_eq!(endpoints[0].user, Some(("u".into(), "p".into())));
}
