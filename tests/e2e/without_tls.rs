//! A build without TLS rejects a configuration with certificates.

use crate::harness::Setup;

#[test]
fn certificates_are_rejected_before_anything_is_sent() {
    let cluster = Setup::new(1, "64KiB")
        .with("[security]\ntls_ca = \"ca.pem\"\ntls_cert = \"cert.pem\"\ntls_key = \"key.pem\"")
        .prepare();
    let commands: [&[&str]; 5] = [
        &["server", "--id", "0"],
        &["snapshotter", "--id", "0"],
        &["read", "0", "1"],
        &["config", "check"],
        &["status"],
    ];
    let check_message = |output: &[u8]| {
        let output = String::from_utf8_lossy(output);
        assert!(
            output.contains("this build has no TLS") && output.contains("the feature `tls`"),
            "{output}"
        );
    };
    for command in commands {
        check_message(&cluster.exits(78, command).stderr);
    }
    check_message(&cluster.exits(1, &["doctor"]).stdout);
}
