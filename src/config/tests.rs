//! Tests of the defaults, of each source of settings, and of every invalid combination.

use std::path::Path;

use super::*;

const PATH: &str = "node.toml";

fn parse(text: &str) -> Result<NodeSettings, ConfigError> {
    NodeSettings::from_toml(text, Path::new(PATH))
}

/// Resolves a minimal valid configuration with these lines added.
fn resolve(more: &str) -> Result<ResolvedConfig, ConfigError> {
    ResolvedConfig::resolve(parse(&format!("name = 'n1'\ndata_dir = '/data'\n{more}"))?)
}

fn refusal(more: &str) -> String {
    resolve(more).map(|config| format!("accepted: {config:?}")).unwrap_or_else(|error| error.to_string())
}

#[test]
fn the_probe_listener_is_off_by_default_and_needs_a_port_of_its_own() {
    assert_eq!(resolve("").unwrap().probe_listen, None);
    assert_eq!(resolve("probe_listen = '0.0.0.0:7482'").unwrap().probe_listen, "0.0.0.0:7482".parse().ok());
    assert!(refusal("probe_listen = '0.0.0.0:7480'").contains("--client-addr 127.0.0.1:7480 and --probe-listen"));
    assert!(refusal("probe_listen = '127.0.0.1:7481'").contains("--peer-addr 127.0.0.1:7481 and --probe-listen"));
}

#[test]
fn a_restore_takes_the_peer_address_that_the_node_would_advertise() {
    for (lines, expected) in [
        ("peer_addr = '10.0.0.1:7481'", "10.0.0.1:7481"),
        ("peer_listen = 'http://10.0.0.2:7481'", "10.0.0.2:7481"),
        ("peer_addr = '0.0.0.0:7481'\ninitial_cluster = 'n1=10.0.0.3:7481'", "10.0.0.3:7481"),
        ("peer_addr = '10.0.0.1:7481'\nadvertise_peer_addr = 'n1.example:1'", "n1.example:1"),
    ] {
        let settings = parse(&format!("name = 'n1'\n{lines}")).unwrap();
        assert_eq!(settings.configured_peer_addr().unwrap().to_string(), expected);
        assert_eq!(resolve(lines).unwrap().advertise_peer_addr.to_string(), expected);
    }
    assert_eq!(parse("peer_addr = '0.0.0.0:7481'").unwrap().configured_peer_addr(), None);
    assert_eq!(parse("").unwrap().configured_peer_addr(), None);
}

#[test]
fn read_leases_are_off_by_default() {
    assert_eq!(["", "read_leases = true"].map(|line| resolve(line).unwrap().read_leases), [false, true]);
}

#[test]
fn console_origins_are_a_list_of_urls_without_paths_or_wildcards() {
    let origins = resolve("console_origin = ['https://a.example', 'http://b.example:8080/']").unwrap().console_origins;
    assert_eq!(origins.iter().map(BaseUrl::as_str).collect::<Vec<_>>(), ["https://a.example", "http://b.example:8080"]);
    assert!(refusal("console_origin = 'https://*.example'").contains("wildcards are not supported"));
    assert!(refusal("console_origin = 'https://a.example/console'").contains("more than a host and a port"));
}

#[test]
fn a_config_with_only_a_name_and_a_data_directory_gets_the_defaults() {
    let config = resolve("").unwrap();
    assert_eq!(config.client_addr.to_string(), "127.0.0.1:7480");
    assert_eq!(config.peer_addr.to_string(), "127.0.0.1:7481");
    assert_eq!(config.advertise_client_url.as_str(), "http://127.0.0.1:7480");
    assert_eq!(config.advertise_peer_addr, config.peer_addr);
    assert_eq!((config.zone.as_str(), config.rtt, config.log_format), ("", RTT_DEFAULT, LogFormat::Text));
    assert_eq!(config.tuning.snapshot_log_bytes, 256 << 20);
    assert_eq!(config.tuning.log_chunk_bytes(), 16 << 20);
    assert_eq!(config.tuning.catchup_bytes_per_second, u64::MAX);
    assert_eq!(config.tuning.value_bytes_max, VALUE_BYTES_MAX);
}

