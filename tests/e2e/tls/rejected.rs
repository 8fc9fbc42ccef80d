//! Peers with invalid certificates get an error that names the solution, are counted, and change
//! nothing.

use std::time::SystemTime;

use serde_json::Value;

use super::*;
use crate::harness::wait_until;

/// The exit code for "permission denied".
const REJECTED: i32 = 77;

/// Commands must fail with [`REJECTED`] and a message that contains `words`.
fn check_rejection(cluster: &Cluster, words: &str) {
    for command in [
        &["--remote", "write", "0", "x"][..],
        &["--remote", "read", "0", "1"],
    ] {
        let output = cluster.exits(REJECTED, command);
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(words),
            "{words:?} is not in {output:?}"
        );
    }
}

/// Changes mcomp.cfg, which running servers do not read again.
fn reconfigure(cluster: &Cluster, from: &str, to: &str) {
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    assert!(text.contains(from), "{text}");
    fs::write(cluster.config_path(), text.replace(from, to)).expect("mcomp.cfg");
}

/// Waits for this number of rejections. A server counts a peer when it has disconnected, a moment
/// after the error.
fn wait_for_count(cluster: &Cluster, cause: &str, count: u64) {
    wait_until("all are counted", || rejections(cluster, cause) >= count);
    assert_eq!(rejections(cluster, cause), count);
}

fn is_untouched(cluster: &Cluster) -> bool {
    cluster.client().read_vec(0, 64).expect("a read") == [0; 64]
}

#[test]
fn a_client_of_another_authority_is_rejected() {
    let cluster = with_tls(Setup::new(1, K).with(SECURITY), None);
    let theirs = cluster.dir.path().join("theirs");
    Authority::new("theirs").issue(&theirs, &host(&cluster), |_| {});
    // The client accepts the server's certificate, but the server rejects the client's.
    for file in ["cert.pem", "key.pem"] {
        reconfigure(&cluster, file, &format!("theirs/{file}"));
    }
    check_rejection(&cluster, "rejects the certificate of this side");
    wait_for_count(&cluster, "bad_tls", 2);
    // The client rejects the server's certificate.
    reconfigure(&cluster, "theirs/", "");
    reconfigure(&cluster, "ca.pem", "theirs/ca.pem");
    check_rejection(&cluster, "not come from an authority in security.tls_ca");
    wait_for_count(&cluster, "bad_tls", 4);
    assert!(is_untouched(&cluster));
}

#[test]
fn a_client_without_tls_is_rejected_by_all_processes() {
    let mut cluster = with_tls(Setup::new(1, K).with(SECURITY), None);
    cluster.start_snapshotter(0);
    reconfigure(&cluster, "tls_", "#tls_");
    check_rejection(
        &cluster,
        "requires TLS: name certificates in mcomp.cfg here too",
    );
    wait_for_count(&cluster, "bad_tls", 2);
    let output = cluster.exits(REJECTED, &["snapshot", "create"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("requires TLS"),
        "{output:?}"
    );
    assert!(is_untouched(&cluster));
}

#[test]
fn a_client_with_tls_rejects_a_server_without() {
    let cluster = Setup::new(1, K).start_servers();
    Authority::new("ours").issue(cluster.dir.path(), &host(&cluster), |_| {});
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    fs::write(cluster.config_path(), format!("{text}{SECURITY}\n")).expect("mcomp.cfg");
    check_rejection(&cluster, "does not use TLS");
    wait_for_count(&cluster, "bad_frame", 2);
    assert!(is_untouched(&cluster));
}

#[test]
fn a_certificate_for_another_address_is_rejected() {
    let cluster = with_tls(Setup::new(1, K).with(SECURITY), Some("192.0.2.7"));
    check_rejection(
        &cluster,
        &format!(
            "is for 192.0.2.7, but its address in mcomp.cfg has the host {}",
            host(&cluster)
        ),
    );
    wait_for_count(&cluster, "bad_tls", 2);
    assert!(
        cluster.log("server", 0).contains("192.0.2.7"),
        "its own log says so too"
    );
}

#[test]
fn expired_certificates_are_rejected_and_reported() {
    let mut cluster = with_tls(Setup::new(1, K).with(SECURITY), None);
    let (old, host) = (cluster.dir.path().join("old"), host(&cluster));
    let authority = Authority::new("ours");
    authority.issue(cluster.dir.path(), &host, |_| {});
    authority.issue(&old, &host, expire);
    cluster.stop_server(0);
    cluster.start_server(0);
    // The client's certificate.
    for file in ["cert.pem", "key.pem"] {
        reconfigure(&cluster, file, &format!("old/{file}"));
    }
    check_rejection(&cluster, "security.tls_cert must be valid");
    wait_for_count(&cluster, "bad_tls", 2);
    let output = cluster.exits(78, &["config", "check"]);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        message.contains("old/cert.pem")
            && message.contains("expired")
            && message.contains("days ago"),
        "{message}"
    );
    // The server's certificate.
    cluster.stop_server(0);
    cluster.start_server(0);
    assert!(
        cluster.log("server", 0).contains("expired"),
        "{}",
        cluster.log("server", 0)
    );
    reconfigure(&cluster, "old/", "");
    check_rejection(&cluster, "its certificate expired");
    assert!(
        is_untouched(&cluster),
        "the Unix socket needs no certificate"
    );
}

