//! A pager that breaks the rules harms only the blocks that it has mapped, and only for a limited
//! time.

use mcomp_client::admin::DedicatedConnection;
use mcomp_client::{Error, Kind, UserfaultLevel};
use mcomp_wire::mapping::{
    Attach, Attached, Fetch, MappingInfo, MappingSpec, Mode, ToHome, ToPager, Transfer,
};

use super::{BLOCK, read_word, setup};
use crate::harness::{Cluster, Setup, seed, wait_until};

fn attach(cluster: &Cluster, token: u64) -> Result<DedicatedConnection, Error> {
    let mut link = cluster.remote_client().admin().dedicated(0)?;
    let _: Attached = link.call(
        Kind::PagerAttach,
        &Attach {
            token,
            resumes: false,
            machine: "hostile".to_owned(),
        },
    )?;
    Ok(link)
}

fn map(bytes: std::ops::Range<u64>) -> ToHome {
    let spec = MappingSpec {
        bytes,
        fence: None,
        is_allocation: false,
        tag: 0,
    };
    ToHome::Map(
        1,
        MappingInfo {
            pid: 1,
            userfault_level: UserfaultLevel::Full,
            spec,
        },
    )
}

#[test]
fn one_address_has_a_share_of_the_pagers() {
    let cluster = setup().start_servers();
    let links: Vec<_> = (1..=128)
        .map_while(|token| attach(&cluster, token).ok())
        .collect();
    assert_eq!(links.len(), 64);
    // The pagers of these machines come over the Unix socket, which is another origin.
    super::Machines::named(cluster).program(1).ok("fill 512 1");
}

#[test]
fn random_messages_change_no_other_block() {
    let cluster = Setup::new(1, "1MiB")
        .with("[mapping]\nlease = \"1s\"")
        .start_servers();
    let (client, mut random) = (cluster.client(), fastrand::Rng::with_seed(seed()));
    client.fetch_add(8 * BLOCK, 7).expect("an add");
    for _ in 0..300 {
        let message = |_| {
            let mut number = || {
                random
                    .choice([0, 0, 1, 2, 4, 9, 256, 257, u64::MAX])
                    .expect("a number")
            };
            let (blocks, mode) = (
                number()..number(),
                [Mode::None, Mode::Read, Mode::Write][random.usize(..3)],
            );
            match random.u8(..12) {
                0 => ToHome::RecallAck,
                1 => ToHome::Unmap(1),
                2 => ToHome::Detach,
                3 => map(blocks),
                4 => ToHome::Return(Transfer {
                    blocks,
                    mode,
                    has_bytes: random.bool(),
                }),
                5 => ToHome::Rejoin,
                6 => ToHome::Announced,
                7 => ToHome::Abandon,
                8 => ToHome::OldestStore(Some(blocks.end)),
                _ => ToHome::Fetch(Fetch {
                    needed: random.bool().then_some(blocks.start),
                    blocks,
                    mode,
                    has_copy: random.bool(),
                    offset: random.u16(..),
                }),
            }
        };
        let messages: Vec<ToHome> = [map(0..4 * BLOCK)]
            .into_iter()
            .chain((0..3).map(message))
            .collect();
        // Most of these end the connection.
        let _ = attach(&cluster, 1)
            .and_then(|mut link| link.call::<_, Vec<ToPager>>(Kind::PagerExchange, &messages));
        assert_eq!(client.fetch_add(8 * BLOCK, 0).expect("no error"), 7);
    }
    wait_until("the blocks of the pager are free", || {
        client.fill(0, 4 * BLOCK, 1).is_ok()
    });
    assert_eq!(read_word(&client, 0).expect("a read"), u64::MAX / 255);
    assert!(!cluster.log("server", 0).contains("a bug in mcomp"));
}
