//! Checks of manifests and sources: imports between crates run downward only, `unsafe` code and file operations are
//! confined to their places, and no release enables the features of tests.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace").to_owned()
}

/// The crates of this workspace that each crate may import.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("crates/wire", &[]),
    ("crates/config", &[]),
    ("crates/meta", &["wire"]),
    ("crates/quorum", &[]),
    ("crates/consensus", &["wire", "meta"]),
    ("crates/coherence", &["wire"]),
    ("crates/moves", &[]),
    ("crates/process", &[]),
    ("crates/shm", &["moves"]),
    ("crates/pager", &["wire", "coherence", "process", "shm", "net"]),
    ("crates/net", &["wire", "process"]),
    ("server", &["wire", "config", "moves", "quorum", "meta", "consensus", "shm", "pager", "net"]),
    ("client", &["wire", "config", "quorum", "process", "shm", "pager", "net"]),
    ("snapshot", &["wire", "config", "process", "shm", "net", "client"]),
    ("monitor", &["wire", "config", "shm", "net", "client", "snapshot"]),
    ("gateway", &["wire", "config", "net", "client", "monitor"]),
    ("keeper", &["wire", "pager", "net", "client"]),
    ("preload", &["process", "pager", "keeper"]),
    (
        "cli",
        &["wire", "config", "process", "shm", "net", "server", "client", "snapshot", "monitor", "gateway", "keeper"],
    ),
    ("python", &["config", "client", "snapshot", "cli"]),
    ("capi", &["config", "client"]),
    ("tests/support", &["wire", "config", "net"]),
    ("tests/sim", &["wire", "meta", "quorum", "consensus", "coherence"]),
    ("bench", &["wire", "config", "shm", "pager", "net", "client", "test-support"]),
    (
        "tests/fuzz",
        &["wire", "config", "meta", "consensus", "coherence", "shm", "net", "client", "snapshot", "gateway"],
    ),
];

#[test]
fn imports_run_downward_only() {
    for (folder, allowed) in MAY_IMPORT {
        let manifest = fs::read_to_string(root().join(folder).join("Cargo.toml")).expect("a manifest");
        let (_, dependencies) = manifest.split_once("[dependencies]").expect("dependencies");
        let dependencies = dependencies.split("\n[").next().expect("a section");
        let ours = dependencies.lines().filter_map(|line| line.strip_prefix("mcomp-"));
        for import in ours.filter_map(|line| line.split(['.', ' ', '=']).next()) {
            assert!(allowed.contains(&import), "{folder} imports {import}");
        }
    }
}

#[test]
fn every_member_is_listed_here() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("a manifest");
    let members = manifest.split_once("members = [").and_then(|(_, rest)| rest.split_once(']')).expect("members").0;
    let members: Vec<&str> =
        members.lines().filter_map(|line| line.trim().strip_prefix('"')?.split('"').next()).collect();
    let listed: Vec<&str> = MAY_IMPORT.iter().map(|(folder, _)| *folder).collect();
    assert_eq!(members, listed);
}

#[test]
fn only_shared_memory_needs_unsafe_code() {
    for (folder, _) in MAY_IMPORT
        .iter()
        .filter(|(folder, _)| !["crates/process", "crates/shm", "crates/pager", "preload", "capi"].contains(folder))
    {
        for source in sources(&root().join(folder).join("src")) {
            // Python's buffers and classes belong to the interpreter, and a network device needs an ioctl.
            let exempt = ["python/src/buffer.rs", "python/src/subclass.rs", "bench/src/lab/tun.rs"];
            if exempt.iter().any(|file| source.ends_with(file)) {
                continue;
            }
            let text = fs::read_to_string(&source).expect("a source");
            let found = text.lines().find(|line| line.contains("unsafe {") || line.contains("unsafe fn"));
            assert_eq!(found, None, "{}", source.display());
        }
    }
}

