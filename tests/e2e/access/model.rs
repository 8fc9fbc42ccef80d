//! Random requests, compared with a plain vector that gets the same changes.
//!
//! First one thread sends requests of every kind to clusters of random sizes, also with ranges
//! outside of the memory. Then several threads do the same in parallel. Each has its own small
//! fields, which share blocks with those of others and cross boundaries. It must find its fields as
//! it left them.

use mcomp_client::{Cluster as Client, Options};

use crate::harness::{Cluster, Setup, scaled, seed};

use user::{Span, User};

/// A second implementation of the atomic operations.
mod rules;

/// A user with random requests and the expected results.
mod user;

const BLOCK: u64 = 4096;
/// Operations of each user on one cluster. The scale multiplies the number of clusters.
const STEPS: u64 = 1_500;

/// A cluster of a random size, and its size in bytes.
fn cluster(random: &mut fastrand::Rng) -> (Cluster, u64) {
    let (n, blocks) = (random.u32(1..=5), random.u64(1..=6));
    eprintln!("{n} servers of {blocks} blocks");
    let checksum = ["auto", "on", "off"][random.usize(..3)];
    let setup = Setup::new(n, &format!("{}KiB", 4 * blocks))
        .with(&format!("[client]\nchecksum = \"{checksum}\""));
    (setup.start_servers(), u64::from(n) * blocks * BLOCK)
}

/// A client that connects over Unix sockets or TCP.
fn client(cluster: &Cluster, unix: bool) -> Client {
    Client::with_options(Options {
        unix,
        ..Options::from_config(&cluster.config())
    })
    .expect("a client")
}

#[test]
fn memory_equals_a_vector_for_one_user() {
    let shapes = scaled(12);
    let mut random = fastrand::Rng::with_seed(seed());
    for _ in 0..shapes {
        let (cluster, size) = cluster(&mut random);
        let client = client(&cluster, random.bool());
        let mut user = User {
            client,
            model: vec![0; size as usize],
            fields: None,
            random: random.fork(),
        };
        for step in 0..STEPS {
            user.step();
            if step % 64 == 0 {
                check_whole(&user.client, &user.model);
            }
        }
        check_whole(&user.client, &user.model);
    }
}

fn check_whole(client: &Client, model: &[u8]) {
    let found = client
        .read_vec(0, client.size())
        .expect("the whole memory is read");
    let differs = found
        .iter()
        .zip(model)
        .position(|(found, wanted)| found != wanted);
    assert_eq!(differs, None, "first wrong address");
}

/// Splits the memory into fields of 8 to 64 bytes, and assigns them to users at random. The first
/// field of each user has 64 bytes, so that every atomic operation fits.
fn assign_fields(size: u64, users: usize, random: &mut fastrand::Rng) -> Vec<Vec<Span>> {
    let mut fields = vec![Vec::new(); users];
    let (mut addr, mut count) = (random.u64(..8), 0);
    while addr < size {
        let (user, len) = if count < users {
            (count, 64)
        } else {
            (random.usize(..users), random.u64(8..=64))
        };
        let len = len.min(size - addr);
        fields[user].push(Span { addr, len });
        addr += len;
        count += 1;
    }
    fields
}

#[test]
fn users_that_share_blocks_lose_no_write() {
    const USERS: usize = 8;
    let shapes = scaled(4);
    let mut random = fastrand::Rng::with_seed(seed());
    for _ in 0..shapes {
        let (cluster, size) = cluster(&mut random);
        let clients = [client(&cluster, true), client(&cluster, false)];
        let fields = assign_fields(size, USERS, &mut random);
        let mut expected = vec![0; size as usize];
        let of_user = |(index, fields): (usize, Vec<Span>)| User {
            client: clients[index % 2].clone(),
            model: expected.clone(),
            fields: Some(fields),
            random: random.fork(),
        };
        let users: Vec<User> = fields.into_iter().enumerate().map(of_user).collect();
        for user in run_in_parallel(users) {
            for &field in user.fields.iter().flatten() {
                expected[field.addr as usize..][..field.len as usize]
                    .copy_from_slice(user.expected(field));
            }
        }
        check_whole(&clients[0], &expected);
    }
}

/// Runs each user in its own thread.
fn run_in_parallel(users: Vec<User>) -> Vec<User> {
    std::thread::scope(|scope| {
        let run = |mut user: User| {
            scope.spawn(move || {
                for _ in 0..STEPS {
                    user.step();
                }
                user
            })
        };
        let threads: Vec<_> = users.into_iter().map(run).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a user finds its own fields"))
            .collect()
    })
}
