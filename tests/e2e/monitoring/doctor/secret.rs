//! The secret on this machine, and processes with another secret.

use std::os::unix::fs::PermissionsExt;

use mcomp_net::auth::Keyring;
use mcomp_wire::Role;

use super::*;

fn with_secret() -> Setup {
    setup().secret(&Keyring::random().expect("random numbers"))
}

/// The command of a fix, without the explanation after it.
fn command(fix: &str) -> &str {
    fix.split(';').next().expect("a first part")
}

#[test]
fn an_invalid_secret_is_reported_with_its_fix() {
    let cluster = with_secret().prepare();
    let path = cluster.secret_path();
    let what = |report: &Value| {
        finding_of(report, "secret", "ok", "mcomp.secret")["what"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let found = what(&doctor(&cluster, 0));
    assert!(
        found.contains("client, node, admin") && !found.contains("retire"),
        "{found}"
    );

    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("a mode");
    let report = doctor(&cluster, 1);
    let finding = finding_of(&report, "secret", "fail", "mcomp.secret");
    assert!(
        finding["what"].as_str().unwrap().contains("0644"),
        "{finding}"
    );
    apply(&cluster, command(fix(finding)));
    what(&doctor(&cluster, 0));

    fs::write(&path, "client 12\n").expect("a file");
    let report = doctor(&cluster, 1);
    let bad = finding_of(&report, "secret", "fail", "mcomp.secret");
    assert!(bad["what"].as_str().unwrap().contains("line 1"), "{bad}");
    apply(&cluster, fix(bad));
    what(&doctor(&cluster, 0));

    fs::remove_file(&path).expect("it was there");
    assert!(what(&doctor(&cluster, 0)).contains("will create it"));
    cluster.ok(&["secret", "create"]);
    apply(
        &cluster,
        &format!(
            "mcomp secret rotate --config '{}'",
            cluster.config_path().display()
        ),
    );
    let found = what(&doctor(&cluster, 0));
    assert!(found.contains("mcomp secret retire"), "{found}");
}

#[test]
fn a_machine_with_servers_needs_the_keys_of_all_roles() {
    let cluster = with_secret().prepare();
    let keys = Keyring::load(&cluster.secret_path()).expect("a secret");
    keys.only(&[Role::Client])
        .expect("a key")
        .store(&cluster.secret_path(), "", true)
        .expect("a file");
    let report = doctor(&cluster, 1);
    let finding = finding_of(&report, "secret", "fail", "mcomp.secret");
    assert!(
        finding["what"]
            .as_str()
            .unwrap()
            .contains("no key for the role node"),
        "{finding}"
    );
}

/// A process with another secret may belong to another cluster, so no fix suggests to kill it.
#[test]
fn no_fix_stops_a_process_with_another_secret() {
    let cluster = with_secret().start();
    let check_failures = |solution: &str| {
        let report = doctor(&cluster, 1);
        for address in [cluster.address(0), cluster.snapshot_address(1)] {
            let finding = finding_of(&report, "address", "fail", &address);
            assert!(fix(finding).starts_with(solution), "{finding}");
        }
        let mut fixes = report["findings"]
            .as_array()
            .expect("findings")
            .iter()
            .map(|finding| finding["fix"].to_string());
        let is_useless = |fix: String| fix.contains("kill") || fix.contains("`mcomp doctor");
        assert!(!fixes.any(is_useless), "{report:#}");
    };
    Keyring::random()
        .expect("random numbers")
        .store(&cluster.secret_path(), "", true)
        .expect("a file");
    check_failures("mcomp secret show ");
    fs::remove_file(cluster.secret_path()).expect("it was there");
    let report = doctor(&cluster, 1);
    finding_of(&report, "secret", "fail", "mcomp.secret");
    finding_of(&report, "address", "skipped", &cluster.address(0));
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    fs::write(
        cluster.config_path(),
        text.replace("secret_file", "# secret_file"),
    )
    .expect("mcomp.cfg");
    check_failures("secret_file = ");
}
