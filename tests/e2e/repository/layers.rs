//! Checks of manifests and sources: imports between crates run downward only, `unsafe` code and
//! file operations are confined to their places, and no release enables the features of tests.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the workspace")
        .to_owned()
}

/// The crates of this workspace that each crate may import.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("crates/features", &[]),
    ("crates/wire", &[]),
    ("crates/config", &["wire"]),
    ("crates/mutant", &[]),
    ("crates/meta", &["mutant", "wire"]),
    ("crates/quorum", &["mutant"]),
    ("crates/consensus", &["wire", "meta"]),
    ("crates/coherence", &["mutant", "wire"]),
    ("crates/moves", &[]),
    ("crates/process", &[]),
    ("crates/shm", &["wire", "mutant", "moves"]),
    (
        "crates/pager",
        &["wire", "coherence", "process", "shm", "net"],
    ),
    ("crates/net", &["wire", "process"]),
    (
        "server",
        &[
            "wire",
            "config",
            "moves",
            "quorum",
            "meta",
            "consensus",
            "process",
            "shm",
            "pager",
            "net",
        ],
    ),
    (
        "client",
        &["wire", "config", "quorum", "process", "shm", "pager", "net"],
    ),
    (
        "snapshot",
        &["wire", "config", "process", "shm", "net", "client"],
    ),
    (
        "monitor",
        &[
            "wire", "config", "process", "shm", "net", "client", "snapshot",
        ],
    ),
    (
        "gateway",
        &["wire", "config", "process", "net", "client", "monitor"],
    ),
    (
        "launch",
        &[
            "wire", "config", "process", "shm", "net", "server", "client", "snapshot", "monitor",
        ],
    ),
    ("run/keeper", &["wire", "process", "pager", "net", "client"]),
    (
        "run/preload",
        &["process", "shm", "pager", "keeper", "features"],
    ),
    (
        "cli",
        &[
            "wire", "config", "process", "shm", "net", "server", "client", "snapshot", "monitor",
            "gateway", "launch", "keeper", "features",
        ],
    ),
    (
        "python",
        &["config", "process", "client", "snapshot", "launch", "cli"],
    ),
    ("capi", &["config", "client", "features"]),
    ("tests/support", &["wire", "config", "net"]),
    (
        "tests/sim",
        &["wire", "meta", "quorum", "consensus", "coherence"],
    ),
    (
        "bench",
        &[
            "wire",
            "config",
            "shm",
            "pager",
            "net",
            "client",
            "test-support",
            "features",
        ],
    ),
    (
        "tests/fuzz",
        &[
            "wire",
            "config",
            "meta",
            "consensus",
            "coherence",
            "shm",
            "net",
            "client",
            "snapshot",
            "gateway",
            "launch",
        ],
    ),
];

#[test]
fn imports_run_downward_only() {
    for (folder, allowed) in MAY_IMPORT {
        let manifest =
            fs::read_to_string(root().join(folder).join("Cargo.toml")).expect("a manifest");
        let (_, dependencies) = manifest.split_once("[dependencies]").expect("dependencies");
        let dependencies = dependencies.split("\n[").next().expect("a section");
        let ours = dependencies
            .lines()
            .filter_map(|line| line.strip_prefix("mcomp-"));
        for import in ours.filter_map(|line| line.split(['.', ' ', '=']).next()) {
            assert!(allowed.contains(&import), "{folder} imports {import}");
        }
    }
}

#[test]
fn every_member_is_listed_here() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("a manifest");
    let members = manifest
        .split_once("members = [")
        .and_then(|(_, rest)| rest.split_once(']'))
        .expect("members")
        .0;
    let members: Vec<&str> = members
        .lines()
        .filter_map(|line| line.trim().strip_prefix('"')?.split('"').next())
        .collect();
    let listed: Vec<&str> = MAY_IMPORT.iter().map(|(folder, _)| *folder).collect();
    assert_eq!(members, listed);
}