#[test]
fn every_setting_can_be_set_in_the_file() {
    let config = resolve(
        "client_addr = '0.0.0.0:80'\npeer_addr = '0.0.0.0:81'\nadvertise_client_url = 'http://h1:80'\n\
         advertise_peer_addr = 'h1:81'\nzone = 'dc1'\ninitial_cluster = 'n1=h1:81,n2=h2:81'\nrtt = '80ms'\n\
         log_format = 'json'\nvalue_bytes_max = '1MiB'\nsnapshot_log_bytes = 1048576\ncatchup_limit = '5MiB/s'\nlog_cache_bytes = '2MiB'\n\
         state_cache_bytes = '3MiB'\nvalue_cache_bytes = '4MiB'\nwrite_buffer_bytes = '32MiB'\nruntime_threads = 3\nconnections_max = 5\nconnections_per_ip_max = 4\n\
         in_flight_bytes_max = '64MiB'\nwrite_time_target = '2s'",
    )
    .unwrap();
    assert_eq!(config.advertise_peer_addr.to_string(), "h1:81");
    assert_eq!(config.initial_cluster.map(|cluster| cluster.members().len()), Some(2));
    assert_eq!((config.rtt, config.log_format), (Duration::from_millis(80), LogFormat::Json));
    let expected = ResourceLimits {
        connections_max: 5,
        connections_per_ip_max: 4,
        in_flight_bytes_max: 64 << 20,
        write_time_target: Duration::from_secs(2),
        value_bytes_max: 1 << 20,
        snapshot_log_bytes: 1 << 20,
        catchup_bytes_per_second: 5 << 20,
        log_cache_bytes: 2 << 20,
        state_cache_bytes: 3 << 20,
        value_cache_bytes: 4 << 20,
        write_buffer_bytes: 32 << 20,
        runtime_threads: 3,
    };
    assert_eq!(config.tuning, expected);
    assert_eq!(config.tuning.log_chunk_bytes(), 256 << 10, "a smaller log comes in smaller files");
}

#[test]
fn the_default_write_time_target_grows_with_the_rtt() {
    let target = |text: &str| resolve(text).unwrap().tuning.write_time_target;
    assert_eq!(target(""), Duration::from_millis(540));
    assert_eq!(target("rtt = '300ms'"), Duration::from_millis(1_700));
    assert_eq!(target("rtt = '300ms'\nwrite_time_target = '1s'"), Duration::from_secs(1));
}

#[test]
fn flags_win_over_the_file() {
    let flags = parse("rtt = '5ms'").unwrap();
    let file = parse("rtt = '9ms'\nzone = 'dc1'").unwrap();
    let merged = flags.or(file);
    assert_eq!(merged.rtt.map(|rtt| rtt.to_string()), Some("5ms".to_owned()));
    assert_eq!(merged.zone.map(|zone| zone.to_string()), Some("dc1".to_owned()));
}

#[test]
fn errors_in_the_file_name_the_file_and_the_line() {
    let error = |text: &str| parse(text).unwrap_err().to_string();
    assert!(error("name = 'n1'\n\nzoom = 3").starts_with("node.toml:3: unknown field `zoom`"));
    assert!(error("name = 'n1'\nrtt = 'soon'").starts_with("node.toml:2: 'soon' is not a duration"));
    assert!(error("name = 'n1'\nname = 'n2'").starts_with("node.toml:2: duplicate key"));
    assert!(error("name = \n").starts_with("node.toml:1: "));
    assert!(error("client_addr = true").contains("an address as \"host:port\""));
    assert!(error("runtime_threads = -1").starts_with("node.toml:1: "));
    assert!(!error("name = \n").contains('\n'));
    let missing = NodeSettings::from_file(Path::new("/nonexistent/node.toml")).unwrap_err().to_string();
    assert!(missing.starts_with("can't read the configuration file /nonexistent/node.toml: "));
}

#[test]
fn an_error_in_pasted_text_names_its_cause() {
    for (text, cause) in [
        ("```toml\nname = 'n1'", "Markdown fence"),
        ("name\u{a0}= 'n1'", "no-break space"),
        ("\u{200b}name = 'n1'", "invisible character"),
        ("; name = 'n1'", "only # begins a comment"),
        ("name = “n1”", "typographic quotes"),
        ("connections_max = '10'", "a whole number, without quotes"),
    ] {
        let error = parse(text).unwrap_err().to_string();
        assert!(error.starts_with("node.toml:1: ") && error.contains(cause), "{error}");
    }
}

#[test]
fn a_file_with_cr_line_ends_is_read() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "# Node\rname = 'n1'\rconnections_max = 10\r").unwrap();
    assert_eq!(NodeSettings::from_file(file.path()).unwrap().connections_max, Some(10));
}

