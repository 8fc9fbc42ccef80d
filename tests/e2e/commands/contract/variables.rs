//! Sources of configuration values: flags, variables, the file and defaults. Misspelled variables.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use super::{parsed, setup};
use crate::harness::{Cluster, mcomp};

/// The value of `client.timeout` and its origin.
fn timeout(mut command: Command) -> (Value, Value) {
    let output = command.output().expect("mcomp runs");
    let shown: Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {output:?}"));
    (
        shown["client.timeout"]["value"].clone(),
        shown["client.timeout"]["origin"].clone(),
    )
}

#[test]
fn a_flag_wins_over_a_variable_over_the_file_over_the_default() {
    let plain = setup().prepare();
    let patient = fs::read_to_string(plain.config_path()).expect("mcomp.cfg");
    let unset = patient.replace("\ntimeout = ", "\n# timeout = ");
    fs::write(plain.config_path(), unset).expect("mcomp.cfg is writable");
    let show = ["config", "show", "--json"];
    assert_eq!(
        timeout(plain.command(&show)),
        (json!("30s"), json!("default"))
    );
    let cluster = setup().with("[client]\ntimeout = \"7s\"").prepare();
    assert_eq!(
        timeout(cluster.command(&show)),
        (json!("7s"), json!("file"))
    );
    let with_variable = |args: &[&str]| {
        let mut command = cluster.command(args);
        command.env("MCOMP_CLIENT_TIMEOUT", "8s");
        command
    };
    assert_eq!(
        timeout(with_variable(&show)),
        (json!("8s"), json!("$MCOMP_CLIENT_TIMEOUT"))
    );
    let flagged = [&show[..], &["--timeout", "9s"]].concat();
    assert_eq!(
        timeout(with_variable(&flagged)),
        (json!("9s"), json!("flag"))
    );
    let mut bad = cluster.command(&["status"]);
    let output = bad
        .env("MCOMP_CLIENT_TIMEOUT", "soon")
        .output()
        .expect("mcomp runs");
    assert_eq!(output.status.code(), Some(78), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("MCOMP_CLIENT_TIMEOUT"),
        "{output:?}"
    );
}

#[test]
fn the_configuration_path_comes_from_flag_variable_or_folder() {
    let [flag, variable, folder] = [setup().prepare(), setup().prepare(), setup().prepare()];
    let check = |with: &dyn Fn(&mut Command)| {
        let mut command = mcomp(&["config", "check", "--json"]);
        command.current_dir(folder.dir.path());
        with(&mut command);
        let output = command.output().expect("mcomp runs");
        (
            output.status.code(),
            parsed(&output.stdout)["cluster"].clone(),
        )
    };
    assert_eq!(check(&|_| ()), (Some(0), json!(folder.name)));
    let by_variable = |command: &mut Command| {
        command.env("MCOMP_CONFIG", variable.config_path());
    };
    assert_eq!(check(&by_variable), (Some(0), json!(variable.name)));
    let by_flag = |command: &mut Command| {
        by_variable(command);
        command.arg("--config").arg(flag.config_path());
    };
    assert_eq!(check(&by_flag), (Some(0), json!(flag.name)));
    // A missing file that was named explicitly is an error. No other file replaces it.
    let by_missing = |command: &mut Command| {
        command.env("MCOMP_CONFIG", "/no/such/mcomp.cfg");
    };
    assert_eq!(check(&by_missing), (Some(78), Value::Null));
}

#[test]
fn a_misspelled_variable_is_an_error() {
    let cluster = setup().prepare();
    for (misspelled, meant) in [
        ("MCOMP_CONFG", "MCOMP_CONFIG"),
        ("MCOMP_CLUSTER_NMAE", "MCOMP_CLUSTER_NAME"),
    ] {
        let mut command = cluster.command(&["config", "check", "--json"]);
        let output = command.env(misspelled, "7s").output().expect("mcomp runs");
        assert_eq!(output.status.code(), Some(78), "{misspelled}: {output:?}");
        let message = parsed(&output.stdout)["error"].to_string();
        assert!(
            message.contains(misspelled) && message.contains(&format!("did you mean {meant}?")),
            "{message}"
        );
    }
    let ours = [
        "MCOMP_TEST_SEED",
        "MCOMP_MUTANT",
        "MCOMP_STRETCH_SWITCH_US",
        "MCOMP_LOG",
    ];
    for empty in ["MCOMP_FENCE", "MCOMP_CONFIG", "MCOMP_CLIENT_TIMEOUT"] {
        let output = cluster
            .command(&["config", "check"])
            .env(empty, "")
            .output()
            .expect("mcomp runs");
        assert_eq!(
            output.status.code(),
            Some(0),
            "an empty {empty} is as good as none: {output:?}"
        );
    }
    // Variables that are unlike any of ours may belong to the user's scripts.
    for other in ours
        .into_iter()
        .chain(["MCOMP_HOME", "MCOMP_TIMEOUT", "MCOMP_SERVER"])
    {
        let mut command = cluster.command(&["config", "check"]);
        let output = command.env(other, "1").output().expect("mcomp runs");
        assert_eq!(output.status.code(), Some(0), "{other}: {output:?}");
    }
}