#[test]
fn only_shared_memory_needs_unsafe_code() {
    for (folder, _) in MAY_IMPORT.iter().filter(|(folder, _)| {
        ![
            "crates/process",
            "crates/shm",
            "crates/pager",
            "run/preload",
            "capi",
        ]
        .contains(folder)
    }) {
        for source in sources(&root().join(folder).join("src")) {
            // Python's buffers and classes belong to the interpreter, and a network device needs an
            // ioctl.
            let exempt = [
                "python/src/buffer.rs",
                "python/src/signals.rs",
                "python/src/sigterm.rs",
                "python/src/subclass.rs",
                "bench/src/lab/tun.rs",
            ];
            if exempt.iter().any(|file| source.ends_with(file)) {
                continue;
            }
            let text = fs::read_to_string(&source).expect("a source");
            let found = text
                .lines()
                .find(|line| line.contains("unsafe {") || line.contains("unsafe fn"));
            assert_eq!(found, None, "{}", source.display());
        }
    }
}

/// Modules in `src` of a crate, in groups from the lowest to the highest. A module may import only
/// modules of groups to the left of its own, so no two modules depend on each other. Tests are
/// exempt.
const MODULES: &[(&str, &str)] = &[
    (
        "crates/wire",
        "timeouts versions | lineage members printable | remedy kind limits space status | \
         header placement problem request shares | codec | corrections meta moves replica \
         zones | mapping recover | control | changes",
    ),
    (
        "crates/config",
        "ownership quantity search store suggest | duration keys scratch size | origin | error | endpoint \
         | scalar | config | draft identity raw reload shared | consistency file | check | load | \
         seeds",
    ),
    (
        "crates/meta",
        "allocator entry mutant | records | history | state | size versions | leases placement \
         query references servers | growth invariants members removal sessions table | apply \
         locks names reset | bootstrap image",
    ),
    (
        "crates/quorum",
        "ballot mutant op_id parts | group history one_round_read | register | acceptor | \
         rebuild | coordinator | round",
    ),
    (
        "crates/consensus",
        "clock voters | persist | message wal | log | node",
    ),
    ("crates/coherence", "mutant | cache home overrun"),
    ("crates/features", ""),
    ("crates/moves", ""),
    ("crates/mutant", ""),
    (
        "crates/process",
        "address_space per_process signals tcp_info | descriptor thread | descriptor_table detached",
    ),
    (
        "crates/shm",
        "background error mutant sync | layout semaphore | file map resume span | areas budget copy | change \
         export reader register segment shadow slot | applied_index block cut cut_read mapping progress \
         recovery replica send | staging strided | accumulate client_read file_lock final_pause gate omitted \
         resident stream release reserve unsorted_read written | lifecycle | moves",
    ),
    (
        "crates/pager",
        "areas channel error message pins | event | userfault | program | application cache home",
    ),
    (
        "crates/net",
        "backoff bundle cancel clock copy_speed private | auth call_error socket | frame \
         server_trust | tls | credentials in_effect stream | peer spinning waits | plaintext | \
         connection origin socket_name | accept dialer | http",
    ),
    (
        "server",
        "counters error launch options outgoing_copy peers threads | memory preflight | \
         connections move_state oplog reservations | session | replica | metadata restore | \
         cut_participant | context | memory_report | moves | connection monitoring | accept | server",
    ),
    (
        "client",
        "health request_error | records | error handle lock | layout local_memory options | \
         transport | cluster | \
         members metadata ops place placement replicated | environment mapping | admin array | snapshot",
    ),
    (
        "snapshot",
        "parallel s3 | file stats | allocation_table error | connect dataset deadline | \
         trust | cut_coordinator members peer_folder prefix_restore | backup gather requests \
         restore | newest resume | master recovery | schedule | service | snapshotter",
    ),
    (
        "monitor",
        "age catalog history mapped phrases process sockets units | installation pagers recovery \
         settings topology | backup members | predecessor | health server | current_members | \
         status | results | live | monitor",
    ),
    (
        "gateway",
        "error layout range request_head response route | problem | memory page register | \
         handler | connection",
    ),
    (
        "launch",
        "arguments console error interrupt | scratch_folder up | forward | scratch",
    ),
    (
        "cli",
        "position | flags hint operations | globals | output | exit | \
         exposed report | secret_file | bench commands demo doctor | shell | repl",
    ),
    (
        "run/keeper",
        "blocker report settings | message | channel memory | heap objects | descriptors | keeper",
    ),
    (
        "run/preload",
        "failure own_allocator settings views | real | children escapes link threads | pages | \
         filter | heap local_copy reclaim shared | state | areas files malloc sync | fork reads | \
         syscall | start | names",
    ),
    (
        "python",
        "error resident sealing signals subclass | buffer local_memory sigterm | strided | \
         cluster | array dataset",
    ),
    (
        "capi",
        "arguments client | failure | array keys signal snapshot | patch placement",
    ),
    (
        "bench",
        "buffer limits peer placement raw_request scratch usage | measure socket | lab process \
         script | etcd machine memcached raw raw_server redis | case | result | bench | servers | \
         mcomp replicas | memory metadata systems | idle mapped snapshot sockets | table | report",
    ),
];

