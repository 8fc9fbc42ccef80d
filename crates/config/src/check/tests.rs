//! Tests of whole files: valid ones, and for each rule a file that breaks it, with the error
//! message.

use std::path::Path;
use std::time::Duration;

use proptest::prelude::*;

use crate::{AllocationPolicy, Checksum, Config, ConfigError, Origin, Overrides, Value};

const SAMPLE: &str = include_str!("../../../../mcomp.cfg");
const ALL_KEYS: &str = include_str!("../../../../docs/reference/all-keys.cfg");

const SERVERS: &str =
    "[[server]]\naddress = \"10.0.0.1:7401\"\n[[server]]\naddress = \"10.0.0.2:7401\"\n";

fn parse(text: &str) -> Result<Config, ConfigError> {
    Config::parse(
        text,
        Path::new("/etc/mcomp/mcomp.cfg"),
        &Overrides::default(),
    )
}

/// A configuration of two servers with other settings.
fn parse_two(cluster: &str, rest: &str) -> Result<Config, ConfigError> {
    parse(&format!("[cluster]\n{cluster}\n{SERVERS}{rest}"))
}

fn parse_rest(rest: &str) -> Result<Config, ConfigError> {
    parse_two("name = \"demo\"\nk = \"1M\"\nn = 2", rest)
}

fn assert_rejected(result: Result<Config, ConfigError>, part: &str) {
    let message = result.expect_err(part).to_string();
    assert!(message.contains(part), "expected {part:?} in: {message}");
}

#[test]
fn the_sample_is_right() {
    let config = parse(SAMPLE).unwrap();
    assert_eq!(config.name(), "demo");
    assert_eq!(
        (config.k(), config.n(), config.space()),
        (64 << 20, 3, 192 << 20)
    );
    assert_eq!(config.servers()[2].address.as_str(), "127.0.0.1:7403");
    let snapshot = config.servers()[2].snapshot.as_ref().unwrap();
    assert_eq!(snapshot.as_str(), "127.0.0.1:7503");
    assert_eq!(config.snapshot().every, Some(Duration::from_secs(60)));
    assert_eq!(config.snapshot().dir, Path::new("/etc/mcomp/snapshots"));
    assert_eq!(config.op_log(1), None);
}

#[test]
fn the_sample_fits_on_one_screen() {
    assert!(SAMPLE.lines().count() <= 24);
    assert!(SAMPLE.lines().all(|line| line.len() <= 80));
}

/// The reference has optional keys behind `#`. They must be valid.
#[test]
fn the_reference_shows_every_key_with_its_default() {
    let uncommented: String = ALL_KEYS
        .lines()
        .map(|line| match line.strip_prefix('#') {
            Some(key) if !key.starts_with(' ') => format!("{key}\n"),
            _ => format!("{line}\n"),
        })
        .collect();
    let config = parse(&uncommented).unwrap();
    let defaults = parse(SAMPLE).unwrap();
    for (shown, default) in config.shown().iter().zip(defaults.shown()) {
        assert_eq!(
            shown.origin,
            Origin::File,
            "{} is not in the reference",
            shown.key
        );
        if default.value != Value::Null && !shown.key.ends_with("http") {
            assert_eq!(shown.value, default.value, "{}", shown.key);
        }
    }
}

#[test]
fn only_scratch_clusters_without_replicas_take_memory_on_demand() {
    let cluster = "name = 'scratch-0123456789ab'\nk = '1024GiB'\nn = 2\non_demand = true";
    let config = parse_two(cluster, "").unwrap();
    assert!(config.is_on_demand());
    assert_eq!(config.client().timeout, Duration::from_secs(360));
    assert_eq!(config.metadata().placement, AllocationPolicy::Spread);
    let packed = parse_two(cluster, "[metadata]\nplacement = 'pack'").unwrap();
    assert_eq!(packed.metadata().placement, AllocationPolicy::Pack);

    let permanent = cluster.replace("scratch-", "grid-");
    let replicated = format!("{cluster}\nreplicas = 3");
    for cluster in [permanent, replicated] {
        assert_rejected(parse_two(&cluster, ""), "is only for scratch clusters");
    }
}