#[test]
fn ambiguous_values_in_the_file_get_a_warning() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "audit_bytes = '30m'\nrtt = '1m'\n[[backup]]\nname = 'a'\nurl = 's3://b'\nkeep = { window = '6M' }";
    std::fs::write(&file, text).unwrap();
    let (settings, warnings) = NodeSettings::from_file_with_warnings(file.path()).unwrap();
    assert_eq!(settings.audit_bytes, Some(Size(30_000_000)));
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].contains("audit_bytes: '30m' is read as a size of 30 MB"), "{warnings:?}");
    assert!(warnings[1].contains("window: '6M' is read as 6months"), "{warnings:?}");
}

#[test]
fn a_file_with_a_bom_or_in_utf16_is_read() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    let text = "name = 'n1'\r\ndata_dir = 'grüße'\r\n";
    let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.into(), format!("\u{feff}{text}").into_bytes(), utf16] {
        std::fs::write(&path, bytes).unwrap();
        let settings = NodeSettings::from_file(&path).unwrap();
        assert_eq!(settings.data_dir.as_deref(), Some(Path::new("grüße")));
    }
    std::fs::write(&path, b"name = 'n1'\ndata_dir = 'gr\xFC\xDFe'\n").unwrap();
    let error = NodeSettings::from_file(&path).unwrap_err().to_string();
    assert!(error.contains("line 2") && error.contains("UTF-8"), "{error}");
}

#[test]
fn addresses_and_members_can_be_toml_lists() {
    let both = |text: &str, list: &str| assert_eq!(resolve(text).unwrap(), resolve(list).unwrap());
    both("initial_cluster = 'n1=h1:7481,n2=h2:7481'", "initial_cluster = ['n1=h1:7481', 'n2=h2:7481']");
    both("join = 'h1:7481,h2:7481'", "join = ['h1:7481', 'h2:7481']");
    assert!(refusal("initial_cluster = [1]").contains("expected a string"));
    assert!(refusal("initial_cluster = { n1 = 'h1:7481' }").contains("members like \"n1=h1:7481,n2=h2:7481\""));
    assert!(refusal("zone = ['dc1']").contains("expected a name"));
}

#[test]
fn a_tilde_in_a_path_expands_to_the_home_directory() {
    let config = ResolvedConfig::resolve(parse("name = 'n1'\ndata_dir = ' ~/quorate '").unwrap()).unwrap();
    let home = std::env::home_dir().unwrap();
    assert_eq!(config.data_dir, home.join("quorate"));
    let config = resolve("[[backup]]\nname = 'main'\nurl = 's3://b/p'\nidentity_file = '~/key.txt'").unwrap();
    assert_eq!(config.archive.places[0].care.identity_file, Some(home.join("key.txt")));
    assert!(backup_refusal("credentials_file = '~/no/such'").contains(&format!("{}/no/such", home.display())));
}

#[test]
fn missing_settings_say_where_to_give_them() {
    let error = ResolvedConfig::resolve(NodeSettings::default()).unwrap_err();
    let expected = "--name is missing; give the flag, QUORATE_NAME, or name in the configuration file";
    assert_eq!(error.to_string(), expected);
    let error = ResolvedConfig::resolve(parse("name = 'n1'").unwrap()).unwrap_err();
    assert!(error.to_string().contains("QUORATE_DATA_DIR, or data_dir"));
}

#[test]
fn invalid_settings_are_rejected_with_a_remedy() {
    let cases = [
        ("client_addr = 'h:1'\npeer_addr = 'h:1'", "share a port"),
        ("client_addr = '0.0.0.0:7481'", "share a port"),
        ("client_addr = '0.0.0.0:7480'", "add --advertise-client-url http://HOST:7480"),
        ("peer_addr = '[::]:7481'", "add --advertise-peer-addr HOST:7481"),
        ("advertise_peer_addr = '0.0.0.0:7481'", "a wildcard address that other members can't connect to"),
        ("initial_cluster = 'n2=h2:7481'", "--name n1 is not in --initial-cluster n2=h2:7481"),
        ("initial_cluster = 'n1=h1:9999'", "or add --advertise-peer-addr h1:9999 if a port mapping"),
        ("initial_cluster = 'n1=h1:7481'\nadvertise_peer_addr = 'h9:7481'", "make them the same"),
        ("initial_cluster = 'n1=0.0.0.0:7481'", "a wildcard address that other members can't connect to"),
        ("rtt = '0ms'", "it must be 1ms to 2s"),
        ("rtt = '1m'", "it must be 1ms to 2s"),
        ("value_bytes_max = 0", "it must be at least 1"),
        ("value_bytes_max = '1GiB'", "--value-bytes-max is 1GiB; it must be at most"),
        ("snapshot_log_bytes = 1", "it must be at least 64KiB"),
        ("catchup_limit = 0", "--catchup-limit is 0/s; it must be at least 64KiB/s; to have no limit,"),
        ("catchup_limit = '50'", "--catchup-limit is 50/s"),
        ("catchup_limit = 'much'", "'much' is not a rate; it must be like 50MiB/s"),
        ("log_cache_bytes = 1", "it must be at least 1MiB"),
        ("write_buffer_bytes = '1MiB'", "it must be at least 16MiB"),
        ("runtime_threads = 0", "it must be 1 to 256"),
        ("connections_max = 0", "it must be 1 to 1000000"),
        ("in_flight_bytes_max = '1MiB'", "it must be at least 16MiB"),
        ("slow_request_threshold = '2m'", "it must be 0s to 1m"),
        ("write_time_target = '1ms'", "it must be 100ms to 1m"),
    ];
    for (settings, expected) in cases {
        let refusal = refusal(settings);
        assert!(refusal.contains(expected) && !refusal.contains('\n'), "{settings}: {refusal}");
    }
}

