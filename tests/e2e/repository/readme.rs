//! Tests of the documented examples that need Cargo's build: the client in the protocol's
//! specification, the shipped configurations, and the programs of `client/examples`.
//! `python/tests/test_docs.py` runs the other examples of the manual.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use mcomp_client::Array;
use mcomp_config::{Config, Overrides};

use crate::harness::{Cluster, MCOMP, Setup, isolated, shared_library, skip, wait_until};

/// A file of the repository.
pub(crate) fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the workspace");
    fs::read_to_string(root.join(path)).expect(path)
}

/// The contents of all blocks in this language.
pub(crate) fn blocks<'a>(document: &'a str, language: &str) -> Vec<&'a str> {
    let begin = format!("```{language}\n");
    document
        .split(begin.as_str())
        .skip(1)
        .map(|rest| rest.split("```").next().expect("a block"))
        .collect()
}

/// A process that is killed when this is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The program uses no code of mcomp, so it shows that the document is enough to write a client.
#[test]
fn the_client_in_the_protocol_document_works() {
    let cluster = Setup::new(3, "64KiB").start_servers();
    cluster.wait_until_serving();
    let ip = cluster.address(0).replace(":7401", "");
    let program =
        blocks(&read("docs/internals/protocol.md"), "python")[0].replace("127.0.0.1", &ip);
    let program = program
        .replace("demo", &cluster.name)
        .replace("64 << 20", "64 << 10");
    let Ok(output) = Command::new("python3").args(["-c", &program]).output() else {
        return skip("python3 is not installed");
    };
    assert_eq!(output.stdout, b"b'hello'\n", "{output:?}");
    assert_eq!(cluster.ok(&["read", "0", "5"]), b"hello");
}

#[test]
fn the_configurations_of_installations_are_valid() {
    let manifest = read("deploy/kubernetes/mcomp.yaml");
    let in_manifest = manifest
        .split_once("mcomp.cfg: |")
        .and_then(|(_, rest)| rest.split_once("---"))
        .expect("a map")
        .0;
    for text in [in_manifest, &read("deploy/container/mcomp.cfg")] {
        Config::parse(
            text,
            Path::new("/etc/mcomp/mcomp.cfg"),
            &Overrides::default(),
        )
        .expect("a valid configuration");
    }
}

#[test]
fn the_readme_names_the_commands_that_ci_runs() {
    let readme = read("README.md");
    assert!(blocks(&readme, "sh").contains(&"cargo run -- demo\nscripts/test\n"));
    let ci = read(".ci/run");
    for command in ["scripts/test", "scripts/test --second-tier"] {
        assert!(ci.lines().any(|line| line.trim() == command), "{command}");
    }
}

/// `scripts/test --second-tier` runs the examples of the client's documentation in a real cluster.
#[test]
fn the_rust_program_of_the_readme_is_on_the_clients_front_page() {
    let front_page = read("client/src/lib.rs")
        .replace("//! ", "")
        .replace("//!", "");
    let readme = read("README.md");
    let program = blocks(&readme, "rust")[0];
    assert!(front_page.contains(&format!("```\n{program}```")));
}

#[test]
fn the_program_of_the_rust_page_is_an_example() {
    let page = read("docs/reference/rust.md");
    let [program] = blocks(&page, "rust")[..] else {
        panic!("the page has one program")
    };
    assert!(
        read("client/examples/grid.rs").ends_with(&format!("\n\n{program}")),
        "grid.rs differs"
    );

    let dependencies = blocks(&page, "toml")
        .into_iter()
        .find_map(|text| text.strip_prefix("[dependencies]\n"));
    for line in dependencies.expect("the page has a Cargo.toml").lines() {
        let (package, rest) = line
            .split_once(" = { path = \"../mcomp/")
            .expect("a path beside the new project");
        let manifest = read(&format!(
            "{}/Cargo.toml",
            rest.split('"').next().expect("a path")
        ));
        assert!(
            manifest.contains(&format!("name = \"{package}\"")),
            "{line}"
        );
    }
}