#[test]
fn defaults_are_the_documented_ones() {
    let config = parse_rest("").unwrap();
    let (snapshot, limits, client) = (config.snapshot(), config.limits(), config.client());
    assert_eq!(config.replicas(), 1);
    assert_eq!(
        (
            snapshot.master,
            snapshot.keep,
            snapshot.full_every,
            snapshot.level
        ),
        (0, 10, 24, 1)
    );
    assert_eq!(snapshot.every, None);
    assert_eq!(snapshot.hold_max, Duration::from_millis(100));
    assert_eq!(snapshot.time_limit, Duration::from_secs(600));
    assert_eq!(
        (limits.max_connections, limits.max_connections_per_address),
        (None, None)
    );
    assert_eq!(limits.handshake_timeout, Duration::from_secs(5));
    assert_eq!(limits.frame_timeout, Duration::from_secs(10));
    assert_eq!(limits.write_timeout, Duration::from_secs(10));
    assert_eq!(limits.retry_window, Duration::from_secs(60));
    assert_eq!(limits.buffer_budget_bytes, 256 << 20);
    assert_eq!(client.timeout, Duration::from_secs(30));
    assert_eq!(client.command_timeout, Duration::from_secs(5));
    assert_eq!(client.connect_timeout, Duration::from_secs(2));
    assert_eq!((client.max_connections, client.unix), (64, true));
    assert_eq!(client.checksum, Checksum::Auto);
    assert!(config.encrypt());
}

#[test]
fn the_calls_of_a_job_wait_out_an_outage_by_default() {
    let cluster = "name = \"scratch-0123456789ab\"\nk = \"1M\"\nn = 2";
    let config = parse_two(cluster, "").unwrap();
    assert!(config.client().timeout > mcomp_wire::timeouts::OUTAGE_TIMEOUT);
    assert_eq!(config.limits().retry_window, config.client().timeout);
    assert_eq!(config.client().command_timeout, Duration::from_secs(5));
    let hasty = parse_two(cluster, "[client]\ntimeout = \"2s\"").unwrap();
    assert_eq!(hasty.client().timeout, Duration::from_secs(2));
}

#[test]
fn required_keys_have_no_default() {
    for key in ["cluster.name", "cluster.k", "cluster.n"] {
        assert_rejected(
            parse(""),
            &format!("/etc/mcomp/mcomp.cfg: {key}: is missing"),
        );
    }
}

#[test]
fn cluster_values_are_checked() {
    for (cluster, part) in [
        (
            "name = \"\"\nk = 4096\nn = 2",
            ":2: cluster.name: \"\" cannot be part",
        ),
        ("name = \"-a\"\nk = 4096\nn = 2", "a letter or digit first"),
        (
            "name = \"Demo\"\nk = 4096\nn = 2",
            "\"Demo\" cannot be part",
        ),
        ("name = 5\nk = 4096\nn = 2", "write it in quotes"),
        (
            "name = \"a\"\nk = 0\nn = 2",
            "0 is not a multiple of 4096: write 4 KiB",
        ),
        (
            "name = \"a\"\nk = 65000\nn = 2",
            ":3: cluster.k: 65000 is not a multiple of 4096: write 60 KiB or 64 KiB",
        ),
        ("name = \"a\"\nk = -4096\nn = 2", "-4096 is not a size"),
        ("name = \"a\"\nk = \"1.5M\"\nn = 2", "has a fraction"),
        (
            "name = \"a\"\nk = \"1048576T\"\nn = 2",
            "write at most 576460752303423488",
        ),
        (
            "name = \"a\"\nk = 4096\nn = 3",
            "3 servers, but the file lists 2 [[server]]: write n = 2",
        ),
        (
            "name = \"a\"\nk = 4096\nn = 0",
            "0 is not a whole number from 1 to 256",
        ),
        (
            "name = \"a\"\nk = 4096\nn = 257",
            "257 is not a whole number",
        ),
        (
            "name = \"a\"\nk = 4096\nn = \"2\"",
            "write it without quotes",
        ),
        (
            "name = \"a\"\nk = 4096\nn = 2\nreplicas = 3",
            "3 replicas need 3 servers, but there are only 2",
        ),
        (
            "name = \"a\"\nk = 4096\nn = 2\nreplicas = 2",
            "2 is not 1, 3 or 5",
        ),
    ] {
        assert_rejected(parse_two(cluster, ""), part);
    }
    let name_longest = "a".repeat(40);
    let cluster = |name: &str| format!("name = \"{name}\"\nk = 4096\nn = 2");
    assert!(parse_two(&cluster(&name_longest), "").is_ok());
    assert_rejected(parse_two(&cluster(&(name_longest + "a")), ""), "1 to 40");
    assert_rejected(
        parse("cluster = { name = 'a', k = 4096, n = 2 }"),
        "lists none",
    );
}