#[test]
fn history_retention_is_a_nonzero_age_size_or_revision_count() {
    assert_eq!(resolve("").unwrap().history, History::Share);
    for (value, kept) in [
        ("'all'", History::All),
        ("'7d'", History::Age(Duration::from_hours(7 * 24))),
        ("'10m'", History::Age(Duration::from_mins(10))),
        ("'10GiB'", History::Bytes(10 << 30)),
        ("'10MB'", History::Bytes(10_000_000)),
        ("'1000'", History::Revisions(1_000)),
        ("1000", History::Revisions(1_000)),
    ] {
        assert_eq!(resolve(&format!("history = {value}")).unwrap().history, kept, "{value}");
    }
    for (values, expected) in [
        (["'0s'", "'0d'", "'0B'", "'0'", "0"], "keeps nothing; the minimum is 1, 1B or 1s"),
        (["'10M'", "'-1d'", "-1", "''", "'for ever'"], "is not an age such as 7d, a size"),
    ] {
        for value in values {
            let refused = refusal(&format!("history = {value}"));
            assert!(refused.contains(expected), "{value}: {refused}");
        }
    }
}

#[test]
fn incomplete_tls_or_jwt_settings_are_rejected() {
    let tls = ["tls_cert = '/c'", "tls_key = '/k'", "tls_ca = '/a'", "tls_client_ca = '/u'", "tls_optional = true"];
    let jwt = ["jwt_keys = '/k'", "jwt_issuer = 'i'", "jwt_audience = 'a'", "jwt_claim = 'name'"];
    for lines in [&tls[..], &jwt[..]] {
        // Try every subset, with one bit per line. The first three lines are required.
        for bits in 1..(1_u32 << lines.len()) {
            let chosen: Vec<_> = (0..lines.len()).filter(|at| bits & (1 << at) != 0).map(|at| lines[at]).collect();
            let expected = if bits & 0b111 == 0b111 { "accepted" } else { "give all three" };
            assert!(refusal(&chosen.join("\n")).contains(expected), "{chosen:?}");
        }
    }
    for named in ["'i'", "'a'"] {
        assert!(refusal(&jwt.join("\n").replace(named, "''")).contains("give all three"), "{named} is empty");
    }
}

#[test]
fn initial_cluster_supplies_the_advertised_peer_address() {
    let config = resolve("peer_addr = '0.0.0.0:7481'\ninitial_cluster = 'n1=h1:7481'").unwrap();
    assert_eq!(config.advertise_peer_addr.to_string(), "h1:7481");
    let config = resolve("initial_cluster = 'n1=h1:9999'\nadvertise_peer_addr = 'h1:9999'").unwrap();
    assert_eq!(config.peer_addr.port(), 7481);
}