/// The order of the modules inside a folder, written as in [`MODULES`]. Each entry names a crate
/// and a folder in its `src`.
const FOLDERS: &[(&str, &str, &str)] = &[
    (
        "crates/wire",
        "control",
        "cut handshake memory mismatch plain_data restore waits | status",
    ),
    (
        "crates/wire",
        "meta",
        "allocation fence name peer_fragment server_list | command | query",
    ),
    (
        "crates/shm",
        "file",
        "identity object_copies preflight | anonymous | object | image",
    ),
    ("crates/shm", "lifecycle", "open purge | probe saved | name"),
    ("crates/shm", "mapping", "holders mapping_lock"),
    ("crates/shm", "moves", "move_copy move_gate"),
    ("crates/shm", "replica", "replica_layout replica_read"),
    (
        "crates/pager",
        "application",
        "backing reservation | pages | part | kept | agent | mapping | calls pinned view",
    ),
    (
        "crates/pager",
        "cache",
        "cache_file eviction lease remains write_back | uplink | machine",
    ),
    (
        "crates/pager",
        "home",
        "busy programs | timers | directory | pager",
    ),
    (
        "crates/net",
        "accept",
        "handshake_slots listener watchdog | rejections waiting_room | connection_limit | \
         acceptor admission | handshake_limit",
    ),
    (
        "crates/net",
        "socket",
        "resolver | dial local no_signal socket_table state unix_table",
    ),
    (
        "crates/net",
        "tls",
        "session test_switches | keys | client_hello",
    ),
    (
        "server",
        "monitoring",
        "activity metrics pager_health | health http",
    ),
    ("server", "peers", "address_book backoff | peer_connect"),
    (
        "server",
        "session",
        "buffers deferred_reply progress_records reply_cache waiters waiting_client",
    ),
    ("client", "snapshot", "connect | requests"),
    ("client", "mapping", "units | copy overlap pager | map"),
    (
        "client",
        "ops",
        "atomics barrier copy list range_io read resumable stream wait | plan | \
         signal vectored | batch | accumulate",
    ),
    (
        "client",
        "transport",
        "outage reconnect_epoch retry_ids scattered segment staging | credentials | connector \
         request | abandoned connection seed | metadata_pool server_list | pool | \
         pipeline servers | transfer",
    ),
    (
        "snapshot",
        "file",
        "error fault | calls format | dir | source | allocation_table receipts temp | out reader | \
         summary verify | copy key merge writer | chain | entry export random_access | \
         retention | folder | job_folder",
    ),
    ("snapshot", "resume", "baseline placement room"),
    (
        "snapshot",
        "file/format",
        "name | bytes meta | chunk mac order poison | pieces | footer header | batch",
    ),
    (
        "cli",
        "shell",
        "error line ops | fields help | request | session",
    ),
    (
        "run/preload",
        "sync",
        "wait | barrier condition mutex rwlock semaphore",
    ),
];