#[test]
fn the_whole_space_may_be_2_to_the_60() {
    let config = parse_two("name = \"a\"\nk = \"524288T\"\nn = 2", "").unwrap();
    assert_eq!(config.space(), 1 << 60);
}

#[test]
fn section_values_are_checked() {
    for (rest, part) in [
        (
            "[snapshot]\nmaster = 2",
            ":10: snapshot.master: 2 is not a server: ids are 0 to 1",
        ),
        (
            "[snapshot]\nevery = \"99ms\"",
            "is not between 100ms and 8760h, or \"off\"",
        ),
        (
            "[snapshot]\nevery = 60",
            "60 is not a duration: write a string such as \"5s\", or \"off\"",
        ),
        (
            "[snapshot]\nevery = \"60s\"",
            ":5: server.0.snapshot: is missing, and snapshots are scheduled",
        ),
        ("[snapshot]\ndir = \"\"", "is not a path"),
        ("[snapshot]\nkeep = 0", "0 is not a whole number from 1"),
        ("[snapshot]\nlevel = 20", "from -7 to 19"),
        ("[snapshot]\nhold_max = \"25h\"", "is not between 1ms and"),
        (
            "[limits]\nframe_timeout = \"0s\"",
            "\"0s\" is not between 1ms and 24h",
        ),
        ("[limits]\nbuffer_budget = \"1K\"", "the minimum is 1 MiB"),
        ("[client]\nunix = \"yes\"", "neither true nor false"),
        (
            "[client]\nchecksum = true",
            "true is not \"auto\", \"on\" or \"off\"",
        ),
        ("[trace]\nlog_level = \"loud\"", "is not one of error, warn"),
        ("[snapshot]\nbackup = \"ftp://host\"", "is not a folder or"),
        ("[snapshot]\nbackup = \"s3://\"", "is not a folder or"),
        (
            "[snapshot]\nbackup = \"s3://id:key@bucket\"",
            "without credentials",
        ),
        (
            "[snapshot]\ns3_endpoint = \"https://id:key@host\"",
            "must not have a user",
        ),
        ("[snapshot]\ns3_region = \"eu/west\"", "is not a region"),
        (
            "[snapshot]\nbackup = \"snapshots\"",
            "is the same as snapshot.dir",
        ),
        ("[trace]\nop_log = \"\"", "is not a path"),
    ] {
        assert_rejected(parse_rest(rest), part);
    }
}

#[test]
fn servers_are_checked() {
    let cluster = "[cluster]\nname = 'a'\nk = 4096\nn = 2\n";
    for (servers, part) in [
        ("[[server]]\n[[server]]", ":5: server.0.address: is missing"),
        (
            "[[server]]\naddress = 'a:1'\nzone = ''\n[[server]]",
            ":7: server.0.zone: \"\" is not a zone",
        ),
        (
            "[[server]]\naddress = 'a:0'\n[[server]]",
            ":6: server.0.address: \"a:0\" has port 0",
        ),
        (
            "[[server]]\naddress = 'a:1'\n[[server]]\naddress = 'A:1'",
            ":8: server.1.address: a:1 is already used by server.0.address at line 6",
        ),
        (
            "[[server]]\naddress = 'a:1'\nsnapshot = 'a:1'\n[[server]]\naddress = 'b:1'",
            ":7: server.0.snapshot: a:1 is already used by server.0.address at line 6",
        ),
        (
            "[[server]]\naddress = 'a:1'\nhttp = 'b'\n[[server]]",
            ":7: server.0.http: \"b\"",
        ),
        (
            "[[server]]\naddress = '127.0.0.1:1'\nhttp = '127.0.0.1:2'\n[[server]]\naddress = \
             '127.0.0.1:2'",
            ":7: server.0.http: 127.0.0.1:2 is already used by server.1.address at line 9",
        ),
        (
            "[[server]]\naddress = 'a:1'\nhttp = '127.0.0.1:9'\n[[server]]\naddress = 'a:2'\nhttp \
             = '127.0.0.1:9'",
            ":10: server.1.http: 127.0.0.1:9 is already used by server.0.http at line 7",
        ),
        (
            "[[server]]\naddress = 'a:1'\nhttp = 'm:9'\n[[server]]\naddress = 'b:1'\nhttp = 'm:9'",
            ":10: server.1.http: m:9 is already used by server.0.http at line 7",
        ),
    ] {
        assert_rejected(parse(&format!("{cluster}{servers}")), part);
    }
}