/// Modules in `src` of a crate, in groups from the lowest to the highest. A module may import only modules of groups to
/// the left of its own, so no two modules depend on each other. Tests are exempt.
const MODULES: &[(&str, &str)] = &[
    (
        "crates/wire",
        "versions | lineage members printable | cure kind limits sentences space status | header placement problem request | codec | chunk corrections meta moves replica zones | \
         mapping recover | control | changes",
    ),
    (
        "crates/config",
        "ownership quantity search store suggest | duration keys size | origin | error | endpoint | scalar | config | draft identity raw \
         reload | consistency file | check | load | seeds",
    ),
    (
        "crates/meta",
        "allocator entry mutant | records | history | state | versions | leases placement query references servers size | growth invariants \
         members removal sessions table | apply locks names reset | founding image",
    ),
    (
        "crates/quorum",
        "ballot mutant op_id | group history one_round_read | register | acceptor | rebuild | coordinator | round",
    ),
    ("crates/consensus", "clock voters | persist | message wal | log | node"),
    ("crates/coherence", "mutant | cache doubt home"),
    ("crates/moves", "mutant"),
    ("crates/process", "per_process signals | descriptor detached thread | descriptor_table"),
    (
        "crates/shm",
        "background copy error mutant sync | identity layout preflight semaphore | map object span | image \
         | change export reader register segment shadow slot | accumulate applied_index block cut cut_read holders \
         mapping_lock progress recovery replica_layout replica_read send staging | client_read gate open purge written \
         | move_copy move_gate saved | name probe",
    ),
    (
        "crates/pager",
        "areas busy channel error message pins reservation | backing event pages | eviction lease part userfault write_back \
         | agent program | cache_file mapping programs remains | timers uplink view | calls directory machine pinned | pager",
    ),
    (
        "crates/net",
        "bundle cancel clock local no_signal private socket_table unix_table | auth call_error dial | frame | tls | credentials \
         in_effect stream | peer spinning | socket_users | connection origin socket_name | dialer listener probe \
         watchdog | connection_limit http rejections waiting_room | acceptor admission",
    ),
    (
        "server",
        "address_book buffers counters error launch options outgoing_copy patience progress_records reply_cache threads waiters | memory peer_connect preflight \
         | connections deferred_reply move_state \
         oplog replica | metadata restore | cut_participant | context | pager_health | memory_report | moves | health | activity connection metrics \
         | accept http | server",
    ),
    (
        "client",
        "health | records | error handle lock reconnect_epoch retry_ids scattered staging | layout options request segment | connection \
         credentials plan | connector | seed | server_list | metadata_pool pool | pipeline | servers transfer | cluster | atomics copy dedicated \
         members metadata pager place placement range_io read replicated status stream vectored wait | accumulate barrier batch map \
         overlap signal | release",
    ),
    (
        "snapshot",
        "s3 | file stats | allocation_table collect error newest | connect dataset deadline | cut_coordinator members \
         peer_folder prefix_restore | backup gather requests restore | latest | master recovery | schedule | service | metrics | snapshotter",
    ),
    (
        "monitor",
        "age catalog history mapped process sockets units | backup installation pagers recovery topology | members | health server | present_servers | status | results | live | monitor",
    ),
    (
        "gateway",
        "error layout range request_head response route | problem | memory page register | handler | connection",
    ),
    (
        "cli",
        "position | arguments flags hint operations repl_session | globals | output | exit | exposed report | secret_file | scratch_folder up | forward | \
         bench commands demo doctor scratch | shell | repl",
    ),
    ("keeper", "obstacle report settings | message | channel memory | heap objects | descriptors | keeper"),
    (
        "preload",
        "own_allocator refusal settings views | real | children escapes filter link threads wait | pages | heap shared | state \
         | areas barrier condition files malloc mutex rwlock semaphore | fork | syscall | start | names",
    ),
    ("python", "error subclass | buffer | cluster | dataset"),
    ("capi", "arguments label | failure | array placement signal"),
    (
        "bench",
        "buffer limits peer placement raw_request scratch target usage | measure socket | lab process raw_loops script \
         | etcd machine memcached raw raw_server redis | case | result | bench | servers | hostile mcomp paged \
         release replicas | memory metadata moves start stream systems | idle mapped snapshot sockets | goals table | \
         report",
    ),
];

/// The only modules that may import each other. They are one type, the segment, in several files. They stay files of
/// `crates/shm/src`, because `crates/shm/tests/schedules` compiles some of them by path.
const CIRCLE_OF_SHM: &[&str] = &["change", "export", "reader", "register", "segment", "shadow", "slot"];

#[test]
fn every_crate_outside_of_tests_has_an_order_of_modules() {
    let crates = MAY_IMPORT.iter().map(|(folder, _)| *folder).filter(|folder| !folder.starts_with("tests/"));
    let ordered = MODULES.iter().map(|(folder, _)| *folder);
    assert_eq!(BTreeSet::from_iter(crates), BTreeSet::from_iter(ordered));
}