#[test]
fn initial_cluster_constrains_only_a_bootstrapping_node() {
    let shared = "initial_cluster = 'n1=h1:7481,n2=h2:7481'";
    let elsewhere = format!("{shared}\nadvertise_peer_addr = 'h9:7481'");
    let later = "name = 'n4'\ninitial_cluster = 'n1=h1:7481,n2=h2:7481'\nlearner = true";
    let dir = tempfile::tempdir().unwrap();
    let resolve_in = |text: &str| {
        let settings = parse(text).unwrap().or(parse("name = 'n1'").unwrap());
        ResolvedConfig::resolve(NodeSettings { data_dir: Some(dir.path().to_owned()), ..settings })
    };
    assert!(resolve_in(&elsewhere).is_err() && resolve_in(later).is_err());
    // `join` takes precedence over an `initial_cluster` in a file that all nodes share.
    let joins = "join = 'h1:7481'";
    assert_eq!(resolve_in(&format!("{elsewhere}\n{joins}")).unwrap().advertise_peer_addr.to_string(), "h9:7481");
    assert!(resolve_in(&format!("{later}\n{joins}")).unwrap().learner);
    // A node with an identity no longer bootstraps.
    std::fs::write(dir.path().join("identity"), "").unwrap();
    assert_eq!(resolve_in(&elsewhere).unwrap().advertise_peer_addr.to_string(), "h9:7481");
    assert!(resolve_in(later).is_ok());
}

#[test]
fn peers_exclude_the_other_ways_to_find_members_and_allow_a_role() {
    let peers = "peers = ['h2:7481', '127.0.0.1:7481']";
    let config = resolve(&format!("{peers}\nreplaces = 'n2'")).unwrap();
    assert_eq!(config.known_peer_addrs(), ["127.0.0.1:7481", "h2:7481"]);
    assert!(resolve(&format!("{peers}\nlearner = true")).unwrap().learner);
    assert!(refusal(&format!("{peers}\njoin = 'h2:7481'")).contains("--peers can't be used with --join"));
    assert!(refusal(&format!("{peers}\ninitial_cluster = 'n1=h1:7481'")).contains("with --initial-cluster"));
    let shared = resolve("initial_cluster = 'n1=h1:7481,n2=h2:7481'\njoin = 'h2:7481,h3:7481'").unwrap();
    assert_eq!(shared.known_peer_addrs(), ["h1:7481", "h2:7481", "h3:7481"]);
}

#[test]
fn explicit_advertised_addresses_are_distinguished_from_defaults() {
    assert_eq!(resolve("").unwrap().advertised, AdvertisedLocation::default());
    let said = resolve("client_addr = 'h1:80'\npeer_addr = 'h1:7481'\ninitial_cluster = 'n1=n1.example:7481'")
        .unwrap()
        .advertised;
    let peer = said.peer_addr.unwrap();
    let client = said.client_url.unwrap();
    assert_eq!((peer.address.as_str(), peer.named, peer.listener.as_str()), ("n1.example:7481", true, "h1:7481"));
    assert_eq!((client.address.as_str(), client.named), ("http://h1:80", false));
}

#[test]
fn dev_nodes_take_neighbouring_ports() {
    let nodes = ResolvedConfig::dev(3, Path::new("d"), 7480, None).unwrap();
    let ports: Vec<_> = nodes.iter().map(|node| (node.client_addr.port(), node.peer_addr.port())).collect();
    assert_eq!(ports, [(7480, 7481), (7482, 7483), (7484, 7485)]);
    assert_eq!(nodes[2].data_dir, Path::new("d/n3"));
    assert!(nodes.iter().all(|node| node.initial_cluster == nodes[0].initial_cluster));
    assert!(ResolvedConfig::dev(3, Path::new("d"), 65530, None).is_ok());
    for (count, port) in [(0, 7480), (DEV_NODES_MAX + 1, 7480), (3, 65531), (1, 0)] {
        assert!(ResolvedConfig::dev(count, Path::new("d"), port, None).is_err());
    }
}

/// The error for a `[[backup]]` block with these lines added.
fn backup_refusal(more: &str) -> String {
    refusal(&format!("[[backup]]\nname = 'main'\nurl = 's3://bucket/prefix'\n{more}"))
}

#[test]
fn a_backup_target_needs_only_a_name_and_a_url() {
    let config = resolve("[[backup]]\nname = 'main'\nurl = 'file:///srv/backup'").unwrap();
    let target = &config.archive.places[0];
    assert_eq!((target.name.as_str(), target.log, target.durable), ("main", true, true));
    assert_eq!((target.flush_interval, target.flush_bytes), (Duration::from_secs(1), 4 << 20));
    assert_eq!((target.merge_interval, target.bandwidth), (Duration::from_mins(5), None));
    assert_eq!(target.full.to_string(), "0 3 * * *");
    assert_eq!(config.archive.offsite.min_copies, 1);
    assert_eq!(resolve("").unwrap().archive, crate::node::ArchiveConfig::default());
}

