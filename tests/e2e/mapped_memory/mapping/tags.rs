//! A tag is reported as gone only if its program can store no more.

use mcomp_client::Cluster as Client;
use rustix::process::Signal;

use super::machines::Machines;
use super::program::Program;
use super::{K, await_pager, setup};
use crate::harness::{Setup, freeze, send_signal, wait_until};

fn tagged(machines: &Machines, machine: usize, tag: u64) -> Program {
    let mut program = machines.client(machine);
    program.ok(&format!("map-tagged {tag}"));
    program
}

fn await_end(client: &Client, addr: u64, tag: u64) {
    wait_until("a tag is gone", || {
        !client.admin().is_mapped(addr, tag).expect("a reply")
    });
}

#[test]
fn a_tag_ends_with_its_mapping() {
    let machines = Machines::named(setup().start_servers());
    let client = machines.cluster.client();
    for machine in [0, 1] {
        let _other = tagged(&machines, machine, 99);
        for (tag, end) in (1..).zip(["unmap", "exit", "_exit", "exec", "kill"]) {
            let mut program = tagged(&machines, machine, tag);
            program.ok("store 0 1");
            assert_eq!(
                [0, K].map(|addr| client.admin().is_mapped(addr, tag).expect("a reply")),
                [true; 2]
            );
            match end {
                "kill" => send_signal(program.pid(), Signal::KILL),
                command => program.tell(command),
            }
            for addr in [0, K] {
                await_end(&client, addr, tag);
            }
        }
        let ask = || {
            for _ in 0..50 {
                assert!(client.admin().is_mapped(0, 99).expect("a reply"));
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..8 {
                drop(scope.spawn(ask));
            }
        });
    }
    client
        .admin()
        .is_mapped(2 * K, 1)
        .expect_err("an address outside of the memory");
}

#[test]
fn the_tag_of_a_stopped_program_outlives_a_restart() {
    let mut machines = Machines::named(setup().start_servers());
    for machine in [0, 1] {
        let program = tagged(&machines, machine, 7);
        // The new server learns nothing from these.
        let stopped = if machine == 0 {
            program.pid()
        } else {
            machines.pager(1).id()
        };
        freeze(stopped);
        machines.cluster.kill_server(0);
        machines.cluster.start_server(0);
        let client = machines.cluster.client();
        assert_eq!(
            [7, 8].map(|tag| client.admin().is_mapped(0, tag).expect("a reply")),
            [true; 2]
        );
        send_signal(stopped, Signal::CONT);
        await_end(&client, 0, 8);
        freeze(program.pid());
        assert!(client.admin().is_mapped(0, 7).expect("a reply"));
        send_signal(program.pid(), Signal::KILL);
        await_end(&client, 0, 7);
    }
}

#[test]
fn the_tags_of_an_expired_pager_end_when_it_is_expelled() {
    let setup = Setup::new(1, "1MiB").with("[mapping]\nlease = \"1s\"\ngive_up = \"3s\"");
    let mut machines = Machines::named(setup.start_servers());
    let (client, _program) = (machines.cluster.client(), tagged(&machines, 1, 7));
    freeze(machines.pager(1).id());
    await_pager(&machines.cluster, "has expired", |pager| pager.is_expired);
    let is_mapped = client.admin().is_mapped(0, 7).expect("a reply");
    assert!(
        is_mapped
            || client
                .admin()
                .mappings(0)
                .expect("a report")
                .pagers
                .is_empty()
    );
    await_end(&client, 0, 7);
    assert_eq!(client.admin().mappings(0).expect("a report").pagers, []);
}