/// The running server fails each handshake, and that must not prevent its remedy.
#[test]
fn an_expired_certificate_is_renewed_by_a_reload() {
    let mut cluster = Setup::new(1, K).with(SECURITY).prepare();
    let authority = Authority::new("ours");
    authority.issue(cluster.dir.path(), &host(&cluster), expire);
    cluster.start_server_with_prefix(&[], 0);
    authority.issue(cluster.dir.path(), &host(&cluster), |_| {});
    cluster.ok(&["config", "check"]);
    cluster.signal_server(0, rustix::process::Signal::HUP);
    wait_until("TCP works", || {
        cluster
            .run(&["--remote", "read", "0", "1"])
            .status
            .success()
    });
}

#[test]
fn the_doctor_finds_invalid_certificates() {
    let cluster = Setup::new(1, K).with(SECURITY).prepare();
    let (folder, host) = (cluster.dir.path(), host(&cluster));
    let authority = Authority::new("ours");
    let soon = |params: &mut CertificateParams| {
        // In one day from now.
        params.not_after = SystemTime::now().into();
        params.not_after += Duration::from_secs(24 * 3600);
    };
    let cases: [(&str, Twist, &str, &str); 4] = [
        (&host, |_| {}, "ok", "valid for peers"),
        (&host, soon, "warn", "less than two weeks"),
        (&host, expire, "fail", "expired"),
        ("192.0.2.7", |_| {}, "fail", "is for 192.0.2.7"),
    ];
    for (host, twist, level, words) in cases {
        authority.issue(folder, host, twist);
        let output = cluster.run(&["doctor", "--json", "--timeout", "300ms"]);
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let is_certificate_finding = |finding: &&Value| finding["check"] == "certificates";
        let found = report["findings"]
            .as_array()
            .expect("findings")
            .iter()
            .find(is_certificate_finding)
            .expect("a finding");
        assert_eq!(found["level"], level, "{found}");
        assert!(
            found["what"]
                .as_str()
                .is_some_and(|what| what.contains(words)),
            "{found}"
        );
        assert_eq!(
            output.status.code(),
            Some(i32::from(level == "fail")),
            "{report}"
        );
    }
}

#[test]
fn unusable_certificate_files_are_named() {
    let cluster = with_tls(Setup::new(1, K).with(SECURITY), None);
    let key = cluster.dir.path().join("key.pem");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).expect("its mode");
    let commands: [&[&str]; 3] = [
        &["read", "0", "1"],
        &["config", "check"],
        &["server", "--id", "0"],
    ];
    for command in commands {
        let output = cluster.exits(78, command);
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("chmod 600"),
            "{command:?}: {output:?}"
        );
    }
    let check_finding = |words: &str| {
        let output = cluster.exits(1, &["doctor", "--json"]);
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let findings = report["findings"].as_array().expect("findings");
        let certificates = findings
            .iter()
            .find(|finding| finding["check"] == "certificates")
            .expect("a finding");
        assert_eq!(certificates["level"], "fail", "{certificates}");
        assert!(
            certificates["what"]
                .as_str()
                .is_some_and(|what| what.contains(words)),
            "{certificates}"
        );
        let skipped =
            |finding: &Value| finding["check"] == "address" && finding["level"] == "skipped";
        assert!(
            findings.iter().any(skipped),
            "the doctor cannot check the running server: {report}"
        );
        assert!(
            findings.iter().any(|finding| finding["check"] == "clock"),
            "the other checks run: {report}"
        );
    };
    check_finding("chmod 600");
    fs::remove_file(&key).expect("it was there");
    let output = cluster.exits(74, &["config", "check"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("key.pem cannot be read"),
        "{output:?}"
    );
    check_finding("key.pem cannot be read");
}