#[test]
fn every_setting_of_a_backup_target_is_applied() {
    let config = resolve(
        "offsite_min_copies = 2\noffsite_prefixes = ['money/']\n\
         [[backup]]\nname = 'a'\nurl = 's3://bucket/a'\ndirection = 'out'\ndata = ['log', 'full']\nfull = '*/5 * * * *'\n\
         flush_interval = '100ms'\nflush_bytes = '64KiB'\nmerge_interval = '0s'\nrecipients = []\n\
         options = { aws_region = 'eu-central-1' }\nbandwidth = '5MiB'\n\
         [[backup]]\nname = 'b'\nurl = 's3://bucket/b'\n[[backup]]\nname = 'c'\nurl = 'gs://bucket/c'\ndata = ['full']",
    )
    .unwrap();
    let names: Vec<_> = config.archive.places.iter().map(|target| (target.name.as_str(), target.durable)).collect();
    assert_eq!(names, [("a", true), ("b", true), ("c", false)], "a target without the log is not durable");
    let first = &config.archive.places[0];
    assert_eq!((first.merge_interval, first.bandwidth), (Duration::ZERO, Some(5 << 20)));
    assert_eq!(first.options["aws_region"], "eu-central-1");
    assert_eq!(config.archive.offsite.prefixes, [&b"money/"[..]]);
}

#[test]
fn maintenance_settings_of_a_backup_target_are_applied() {
    let care = |more: &str| {
        let text = format!("[[backup]]\nname = 'a'\nurl = 's3://bucket/a'\n{more}");
        resolve(&text).unwrap().archive.places[0].care.clone()
    };
    let defaults = care("");
    assert_eq!((defaults.verify.to_string().as_str(), defaults.level.number(), defaults.keep), ("0 5 * * *", 2, None));
    let all = care("verify_level = 4\nprune = '0 1 * * *'\n[backup.keep]\nwindow = '30d'\nmonthly = 0");
    assert_eq!((all.level.number(), all.prune.to_string().as_str()), (4, "0 1 * * *"));
    let keep = all.keep.unwrap();
    assert_eq!((keep.window, keep.daily, keep.monthly), (Duration::from_hours(30 * 24), 7, 0));
    let (_, public) = crate::backup::format::seal::Identities::generate();
    let sealed = backup_refusal(&format!("verify_level = 3\nrecipients = ['{public}']"));
    assert!(sealed.contains("can't be read without a private key; give identity_file"), "{sealed}");
}

#[test]
fn drills_are_on_by_default_if_the_node_can_decrypt_the_archive() {
    let drill = |more: &str| {
        let text = format!("[[backup]]\nname = 'a'\nurl = 's3://bucket/a'\n{more}");
        resolve(&text).unwrap().archive.places[0].drill.as_ref().map(ToString::to_string)
    };
    let (_, public) = crate::backup::format::seal::Identities::generate();
    let sealed = format!("recipients = ['{public}']");
    assert_eq!(drill("").as_deref(), Some("0 4 * * 0"));
    assert_eq!(drill("drill = '0 5 1 * *'").as_deref(), Some("0 5 1 * *"));
    assert_eq!((drill("drill = 'never'"), drill(&sealed)), (None, None));
    assert_eq!(drill(&format!("{sealed}\nidentity_file = '/key'")).as_deref(), Some("0 4 * * 0"));
    let refused = backup_refusal(&format!("{sealed}\ndrill = '0 4 * * 0'"));
    assert!(refused.contains("private key") && refused.contains("quorate backup drill"), "{refused}");
    assert!(backup_refusal("drill = 'weekly'").contains("or \"never\""), "the error names the allowed values");
    let missing = backup_refusal("credentials_env = { token = 'QUORATE_BACKUP_NO_SUCH' }");
    assert!(missing.contains("environment variable QUORATE_BACKUP_NO_SUCH, which"), "{missing}");
}