/// The only modules that may import each other, by crate and folder.
const CIRCLES: &[(&str, &str, &[&str])] = &[
    // These are one type, the segment, in several files. They stay files of `crates/shm/src`,
    // because `crates/shm/tests/schedules` compiles some of them by path.
    (
        "crates/shm",
        "",
        &[
            "change", "export", "reader", "register", "segment", "shadow", "slot",
        ],
    ),
];

#[test]
fn every_crate_outside_of_tests_has_an_order_of_modules() {
    let crates = MAY_IMPORT
        .iter()
        .map(|(folder, _)| *folder)
        .filter(|folder| !folder.starts_with("tests/"));
    let ordered = MODULES.iter().map(|(folder, _)| *folder);
    assert_eq!(BTreeSet::from_iter(crates), BTreeSet::from_iter(ordered));
}

#[test]
fn modules_import_only_modules_to_their_left() {
    let roots = MODULES.iter().map(|&(member, groups)| (member, "", groups));
    let mut all_wrong = Vec::new();
    for (member, folder, groups) in roots.chain(FOLDERS.iter().copied()) {
        let mut wrong = wrong_imports(folder, groups, &product_modules(member));
        for &(circle_member, circle_folder, circle) in CIRCLES {
            if circle_member == member && circle_folder == folder {
                wrong.retain(|import| {
                    !import
                        .split(" imports ")
                        .all(|module| circle.contains(&module))
                });
            }
        }
        all_wrong.extend(
            wrong
                .iter()
                .map(|import| format!("{member}/src/{folder}: {import}")),
        );
    }
    assert_eq!(all_wrong, [""; 0]);
}

#[test]
fn a_cycle_between_modules_is_found() {
    let lib = (
        "lib",
        "mod high;\nmod low;\npub use high::{\n    One,\n    Top,\n};\n",
    );
    let high = ("high", "use crate::low::Bottom;\n");
    let wrong = |low: &str| wrong_imports("", "low | high", &modules(&[lib, high, ("low", low)]));
    assert_eq!(
        wrong(
            "//! See [`crate::high`].\nuse std::fs;\n#[cfg(test)]\nmod tests {\n use \
             crate::high;\n}"
        ),
        [""; 0]
    );
    assert_eq!(wrong("use crate::{\n    Foreign,\n};"), [""; 0]);
    for import in [
        "use crate::high::Top;",
        "use crate::high::*;",
        "#[cfg(test)]\nmod tests;\nuse crate::high::Top;",
        "use crate::{Top, low};",
        "use crate::{\n    low::{A, B},\n    Top,\n};",
        "use super::high;",
        "fn f() { crate::high::f() }",
    ] {
        assert_eq!(wrong(import), ["low imports high"], "{import}");
    }
    assert_eq!(
        wrong_imports("", "low | top", &modules(&[high])),
        [
            "high is not listed",
            "low does not exist",
            "top does not exist"
        ]
    );
}

#[test]
fn a_cycle_inside_a_folder_or_between_folders_is_found() {
    let with_low = |low: &str| {
        modules(&[
            (
                "lib",
                "mod lower;\nmod upper;\npub use lower::high::Top;\npub use upper::user::User;\n",
            ),
            (
                "lower",
                "pub(crate) mod high;\npub(crate) mod low;\npub(crate) use high::Inner;\n",
            ),
            ("lower/high", "use crate::lower::low::Bottom;\n"),
            ("lower/low", low),
            ("upper", "pub(crate) mod user;\n"),
            ("upper/user", "use crate::lower::high::Top;\n"),
        ])
    };
    let inside = |low: &str| wrong_imports("lower", "low | high", &with_low(low));
    let between = |low: &str| wrong_imports("", "lower | upper", &with_low(low));
    for import in [
        "use crate::lower::high::Top;",
        "use crate::lower::{\n    high,\n    low,\n};",
        "use crate::Top;",
        "use super::high::Top;",
        "use super::Inner;",
    ] {
        assert_eq!(inside(import), ["low imports high"], "{import}");
        assert_eq!(between(import), [""; 0], "{import}");
    }
    for import in [
        "use crate::upper::user::User;",
        "use crate::User;",
        "use super::super::upper;",
    ] {
        assert_eq!(inside(import), [""; 0], "{import}");
        assert_eq!(between(import), ["lower imports upper"], "{import}");
    }
    assert_eq!(
        wrong_imports("lower", "low", &with_low("")),
        ["high is not listed"]
    );
}