#[test]
fn modules_import_only_modules_to_their_left() {
    for (folder, groups) in MODULES {
        let src = root().join(folder).join("src");
        let files = sources(&src).into_iter().map(|path| {
            let module = path.strip_prefix(&src).expect("a file in src").with_extension("");
            let module = module.iter().map(|part| part.to_str().expect("a plain name").to_owned()).collect();
            (module, fs::read_to_string(&path).expect("a source"))
        });
        let mut wrong = wrong_imports(groups, &files.collect::<Vec<_>>());
        if *folder == "crates/shm" {
            wrong.retain(|import| !import.split(" imports ").all(|module| CIRCLE_OF_SHM.contains(&module)));
        }
        assert_eq!(wrong, [""; 0], "{folder}/src");
    }
}

#[test]
fn a_cycle_between_modules_is_found() {
    let file = |module: &str, text: &str| (vec![module.to_owned()], text.to_owned());
    let lib = file("lib", "mod high;\nmod low;\npub use high::{One, Top};\n");
    let high = file("high", "use crate::low::Bottom;\n");
    let wrong = |low: &str| wrong_imports("low | high", &[lib.clone(), high.clone(), file("low", low)]);
    assert_eq!(
        wrong("//! See [`crate::high`].\nuse std::fs;\n#[cfg(test)]\nmod tests {\n use crate::high;\n}"),
        [""; 0]
    );
    let after_tests = "#[cfg(test)]\nmod tests;\nuse crate::high::Top;";
    for import in ["use crate::high::Top;", after_tests, "use crate::{Top, low};", "fn f() { crate::high::f() }"] {
        assert_eq!(wrong(import), ["low imports high"], "{import}");
    }
    assert_eq!(wrong_imports("low | top", &[high]), ["high is not listed", "low does not exist", "top does not exist"]);
}

/// Imports that the order of `groups` forbids. A file is its path in `src` as modules, and its text.
fn wrong_imports(groups: &str, files: &[(Vec<String>, String)]) -> Vec<String> {
    let is_root = |module: &str| module == "lib" || module == "main";
    let groups: Vec<Vec<&str>> = groups.split('|').map(|group| group.split_whitespace().collect()).collect();
    let group_of = |module: &str| groups.iter().position(|group| group.contains(&module));
    let root = files.iter().filter(|(path, _)| is_root(&path[0])).flat_map(|(_, text)| text.lines());
    let root = root.filter(|line| !line.starts_with("//")).collect::<Vec<_>>().join("\n");
    let test_modules: BTreeSet<&str> = files.iter().flat_map(|(_, text)| test_modules(text)).collect();
    let files = files.iter().filter(|(path, _)| !path.iter().any(|part| test_modules.contains(part.as_str())));
    let files: Vec<_> = files.filter(|(path, _)| !is_root(&path[0])).collect();
    let mut wrong = BTreeSet::new();
    for (path, text) in &files {
        let module = path[0].as_str();
        let Some(group) = group_of(module) else {
            wrong.insert(format!("{module} is not listed"));
            continue;
        };
        for import in imports(text).into_iter().filter_map(|name| exporter(&root, name)) {
            if import != module && group_of(import).is_some_and(|imported| imported >= group) {
                wrong.insert(format!("{module} imports {import}"));
            }
        }
    }
    let missing = groups.iter().flatten().filter(|module| files.iter().all(|(path, _)| path[0] != **module));
    wrong.extend(missing.map(|module| format!("{module} does not exist")));
    wrong.into_iter().collect()
}

/// Names that follow `crate::` in the code before the tests.
fn imports(text: &str) -> Vec<&str> {
    let code = text.split("#[cfg(test)]\nmod tests {").next().expect("a first part");
    let mut names = Vec::new();
    for (at, path) in code.match_indices("crate::") {
        let line = code[..at].rsplit('\n').next().expect("a line").trim_start();
        if line.starts_with("//") {
            continue;
        }
        let rest = &code[at + path.len()..];
        match rest.strip_prefix('{').and_then(|rest| rest.split('}').next()) {
            Some(list) => names.extend(list.split(',').filter_map(|name| words(name).next())),
            None => names.extend(words(rest).next()),
        }
    }
    names
}

/// The module of the crate that a name of its root belongs to, or none for a name of another crate.
fn exporter<'a>(root: &'a str, name: &'a str) -> Option<&'a str> {
    if root.lines().any(|line| line.trim_end_matches(';').ends_with(&format!("mod {name}"))) {
        return Some(name);
    }
    let exports = root.split(';').filter_map(|statement| statement.split_once("use ")?.1.split_once("::"));
    exports.filter(|(_, names)| words(names).any(|word| word == name)).map(|(module, _)| module).next()
}

