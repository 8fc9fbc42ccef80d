//! The folder of the metadata log.

use std::fs;

use super::{apply, doctor, finding_of, fix, setup};
use crate::harness::Setup;

#[test]
fn a_file_in_place_of_the_log_folder_is_a_failure() {
    let cluster = setup().prepare();
    let dir = cluster.config().metadata().dir.clone();
    fs::write(&dir, "no folder").expect("a file");
    let found = doctor(&cluster, 1);
    let finding = finding_of(&found, "metadata", "fail", "metadata");
    assert!(
        finding["what"]
            .as_str()
            .expect("a message")
            .contains("servers do not start"),
        "{finding}"
    );
    apply(&cluster, fix(finding));
    doctor(&cluster, 0);
    assert!(!dir.exists(), "the doctor makes nothing");
}

#[test]
fn a_damaged_log_is_a_failure_until_it_is_moved_away() {
    for (servers, is_kept) in [(1, false), (3, true)] {
        let mut cluster = Setup::new(servers, "64KiB")
            .with("[snapshot]\nevery = \"off\"\n")
            .start_servers();
        let addr =
            String::from_utf8(cluster.ok(&["alloc", "5", "--name", "ours"])).expect("a number");
        cluster.ok(&["write", "ours", "hello"]);
        cluster.stop_server(0);
        let log = cluster.config().metadata_file(0);
        let whole = fs::read(&log).expect("the log");
        for damaged in [&whole[..5000], &[b'?'; 5000]] {
            fs::write(&log, damaged).expect("our own");
            let finding = finding_of(
                &doctor(&cluster, 1),
                "metadata",
                "fail",
                log.to_str().expect("a plain path"),
            )
            .clone();
            assert_eq!(
                fs::read(&log).expect("the log"),
                damaged,
                "the doctor changes nothing"
            );
            let rejected = cluster.exits(65, &["server", "--id", "0"]);
            assert!(
                String::from_utf8_lossy(&rejected.stderr).contains("is damaged: "),
                "{rejected:?}"
            );
            apply(&cluster, fix(&finding));
        }
        cluster.start_server(0);
        assert_eq!(cluster.ok(&["read", addr.trim(), "5"]), b"hello");
        if !is_kept {
            cluster.ok(&["member", "recover"]);
        }
        cluster.wait_until_ready();
        let listed = String::from_utf8(cluster.ok(&["ls"])).expect("text");
        assert_eq!(
            listed.contains("ours"),
            is_kept,
            "{servers} servers: {listed}"
        );
        doctor(&cluster, 0);
    }
}