/// A reader should see a folder at a glance. Modules that only tests have do not count.
const MAX_MODULES: usize = 25;

/// Folders that may be larger: one has a module for each command, and the core of the other is
/// compiled by path.
const LARGE_FOLDERS: &[&str] = &["cli/src/commands", "crates/shm/src"];

#[test]
fn no_folder_of_the_product_has_too_many_modules() {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for (member, _) in MODULES.iter().filter(|(member, _)| *member != "bench") {
        for module in product_modules(member).keys() {
            if let Some((_, parents)) = module.split_last() {
                let folder = format!("{member}/src/{}", parents.join("/"));
                *counts
                    .entry(folder.trim_end_matches('/').to_owned())
                    .or_default() += 1;
            }
        }
    }
    counts
        .retain(|folder, count| *count > MAX_MODULES && !LARGE_FOLDERS.contains(&folder.as_str()));
    assert_eq!(counts, BTreeMap::new());
}

/// The code of each module of a crate, without comments and tests, by its path. The path of the
/// root is empty.
type Modules = BTreeMap<Vec<String>, String>;

fn product_modules(member: &str) -> Modules {
    let src = root().join(member).join("src");
    let mut files = Vec::new();
    for source in sources(&src) {
        let name = source
            .strip_prefix(&src)
            .expect("a file in src")
            .with_extension("");
        let name = name.to_str().expect("a plain name").to_owned();
        files.push((name, fs::read_to_string(&source).expect("a source")));
    }
    let files: Vec<_> = files
        .iter()
        .map(|(name, text)| (name.as_str(), text.as_str()))
        .collect();
    modules(&files)
}

/// Each file is given as its path in `src` without `.rs`, and its text.
fn modules(files: &[(&str, &str)]) -> Modules {
    let for_tests: BTreeSet<&str> = files
        .iter()
        .flat_map(|(_, text)| test_modules(text))
        .collect();
    let mut modules = Modules::new();
    for &(name, text) in files {
        if name.split('/').any(|part| for_tests.contains(part)) {
            continue;
        }
        let is_root = name == "lib" || name == "main";
        let code = modules
            .entry(if is_root {
                Vec::new()
            } else {
                module_path(name)
            })
            .or_default();
        let before_tests = text
            .split("#[cfg(test)]\nmod tests {")
            .next()
            .expect("a first part");
        for line in before_tests
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"))
        {
            code.push_str(line);
            code.push('\n');
        }
    }
    modules
}

fn module_path(name: &str) -> Vec<String> {
    words(name).map(str::to_owned).collect()
}

/// Imports between the modules of `folder` that the order of `groups` forbids.
fn wrong_imports(folder: &str, groups: &str, modules: &Modules) -> Vec<String> {
    let folder = module_path(folder);
    let child_of_folder = |path: &[String]| path.strip_prefix(folder.as_slice())?.first().cloned();
    let groups: Vec<Vec<&str>> = groups
        .split('|')
        .map(|group| group.split_whitespace().collect())
        .collect();
    let group_of = |module: &str| groups.iter().position(|group| group.contains(&module));
    let mut missing: BTreeSet<&str> = groups.iter().flatten().copied().collect();
    let mut wrong = BTreeSet::new();
    for (path, code) in modules {
        let Some(module) = child_of_folder(path) else {
            continue;
        };
        missing.remove(module.as_str());
        let Some(group) = group_of(&module) else {
            wrong.insert(format!("{module} is not listed"));
            continue;
        };
        for import in imports(code) {
            let Some(import) = child_of_folder(&defining_module(modules, path, &import)) else {
                continue;
            };
            if import != module && group_of(&import).is_some_and(|imported| imported >= group) {
                wrong.insert(format!("{module} imports {import}"));
            }
        }
    }
    wrong.extend(
        missing
            .iter()
            .map(|module| format!("{module} does not exist")),
    );
    wrong.into_iter().collect()
}