#[test]
fn an_invalid_backup_target_is_rejected_with_the_allowed_values() {
    let cases = [
        ("full = 'daily'", "full: 'daily' is not a valid schedule"),
        ("full = '0 3 30 2 *'", "never runs"),
        ("flush_interval = '10ms'", "flush_interval is 10ms; it must be 100ms to 1h"),
        ("flush_interval = '2h'", "it must be 100ms to 1h"),
        ("flush_bytes = 1000", "it must be 64KiB to 64MiB"),
        ("merge_interval = '2d'", "merge_interval is 2days; it must be 200ms to 1day"),
        ("bandwidth = '1KiB'", "it must be at least 64KiB/s"),
        ("data = ['log']", "data must include \"full\""),
        ("data = ['log', 'state']", "unknown variant"),
        ("direction = 'in'", "unknown variant"),
        ("recipients = ['AGE-SECRET-KEY-1ABC']", "servers need no private key"),
        ("recipients = ['somebody']", "not an age public key"),
        ("credentials_file = '/does/not/exist'", "can't read credentials_file /does/not/exist"),
        ("passphrase = 'x'", "unknown field `passphrase`"),
        ("verify = 'often'", "verify: 'often' is not a valid schedule"),
        ("verify_level = 5", "verify_level is 5; it must be 1"),
        ("prune = '0 4 * * *'", "there is no retention policy"),
        ("[backup.keep]\nyearly = 3", "unknown field `yearly`"),
        ("[[backup]]\nname = 'main'\nurl = 's3://bucket/other'", "have the same name or url"),
        ("[[backup]]\nname = 'other'\nurl = 's3://bucket/prefix'", "have the same name or url"),
        ("[[backup]]\nname = 'other'\nurl = 's3://bucket/prefix/'", "have the same name or url"),
        ("[[backup]]\nname = 'other'\nurl = 'S3://bucket//%70refix'", "have the same name or url"),
    ];
    for (more, expected) in cases {
        let refused = backup_refusal(more);
        assert!(refused.contains(expected), "{more}: {refused}");
    }
    for url in [
        "",
        "bucket",
        "ftp://bucket/x",
        "s3://",
        "file://relative",
        "s3://key:secret@bucket/x",
        "s3://b/x?key=secret",
        "s3://b/x#1",
    ] {
        let refused = refusal(&format!("[[backup]]\nname = 'main'\nurl = '{url}'"));
        assert!(refused.contains("is not a valid backup target") && !refused.contains("secret"), "{url}: {refused}");
    }
    let copies = refusal("offsite_min_copies = 2\n[[backup]]\nname = 'main'\nurl = 's3://bucket/prefix'");
    assert!(copies.contains("offsite_min_copies is 2, but 1 [[backup]] blocks count"), "{copies}");
    assert!(refusal("offsite_prefixes = ['a']").contains("add blocks"));
}

#[test]
fn a_single_backup_target_may_be_a_plain_table() {
    let config = resolve("[backup]\nname = 'main'\nurl = 'file:///srv/backup'\n[backup.keep]\nwindow = '7d'").unwrap();
    let [target] = &config.archive.places[..] else { panic!("expected one target") };
    assert_eq!((target.name.as_str(), target.care.keep.is_some()), ("main", true));
    let wrong = refusal("[backup]\nname = 'main'\nurl = 'file:///srv/backup'\ncolour = 'red'");
    assert!(wrong.contains("unknown field `colour`"), "{wrong}");
    assert!(refusal("backup = 'file:///srv/backup'").contains("a [[backup]] block for each target"));
}

#[test]
fn an_option_that_the_store_does_not_have_is_refused_at_the_start() {
    for (url, option) in [
        ("s3://b/p", "aws_regoin"),
        ("gs://b/p", "aws_region"),
        ("az://b/p", "account"),
        ("file:///srv/backup", "aws_region"),
    ] {
        let refused = refusal(&format!("[[backup]]\nname = 'main'\nurl = '{url}'\noptions = {{ {option} = 'x' }}"));
        assert!(refused.contains(&format!("has no option \"{option}\"")) && refused.contains("main"), "{refused}");
    }
    resolve("[[backup]]\nname = 'a'\nurl = 'az://b/p'\noptions = { AZURE_STORAGE_ACCOUNT = 'x' }").unwrap();
}

#[test]
fn an_offsite_prefix_is_cut_at_a_wildcard_and_matches_with_and_without_a_leading_slash() {
    let block = "[[backup]]\nname = 'main'\nurl = 's3://b/p'";
    for (text, expected) in [
        ("money/", &["money/"][..]),
        ("money/*", &["money/"]),
        ("/money/", &["/money/", "money/"]),
        ("*", &[""]),
        ("users/*/money", &["users/"]),
    ] {
        let config = resolve(&format!("offsite_prefixes = ['{text}']\n{block}")).unwrap();
        assert_eq!(config.archive.offsite.prefixes, expected, "{text}");
    }
}

