//! Many threads on one queue. python/tests/test_queue.py kills and stops producers and consumers.

use std::time::Duration;

use crate::real::TestCluster;

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn each_item_arrives_once_and_in_order() {
    const PAIRS: u8 = 8;
    const ITEMS: u8 = 100;
    let item = |producer, number: u8| [producer, number].repeat(1 + usize::from(number));
    let servers = TestCluster::start(1 << 20, 1, "timeout = \"60s\"");
    let cluster = servers.client();
    cluster.session().unwrap().create_queue("jobs", 3, 200).unwrap();
    let queue = &cluster.queue("jobs").unwrap();
    let mut all: Vec<Vec<u8>> = std::thread::scope(|scope| {
        let start_pair = |producer| {
            scope.spawn(move || {
                (0..ITEMS).for_each(|number| assert!(queue.put(&item(producer, number), TIMEOUT).unwrap()))
            });
            scope.spawn(|| {
                let items: Vec<_> = (0..ITEMS).map(|_| queue.get(TIMEOUT).unwrap().unwrap()).collect();
                assert!((0..PAIRS).all(|producer| items.iter().filter(|item| item[0] == producer).is_sorted()));
                items
            })
        };
        let consumers: Vec<_> = (0..PAIRS).map(start_pair).collect();
        consumers.into_iter().flat_map(|consumer| consumer.join().unwrap()).collect()
    });
    all.sort();
    assert!(all.into_iter().eq((0..PAIRS).flat_map(|producer| (0..ITEMS).map(move |number| item(producer, number)))));
    assert_eq!(queue.get(Duration::ZERO).unwrap(), None);
}