#[test]
fn each_machine_has_a_loopback_of_its_own_for_monitors() {
    for http in ["127.0.0.1:9400", "[::1]:9400", "localhost:9400"] {
        let server = |host: &str| format!("[[server]]\naddress = '{host}:1'\nhttp = '{http}'\n");
        let text = format!(
            "[cluster]\nname = 'a'\nk = 4096\nn = 2\n{}{}",
            server("10.0.0.1"),
            server("10.0.0.2")
        );
        let config = parse(&text).unwrap();
        let read: Vec<_> = config
            .servers()
            .iter()
            .map(|server| server.http.as_ref().unwrap().as_str())
            .collect();
        assert_eq!(read, [http; 2]);
    }
}

#[test]
fn all_problems_are_listed_in_the_order_of_the_file() {
    let overrides = Overrides {
        environment: vec![("MCOMP_CLIENT_UNIX".into(), "perhaps".into())],
        flags: vec![("client.timeout".into(), "never".into())],
        base_dir: None,
    };
    let text = "[snapshot]\nkeep = 0\nevry = 1\n[cluster]\nname = 'A'\nk = 1\nn = \
                1\n[[server]]\naddress = 'a:1'\n";
    let error = Config::parse(text, Path::new("mcomp.cfg"), &overrides).unwrap_err();
    let ConfigError::Invalid(problems) = &error else {
        panic!("{error}")
    };
    let places: Vec<String> = problems
        .iter()
        .map(|p| format!("{} {}", p.place, p.key))
        .collect();
    assert_eq!(
        places,
        [
            "mcomp.cfg:2 snapshot.keep",
            "mcomp.cfg:3 snapshot.evry",
            "mcomp.cfg:5 cluster.name",
            "mcomp.cfg:6 cluster.k",
            "$MCOMP_CLIENT_UNIX client.unix",
            "flag client.timeout",
        ]
    );
    assert!(
        error
            .to_string()
            .starts_with("6 problems in the configuration:\n  mcomp.cfg:2: ")
    );
}

#[test]
fn everything_is_shown_with_its_origin() {
    let overrides = Overrides {
        environment: vec![("MCOMP_CLUSTER_K".into(), "2M".into())],
        flags: vec![("client.timeout".into(), "300ms".into())],
        base_dir: None,
    };
    let config = Config::parse(SAMPLE, Path::new("/a/mcomp.cfg"), &overrides).unwrap();
    let shown = |key: &str| {
        let shown = config
            .shown()
            .iter()
            .find(|shown| shown.key == key)
            .unwrap();
        (shown.value.clone(), shown.origin.clone())
    };
    let variable = Origin::Variable("MCOMP_CLUSTER_K".into());
    assert_eq!(shown("cluster.k"), (Value::Size(2 << 20), variable));
    assert_eq!(
        shown("client.timeout"),
        (Value::String("300ms".into()), Origin::Flag)
    );
    assert_eq!(shown("cluster.n"), (Value::Integer(3), Origin::File));
    assert_eq!(
        shown("client.unix"),
        (Value::Boolean(true), Origin::Default)
    );
    assert_eq!(shown("trace.op_log"), (Value::Null, Origin::Default));
    assert_eq!(
        shown("server.0.address"),
        (Value::String("127.0.0.1:7401".into()), Origin::File)
    );
    assert_eq!(config.shown().len(), crate::keys::KEYS.len() + 3 * 5);
}