/// Four C processes map an allocation and meet at a barrier. python/tests/test_capi.py has all
/// other tests of the C library, but the first tier must not need Python.
#[test]
fn smoke_a_c_program_shares_memory_through_pointers() {
    let cluster = Setup::new(2, "64KiB").start_servers();
    let folder = cluster.dir.path();
    let library = folder.join("libmcomp.so.1");
    symlink(shared_library("mcomp-capi", "libmcomp.so"), &library).expect("a link");
    let compiled = Command::new("cc")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../capi"))
        .args(["-Iinclude", "examples/squares.c", "-o"])
        .args([folder.join("squares"), library])
        .status();
    assert!(compiled.expect("cc runs").success());

    let mut program = isolated(folder.join("squares"));
    program.current_dir(folder).env("LD_LIBRARY_PATH", folder);
    let output = program.output().expect("the program runs");
    let sum: u64 = (0..4000).map(|number| number * number).sum();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{sum}\n"));
}

/// The folder of the client's examples. A build of the end-to-end tests alone leaves them out.
pub(crate) fn examples() -> PathBuf {
    Path::new(MCOMP).with_file_name("examples")
}

pub(crate) fn has_examples() -> bool {
    let is_built = examples().join("life").exists();
    if !is_built {
        skip("the examples are not built (cargo build -p mcomp-client --examples)");
    }
    is_built
}

/// An example of the client library, ready to run in the folder of the cluster.
pub(crate) fn example(cluster: &Cluster, name: &str, args: &[&str]) -> Command {
    let mut command = isolated(examples().join(name));
    command
        .args(args)
        .current_dir(cluster.dir.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    command
}

/// Runs them at the same time, expects success, and returns what they print.
pub(crate) fn output(commands: impl IntoIterator<Item = Command>) -> Vec<String> {
    let children: Vec<Child> = commands
        .into_iter()
        .map(|mut command| command.spawn().expect("it starts"))
        .collect();
    let output = children.into_iter().map(|child| {
        let output = child.wait_with_output().expect("it ends");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    });
    output.collect()
}

#[test]
fn the_queue_example_gives_each_job_to_one_process() {
    if !has_examples() {
        return;
    }
    let cluster = Setup::new(2, "1MiB").start_servers();
    let jobs: Vec<String> = (0..8).map(|job| format!("job {job}")).collect();
    output(
        jobs.chunks(2)
            .map(|jobs| example(&cluster, "queue", &["put", &jobs[0], &jobs[1]])),
    );
    let mut taken = output(jobs.iter().map(|_| example(&cluster, "queue", &["take"])));
    taken.sort();
    assert_eq!(taken.concat().lines().collect::<Vec<_>>(), jobs);
    assert_eq!(
        example(&cluster, "queue", &["take"])
            .status()
            .expect("it ends")
            .code(),
        Some(1),
        "the queue is empty"
    );
}

#[test]
fn the_life_example_resumes_from_any_snapshot() {
    if !has_examples() {
        return;
    }
    let cluster = Setup::new(2, "1MiB").start();
    let life = |part: u64, parts: u64, last_step: u64| {
        example(
            &cluster,
            "life",
            &[part, parts, last_step]
                .map(|number| number.to_string())
                .each_ref()
                .map(String::as_str),
        )
    };
    let client = cluster.client();
    let complete_steps = || {
        let steps = Array::<u64>::attach(&client, "life-steps").ok()?;
        Some(steps.get(&[0]).expect("a read"))
    };

    let endless = (0..3).map(|part| Running(life(part, 3, u64::MAX).spawn().expect("it starts")));
    let endless: Vec<Running> = endless.collect();
    wait_until("the grid has changed", || complete_steps() >= Some(10));
    let file = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    drop(endless);
    cluster.ok(&["restore", file.trim_end()]);
    client.reconnect();

    let last_step = complete_steps().expect("the snapshot holds the grid") + 10;
    output((0..3).map(|part| life(part, 3, last_step)));
    let resumed = cluster.ok(&["read", "life"]);
    cluster.ok(&["free", "life"]);
    cluster.ok(&["free", "life-steps"]);
    output([life(0, 1, last_step)]);
    assert!(
        resumed == cluster.ok(&["read", "life"]),
        "one process without a restore computes another grid"
    );
}