#[test]
fn credentials_come_from_a_file_and_are_never_shown() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s3.env");
    std::fs::write(&path, "# for the bucket\nexport AWS_ACCESS_KEY_ID=\"one\"\n\nAWS_SECRET_ACCESS_KEY = two=2\n")
        .unwrap();
    let block = format!("[[backup]]\nname = 'main'\nurl = 's3://b/p'\ncredentials_file = '{}'", path.display());
    let config = resolve(&block).unwrap();
    let options = &config.archive.places[0].options;
    assert_eq!((options["aws_access_key_id"].as_str(), options["aws_secret_access_key"].as_str()), ("one", "two=2"));
    assert!(!format!("{config:?}").contains("two=2"));
    std::fs::write(&path, "AWS_ACCESS_KEY_ID=one\ntopsecret\n").unwrap();
    let refused = refusal(&block);
    assert!(refused.contains("s3.env:2: expected KEY=VALUE") && !refused.contains("topsecret"), "{refused}");
    let given =
        parse("[[backup]]\nname = 'main'\nurl = 's3://b/p'\noptions = { aws_secret_access_key = 'hidden' }").unwrap();
    assert!(!format!("{given:?}").contains("hidden"));
}

#[test]
fn an_error_in_the_file_never_shows_a_secret() {
    let backup = "[[backup]]\nname = 'main'\nurl = 's3://bucket'\n";
    for text in [
        format!("{backup}options = 'aws_secret_access_key=hunter2'"),
        format!("{backup}options = {{ aws_secret_access_key = \"hunter2 }}"),
        format!("{backup}options = {{ aws_secret_access_key = hunter2 }}"),
        format!("{backup}recipients = 'AGE-SECRET-KEY-1hunter2'"),
        "advertise_client_url = 'https://me:hunter2@host'".to_owned(),
        "[[sync]]\nname = 'a'\nsource = 'https://me:hunter2@host'\ndata = []".to_owned(),
    ] {
        let error = parse(&text).unwrap_err().to_string();
        assert!(error.starts_with(PATH) && !error.contains("hunter2"), "{error}");
    }
    let settings = parse("encryption_key_from = 'command:vault read -token=hunter2 key'").unwrap();
    assert!(!format!("{settings:?}").contains("hunter2"));
}

#[test]
fn memory_sizes_the_caches_and_a_separate_setting_overrides_only_its_share() {
    let mib = |text| {
        let config = resolve(text).unwrap();
        let ResourceLimits { state_cache_bytes, value_cache_bytes, write_buffer_bytes, .. } = config.tuning;
        let log = config.tuning.log_cache_bytes;
        let bodies = config.tuning.in_flight_bytes_max as u64;
        [state_cache_bytes, value_cache_bytes, write_buffer_bytes, log, bodies].map(|bytes| bytes >> 20)
    };
    assert_eq!(mib("memory = '256MiB'"), [24, 8, 32, 16, 16]);
    assert_eq!(mib("memory = '1GiB'"), [307, 102, 128, 64, 64]);
    assert_eq!(mib("memory = '1GiB'\nvalue_cache_bytes = '7MiB'"), [307, 7, 128, 64, 64]);
    assert!(refusal("memory = 1024").contains("--memory is 1KiB; it must be at least 256MiB"));
    let warnings = resolve("memory = '256MiB'\nstate_cache_bytes = '640MiB'").unwrap().memory_warnings();
    assert!(warnings.concat().contains("can take 762MiB, but --memory is 256MiB"), "{warnings:?}");
}

#[test]
fn the_nodes_of_a_development_cluster_share_its_memory() {
    let dev = |mib| ResolvedConfig::dev(3, Path::new("d"), 7480, Some(Size::mib(mib)));
    assert_eq!(dev(900).unwrap()[2].memory.total, Size::mib(300));
    assert!(dev(512).unwrap_err().to_string().contains("at least 768MiB, which is 256MiB for each node"));
}

fn resolved(toml: &str) -> Result<VerifyConfig, String> {
    let settings = NodeSettings::from_toml(toml, Path::new("test.toml")).map_err(|error| error.to_string())?;
    verify_config(&settings).map_err(|error| error.to_string())
}

#[test]
fn verification_is_on_by_default_and_each_part_can_be_turned_off() {
    assert_eq!(resolved(""), Ok(VerifyConfig::default()));
    let config = resolved("verify_interval = 'off'\nscrub_interval = '1h'\nverify_repair = false").unwrap();
    assert_eq!((config.compare_interval, config.scrub_interval), (None, Some(Duration::from_hours(1))));
    assert!(!config.repairs);
}

#[test]
fn the_error_for_an_out_of_range_setting_names_its_flag_and_how_to_disable_the_check() {
    let error = resolved("scrub_interval = '0s'").unwrap_err();
    assert!(error.contains("--scrub-interval is 0s") && error.contains("'off'"), "{error}");
    assert!(resolved("scrub_limit = '1KiB/s'").unwrap_err().contains("--scrub-limit is"));
}