#[test]
fn relative_folders_begin_at_the_data_folder_if_there_is_one() {
    let data = Overrides {
        base_dir: Some("/data".into()),
        ..Overrides::default()
    };
    let text = SAMPLE.to_string() + "[trace]\nop_log = \"ops\"\n";
    let config = Config::parse(&text, Path::new("mcomp.cfg"), &data).unwrap();
    assert_eq!(config.folder(), Path::new("/data"));
    assert_eq!(config.snapshot().dir, Path::new("/data/snapshots"));
    assert_eq!(config.op_log(2).unwrap(), Path::new("/data/ops.2"));
    assert_eq!(
        config.secret_file().unwrap(),
        std::path::absolute("mcomp.secret").unwrap()
    );

    let beside = Config::parse(SAMPLE, Path::new("mcomp.cfg"), &Overrides::default()).unwrap();
    assert!(beside.snapshot().dir.is_absolute());
}

#[test]
fn an_id_from_outside_is_a_claim() {
    let config = parse(SAMPLE).unwrap();
    assert_eq!(config.server(2).unwrap().address.port(), 7403);
    let message = config.server(3).unwrap_err().to_string();
    assert_eq!(
        message,
        "/etc/mcomp/mcomp.cfg has no server 3: its servers are 0 to 2"
    );
}

proptest! {
    #[test]
    fn no_text_panics(text in "\\PC*", lines in prop::collection::vec(line(), 0..24)) {
        let _ = parse(&text);
        let _ = parse(&lines.join("\n"));
    }

    #[test]
    fn one_changed_character_never_panics(at in 0..SAMPLE.len(), with in any::<char>()) {
        let at = SAMPLE.floor_char_boundary(at);
        let rest = SAMPLE[at..].chars().skip(1);
        let text: String = SAMPLE[..at].chars().chain([with]).chain(rest).collect();
        let _ = parse(&text);
    }
}

/// Lines that are similar to valid ones.
fn line() -> impl Strategy<Value = String> {
    let section = "\\[{1,2}(cluster|server|snapshot|limits|client|spin|security|trace)\\]{1,2}";
    let pair = "(name|k|n|replicas|address|every|master|keep|unix|level) = \
                (-?[0-9]{1,25}|'[a-z0-9:.]{0,9}'|true|\\[\\]|\\{\\}|1.5|nan|1979-05-27)";
    prop_oneof![1 => section, 4 => pair]
}

#[test]
fn encryption_can_be_turned_off_and_a_reload_applies_it() {
    let plain = parse_rest("[security]\nencrypt = false").unwrap();
    let reloaded = parse_rest("").unwrap().reloaded(plain);
    assert!(!reloaded.config.encrypt());
    assert_eq!(reloaded.changed, ["security.encrypt"]);
    assert_rejected(
        parse_rest("[security]\nencrypt = \"off\""),
        "security.encrypt",
    );
}

#[test]
fn a_bundle_is_its_own_secret_file() {
    let bundle = parse(&format!("# mcomp bundle 2:\n{SAMPLE}")).unwrap();
    assert_eq!(bundle.secret_file(), Some(bundle.path()));
}

#[test]
fn the_default_pause_and_timeouts_grow_with_k() {
    let millis = |k: &str, replicas: u32, rest: &str| {
        let cluster = format!("name = 'demo'\nk = '{k}'\nn = 3\nreplicas = {replicas}");
        let rest = format!("[[server]]\naddress = '10.0.0.3:7401'\n{rest}");
        let config = parse_two(&cluster, &rest).unwrap();
        let client = config.client();
        [
            config.snapshot().hold_max,
            client.command_timeout,
            client.timeout,
        ]
        .map(|time| time.as_millis())
    };
    assert_eq!(millis("1MiB", 3, ""), [100, 5_000, 30_000]);
    assert_eq!(millis("256GiB", 1, ""), [2_148, 7_000, 32_000]);
    assert_eq!(millis("256GiB", 3, ""), [49_252, 54_000, 79_000]);
    let explicit = "[snapshot]\nhold_max = '1min'\n[client]\ntimeout = '2s'";
    assert_eq!(millis("256GiB", 3, explicit), [60_000, 2_000, 2_000]);
}