#[test]
fn config_init_writes_a_valid_file_and_replaces_none() {
    let folder = tempfile::tempdir().expect("a folder");
    let run = |args: &[&str]| {
        mcomp(args)
            .current_dir(folder.path())
            .output()
            .expect("mcomp runs")
    };
    let missing = run(&["status"]);
    assert_eq!(missing.status.code(), Some(78), "{missing:?}");
    assert!(
        String::from_utf8_lossy(&missing.stderr).contains("mcomp config init"),
        "{missing:?}"
    );
    assert_eq!(run(&["config", "init"]).stdout, b"mcomp.cfg\n");
    assert!(run(&["secret", "show"]).status.success(), "it has a secret");
    let checked = parsed(&run(&["config", "check", "--json"]).stdout);
    assert_eq!(checked["n"], 3, "{checked}");
    let again = run(&["config", "init", "--json"]);
    assert_eq!(
        (again.status.code(), &parsed(&again.stdout)["kind"]),
        (Some(1), &json!("exists"))
    );
}

#[test]
fn config_init_takes_the_number_of_servers_and_their_size() {
    for (servers, size, k) in [
        (1, "-k4096", 4096),
        (4, "--size=1GiB", 1 << 30),
        (256, "--size=1M", 1 << 20),
    ] {
        let folder = tempfile::tempdir().expect("a folder");
        let run = |args: &[&str]| {
            mcomp(args)
                .current_dir(folder.path())
                .output()
                .expect("mcomp runs")
        };
        let created = run(&["config", "init", "--servers", &servers.to_string(), size]);
        assert!(created.status.success(), "{created:?}");
        let output = run(&["config", "show", "--json"]);
        let shown: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!(shown["cluster.n"]["value"], servers);
        assert_eq!(shown["cluster.k"]["value"], k);
    }
}

#[test]
fn config_init_names_a_bad_value_and_leaves_no_file() {
    let folder = tempfile::tempdir().expect("a folder");
    for (flag, value) in [
        ("--servers", "0"),
        ("--servers", "257"),
        ("--size", "0"),
        ("--size", "5000"),
        ("--size", "much"),
    ] {
        let output = mcomp(&["config", "init", flag, value])
            .current_dir(folder.path())
            .output()
            .expect("mcomp runs");
        assert_eq!(output.status.code(), Some(64), "{output:?}");
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(message.contains(value), "{message}");
        assert_eq!(folder.path().read_dir().expect("a folder").count(), 0);
    }
}

#[test]
fn config_show_names_the_origin_of_every_value() {
    let cluster: Cluster = setup().with("[snapshot]\nkeep = 3").prepare();
    let mut command = cluster.command(&["config", "show", "--json", "--timeout", "2s"]);
    let output = command
        .env("MCOMP_SNAPSHOT_EVERY", "1h")
        .output()
        .expect("mcomp runs");
    let shown: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    for (key, value, origin) in [
        ("cluster.k", json!(65_536), "file"),
        ("cluster.replicas", json!(1), "default"),
        ("server.1.address", json!(cluster.address(1)), "file"),
        ("snapshot.keep", json!(3), "file"),
        ("snapshot.every", json!("1h"), "$MCOMP_SNAPSHOT_EVERY"),
        ("client.timeout", json!("2s"), "flag"),
        ("trace.op_log", Value::Null, "default"),
    ] {
        assert_eq!(
            shown[key],
            json!({"value": value, "origin": origin}),
            "{key}"
        );
    }
    let mut table = cluster.command(&["config", "show"]);
    let table = String::from_utf8(table.output().expect("mcomp runs").stdout).expect("text");
    assert!(
        shown
            .as_object()
            .expect("an object")
            .keys()
            .filter(|key| key.contains('.'))
            .all(|key| table.contains(key))
    );
}