/// Modules that only tests have.
fn test_modules(text: &str) -> impl Iterator<Item = &str> {
    let is_for_tests = |line: &str| line == "#[cfg(test)]" || line.starts_with("#[cfg(all(test,");
    let items = text.lines().zip(text.lines().skip(1)).filter(move |(attribute, _)| is_for_tests(attribute));
    items.filter_map(|(_, item)| words(item.split_once("mod ")?.1).next())
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').filter(|word| !word.is_empty())
}

/// Code that runs inside a user's program, which may fork at any time.
const IN_PROGRAMS: &[&str] = &[
    "client/src",
    "capi/src",
    "python/src",
    "crates/wire/src",
    "crates/net/src/dial.rs",
    "crates/net/src/socket_name.rs",
    "crates/pager/src/agent.rs",
    "crates/pager/src/agent",
];

/// These have a global lock, for which the child of a fork could wait for ever. `crates/process` says what to use.
const GLOBAL_LOCKS: &[&str] =
    &["std::thread::spawn", "std::thread::scope", "thread::Builder", "use std::thread;", "LazyLock", "Once::new"];

#[test]
fn code_in_programs_takes_no_global_lock() {
    let paths = IN_PROGRAMS.iter().map(|path| root().join(path));
    let files = paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] });
    for source in files.filter(|path| !path.ends_with("tests.rs")) {
        let text = fs::read_to_string(&source).expect("a source");
        let code = text.split("#[cfg(test)]\nmod tests {").next().expect("a first part");
        for line in code.lines().filter(|line| !line.trim_start().starts_with("//")) {
            assert!(!GLOBAL_LOCKS.iter().any(|name| line.contains(name)), "{}: {line}", source.display());
        }
    }
}

/// Features that add bugs or disk faults, so that tests can check that they notice them.
const TEST_FEATURES: &[&str] = &["mutants", "faults"];

#[test]
fn no_release_enables_the_features_of_tests() {
    for (folder, _) in MAY_IMPORT {
        let manifest = fs::read_to_string(root().join(folder).join("Cargo.toml")).expect("a manifest");
        let sections = manifest.split("\n[").filter(|section| !section.starts_with("dev-dependencies]"));
        for line in sections.flat_map(str::lines).filter(|line| !line.starts_with('#')) {
            let is_declared = TEST_FEATURES.iter().any(|feature| line == format!("{feature} = []"));
            let is_named = TEST_FEATURES.iter().any(|feature| line.contains(&format!("\"{feature}\"")));
            assert!(is_declared || !is_named, "{folder} enables a feature of tests: {line}");
        }
    }
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("a manifest");
    assert!(TEST_FEATURES.iter().all(|feature| !manifest.contains(&format!("\"{feature}\""))));
}

/// Tests inject a fault before each of these calls, so all of them must be in calls.rs. Functions that only read
/// metadata of a file are allowed anywhere.
#[test]
fn snapshot_files_are_accessed_in_one_place() {
    const CALLS: &[&str] = &[
        "File::",
        "OpenOptions",
        "DirBuilder",
        "fs::",
        ".sync_",
        ".set_len(",
        ".read_at(",
        ".write_at(",
        "_exact_at(",
    ];
    const ALLOWED: &[&str] = &["SnapshotFile::", "TempFile::", "File::from(", "rustix::fs::fstat("];
    for source in sources(&root().join("snapshot/src/file")) {
        let name = source.file_name().and_then(|name| name.to_str()).expect("a plain name").to_owned();
        if name == "calls.rs" || name == "fixture.rs" || name.ends_with("_tests.rs") {
            continue;
        }
        let text = fs::read_to_string(&source).expect("a source");
        let code = text.split("#[cfg(test)]\nmod tests").next().expect("a first part").lines().map(str::trim);
        for line in code.filter(|line| !["//", "use ", "pub use "].iter().any(|start| line.starts_with(start))) {
            let bare =
                ALLOWED.iter().fold(line.replace("calls::", "calls."), |line, allowed| line.replace(allowed, ""));
            let found = CALLS.iter().find(|call| bare.contains(**call) && !bare.contains("calls."));
            assert!(found.is_none(), "{name} calls the disk past calls.rs: {line}");
        }
    }
}

#[test]
fn every_source_file_starts_with_a_description() {
    for (folder, _) in MAY_IMPORT {
        for source in sources(&root().join(folder).join("src")) {
            let text = fs::read_to_string(&source).expect("a source");
            assert!(text.starts_with("//!"), "{} does not start with a description", source.display());
        }
    }
}

fn sources(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path());
    let (folders, files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    let below = folders.iter().flat_map(|folder| sources(folder));
    below.chain(files.into_iter().filter(|path| path.extension().is_some_and(|ext| ext == "rs"))).collect()
}