/// The paths in `code` that start with `crate` or `super`.
fn imports(code: &str) -> Vec<Vec<&str>> {
    let mut paths = Vec::new();
    for (at, _) in code
        .match_indices("crate::")
        .chain(code.match_indices("super::"))
    {
        if !code[..at].ends_with("::") {
            expand(&code[at..], Vec::new(), &mut paths);
        }
    }
    paths
}

/// Adds the paths at the start of `text` to `paths`, so `a::{b, c}` adds `a::b` and `a::c`. Returns
/// the rest of the text.
fn expand<'a>(text: &'a str, mut prefix: Vec<&'a str>, paths: &mut Vec<Vec<&'a str>>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut list) = text.strip_prefix('{') {
        loop {
            let rest = expand(list, prefix.clone(), paths);
            let end = rest.find([',', '}']).expect("the end of a list");
            list = &rest[end + 1..];
            if rest[end..].starts_with('}') {
                return list;
            }
        }
    }
    let rest = text.trim_start_matches(|letter: char| letter.is_alphanumeric() || letter == '_');
    let name = &text[..text.len() - rest.len()];
    // There is no name before a `*`, or after the last comma of a list.
    if !name.is_empty() {
        prefix.push(name);
    }
    if let Some(rest) = rest.strip_prefix("::") {
        return expand(rest, prefix, paths);
    }
    paths.push(prefix);
    rest
}

/// The module that `path` leads to when it is written in the module `from`. Re-exports are
/// followed.
fn defining_module(modules: &Modules, from: &[String], path: &[&str]) -> Vec<String> {
    let mut module = from.to_vec();
    for &name in path {
        if name == "crate" {
            module.clear();
        } else if name == "super" {
            module.pop();
        } else if has_child(modules, &module, name) {
            module.push(name.to_owned());
        } else {
            return match re_export(modules, &module, name) {
                Some(path) => defining_module(modules, &module, &path),
                None => module,
            };
        }
    }
    module
}

/// The path by which `module` takes `name` from one of its children.
fn re_export<'a>(modules: &'a Modules, module: &[String], name: &str) -> Option<Vec<&'a str>> {
    let code = modules.get(module)?;
    let mut paths = Vec::new();
    for (at, keyword) in code.match_indices("use ") {
        expand(&code[at + keyword.len()..], Vec::new(), &mut paths);
    }
    paths
        .into_iter()
        .find(|path| path.last() == Some(&name) && has_child(modules, module, path[0]))
}

fn has_child(modules: &Modules, module: &[String], name: &str) -> bool {
    modules.contains_key(&[module, &[name.to_owned()]].concat())
}

/// Modules that only tests have.
fn test_modules(text: &str) -> impl Iterator<Item = &str> {
    let is_for_tests = |line: &str| line == "#[cfg(test)]" || line.starts_with("#[cfg(all(test,");
    let items = text
        .lines()
        .zip(text.lines().skip(1))
        .filter(move |(attribute, _)| is_for_tests(attribute));
    items.filter_map(|(_, item)| words(item.split_once("mod ")?.1).next())
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_')
        .filter(|word| !word.is_empty())
}

/// Code that runs inside a user's program, which may fork at any time.
const IN_PROGRAMS: &[&str] = &[
    "client/src",
    "capi/src",
    "python/src",
    "crates/wire/src",
    "crates/net/src/socket/dial.rs",
    "crates/net/src/socket_name.rs",
    "crates/pager/src/application/agent.rs",
    "crates/pager/src/application/agent",
];

/// These have a global lock, for which the child of a fork could wait for ever. `crates/process`
/// says what to use.
const GLOBAL_LOCKS: &[&str] = &[
    "std::thread::spawn",
    "std::thread::scope",
    "thread::Builder",
    "spawn_thread",
    "use std::thread;",
    "LazyLock",
    "Once::new",
];

