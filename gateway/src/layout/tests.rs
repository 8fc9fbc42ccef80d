//! Golden bytes of a register, and random interleavings of several writers of one block.

use super::*;

fn parse(bytes: &[u8; BLOCK]) -> TextRegister {
    Block::parse(bytes)
        .expect("a head")
        .register()
        .expect("a text")
}

/// Executes an exchange as a server does. Returns whether it succeeded.
fn exchange(bytes: &mut [u8; BLOCK], exchange: &CompareAndSwap) -> bool {
    let succeeds = word_at(bytes, exchange.at) == exchange.expected;
    if succeeds {
        bytes[exchange.at * WORD..][..WORD].copy_from_slice(&exchange.new.to_le_bytes());
    }
    succeeds
}

fn write(bytes: &mut [u8; BLOCK], text: &str) -> u64 {
    let plan = Block::parse(bytes)
        .expect("a head")
        .plan(text)
        .expect("a plan");
    for step in [&plan.claim]
        .into_iter()
        .chain(&plan.stage)
        .chain([&plan.publish])
    {
        assert!(exchange(bytes, step), "there is one writer");
    }
    plan.tag
}

#[test]
fn golden_register() {
    let mut bytes = [0; BLOCK];
    assert_eq!(parse(&bytes), TextRegister { tag: 0, text: None });
    assert_eq!(write(&mut bytes, "hello, world"), 1);
    assert_eq!(bytes[..16], *b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0RG");
    assert_eq!(
        bytes[2048..2080],
        *b"\x01\0\0\0\0\0\x0c\0hello, w\x01\0\0\0\0\0orld\0\0\0\0\0\0"
    );
    assert_eq!(write(&mut bytes, ""), 2);
    assert_eq!(
        bytes[..32],
        *b"\x02\0\0\0\0\0\0\0\x04\0\0\0\0\0RG\x03\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0"
    );
    assert_eq!(
        parse(&bytes),
        TextRegister {
            tag: 2,
            text: Some(String::new())
        }
    );
}

#[test]
fn texts_of_every_length_are_read_back() {
    let mut bytes = [0; BLOCK];
    for len in (0..=TEXT_LEN_MAX).rev() {
        let text: String = "aeiou".chars().cycle().take(len).collect();
        let tag = write(&mut bytes, &text);
        assert_eq!(
            parse(&bytes),
            TextRegister {
                tag,
                text: Some(text)
            }
        );
    }
    assert_eq!(TEXT_LEN_MAX, 1268);
    assert_eq!(&bytes[4080..], [0; 16]);
}

#[test]
fn foreign_bytes_are_no_register() {
    let is_rejected = |change: &dyn Fn(&mut [u8; BLOCK])| {
        let mut bytes = [0; BLOCK];
        write(&mut bytes, "a text of some words");
        change(&mut bytes);
        Block::parse(&bytes)
            .and_then(|block| block.register())
            .is_none()
    };
    assert!(!is_rejected(&|_| ()));
    assert!(is_rejected(&|bytes| bytes[15] = b'X'));
    assert!(is_rejected(&|bytes| bytes[2048] = 3), "words of two turns");
    assert!(
        is_rejected(&|bytes| bytes[2048 + 7] = 5),
        "a length beyond the slot"
    );
    assert!(
        is_rejected(&|bytes| bytes[2048 + 8] = 0xff),
        "text that is not UTF-8"
    );
    assert!(
        is_rejected(&|bytes| bytes[..8].copy_from_slice(&2u64.to_le_bytes())),
        "a slot without text"
    );
}

#[test]
fn tags_and_turns_do_not_overflow() {
    let mut bytes = [0; BLOCK];
    for (tag, turn, has_plan) in [
        (u64::MAX - 1, 2, true),
        (u64::MAX, 2, false),
        (5, TURN_MASK - 3, true),
        (5, TURN_MASK - 2, false),
        (5, TURN_MASK - 1, false),
        (5, TURN_MASK, false),
    ] {
        bytes[..WORD].copy_from_slice(&BlockHead { tag, turn }.word().to_le_bytes());
        assert_eq!(
            Block::parse(&bytes).expect("a head").plan("x").is_some(),
            has_plan,
            "{tag} {turn}"
        );
    }
}

/// State of one writer.
#[derive(Debug)]
enum Writer {
    /// Reads the block next.
    Idle,
    /// Executes the exchanges in `left`, the publication last. `succeeds` is true while all of them
    /// succeed.
    Writing {
        plan: WritePlan,
        left: Vec<CompareAndSwap>,
        succeeds: bool,
    },
}

/// All exchanges of a plan, with the staged words in random order.
fn steps(plan: &WritePlan, random: &mut fastrand::Rng) -> Vec<CompareAndSwap> {
    let mut stage = plan.stage.clone();
    random.shuffle(&mut stage);
    [&[plan.claim], &stage[..], &[plan.publish]].concat()
}

/// Several writers read, claim, stall, and die. Exchanges of dead writers may take effect later.
#[test]
fn reads_return_the_value_of_their_tag() {
    let chosen = std::env::var("MCOMP_TEST_SEED")
        .ok()
        .map(|text| text.parse().expect("a number"));
    let seed = chosen.unwrap_or_else(|| fastrand::u64(..));
    eprintln!("repeat with MCOMP_TEST_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let mut total = 0;
    for _ in 0..100 {
        total += one_history(&mut random);
    }
    assert!(
        total > 1000,
        "only {total} writes were published: too few to test anything"
    );
}

/// Runs one random history. Returns the number of published writes.
fn one_history(random: &mut fastrand::Rng) -> usize {
    let mut bytes = [0; BLOCK];
    let mut writers: Vec<Writer> = (0..random.usize(2..6)).map(|_| Writer::Idle).collect();
    let (mut late, mut published, mut next) = (Vec::new(), vec![None], 0);
    for _ in 0..1500 {
        let one = random.usize(..writers.len());
        match &mut writers[one] {
            Writer::Idle => {
                next += 1;
                let text = format!("{next} {}", "x".repeat(random.usize(..60)));
                let plan = Block::parse(&bytes)
                    .expect("a head")
                    .plan(&text)
                    .expect("a plan");
                let left = steps(&plan, random);
                writers[one] = Writer::Writing {
                    plan,
                    left,
                    succeeds: true,
                };
            }
            // The writer dies. Exchanges that it has sent may take effect at any later time: the
            // claim, or after it the staged words, or after them the publication.
            Writer::Writing {
                plan,
                left,
                succeeds,
            } if random.u32(..60) == 0 => {
                match left.len() {
                    1 if *succeeds => late.push((plan.publish, Some(text_of(plan)))),
                    len if len == plan.stage.len() + 2 => late.push((plan.claim, None)),
                    len => late.extend(left[..len - 1].iter().map(|step| (*step, None))),
                }
                writers[one] = Writer::Idle;
            }
            Writer::Writing {
                plan,
                left,
                succeeds,
            } => {
                let step = left.remove(0);
                *succeeds &= exchange(&mut bytes, &step);
                if left.is_empty() && *succeeds {
                    assert_eq!(
                        plan.tag,
                        published.len() as u64,
                        "each publication raises the tag by one"
                    );
                    published.push(Some(text_of(plan)));
                }
                let is_over =
                    left.is_empty() || (!*succeeds && (step == plan.claim || left.len() == 1));
                if is_over {
                    writers[one] = Writer::Idle;
                }
            }
        }
        if !late.is_empty() && random.u32(..8) == 0 {
            let (step, text) = late.swap_remove(random.usize(..late.len()));
            if exchange(&mut bytes, &step) && text.is_some() {
                published.push(text);
            }
        }
        let found = parse(&bytes);
        assert_eq!(
            found.tag,
            published.len() as u64 - 1,
            "readers see the latest publication"
        );
        assert_eq!(found.text, published[published.len() - 1]);
    }
    published.len() - 1
}

/// The text that a plan stages.
fn text_of(plan: &WritePlan) -> String {
    let content: Vec<u8> = plan
        .stage
        .iter()
        .flat_map(|step| step.new.to_le_bytes().into_iter().skip(6))
        .collect();
    let len = usize::from(content[0]) + 256 * usize::from(content[1]);
    String::from_utf8(content[2..2 + len].to_vec()).expect("text")
}