#[test]
fn code_in_programs_takes_no_global_lock() {
    let paths = IN_PROGRAMS.iter().map(|path| root().join(path));
    let files = paths.flat_map(|path| {
        if path.is_dir() {
            sources(&path)
        } else {
            vec![path]
        }
    });
    for source in files.filter(|path| !path.ends_with("tests.rs")) {
        let text = fs::read_to_string(&source).expect("a source");
        let code = text
            .split("#[cfg(test)]\nmod tests {")
            .next()
            .expect("a first part");
        for line in code
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"))
        {
            assert!(
                !GLOBAL_LOCKS.iter().any(|name| line.contains(name)),
                "{}: {line}",
                source.display()
            );
        }
    }
}

/// Features that add bugs or disk faults, so that tests can check that they notice them.
const TEST_FEATURES: &[&str] = &["mutants", "faults"];

#[test]
fn no_release_enables_the_features_of_tests() {
    for (folder, _) in MAY_IMPORT {
        let manifest =
            fs::read_to_string(root().join(folder).join("Cargo.toml")).expect("a manifest");
        let sections = manifest
            .split("\n[")
            .filter(|section| !section.starts_with("dev-dependencies]"));
        for line in sections
            .flat_map(str::lines)
            .filter(|line| !line.starts_with('#') && !line.starts_with("required-features"))
        {
            let is_declared = TEST_FEATURES
                .iter()
                .any(|feature| line.starts_with(&format!("{feature} = [")));
            let is_named = TEST_FEATURES
                .iter()
                .any(|feature| line.contains(&format!("{feature}\"")));
            assert!(
                is_declared || !is_named,
                "{folder} enables a feature of tests: {line}"
            );
        }
    }
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("a manifest");
    assert!(
        TEST_FEATURES
            .iter()
            .all(|feature| !manifest.contains(&format!("\"{feature}\"")))
    );
}

/// Tests inject a fault before each of these calls, so all of them must be in calls.rs. Functions
/// that only read metadata of a file are allowed anywhere.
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
    const ALLOWED: &[&str] = &[
        "SnapshotFile::",
        "TempFile::",
        "UnsafeFile::",
        "File::from(",
        "rustix::fs::fstat(",
    ];
    for source in sources(&root().join("snapshot/src/file")) {
        let name = source
            .file_name()
            .and_then(|name| name.to_str())
            .expect("a plain name")
            .to_owned();
        if name == "calls.rs" || name == "fixture.rs" || name.ends_with("_tests.rs") {
            continue;
        }
        let text = fs::read_to_string(&source).expect("a source");
        let code = text
            .split("#[cfg(test)]\nmod tests")
            .next()
            .expect("a first part")
            .lines()
            .map(str::trim);
        for line in code.filter(|line| {
            !["//", "use ", "pub use "]
                .iter()
                .any(|start| line.starts_with(start))
        }) {
            let bare = ALLOWED
                .iter()
                .fold(line.replace("calls::", "calls."), |line, allowed| {
                    line.replace(allowed, "")
                });
            let found = CALLS
                .iter()
                .find(|call| bare.contains(**call) && !bare.contains("calls."));
            assert!(
                found.is_none(),
                "{name} calls the disk past calls.rs: {line}"
            );
        }
    }
}

#[test]
fn every_source_file_starts_with_a_description() {
    for (folder, _) in MAY_IMPORT {
        for source in sources(&root().join(folder).join("src")) {
            let text = fs::read_to_string(&source).expect("a source");
            assert!(
                text.starts_with("//!"),
                "{} does not start with a description",
                source.display()
            );
        }
    }
}

pub(crate) fn sources(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder)
        .expect("a folder")
        .map(|entry| entry.expect("an entry").path());
    let (folders, files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    let below = folders.iter().flat_map(|folder| sources(folder));
    below
        .chain(
            files
                .into_iter()
                .filter(|path| path.extension().is_some_and(|ext| ext == "rs")),
        )
        .collect()
}
