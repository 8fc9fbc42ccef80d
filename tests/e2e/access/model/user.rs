//! A user of the memory that sends random requests and compares the results with a vector.

use mcomp_client::{
    AccumulateOp, AtomicOp, BatchOutcome, Cluster as Client, ElementType, Error, Pattern,
};

use super::BLOCK;
use super::rules::{OPS, exchange, exchange_16, fetch, wide_of, word_of};

/// A range for a request. It may be outside of the memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) addr: u64,
    pub(super) len: u64,
}

/// A user of the memory, and the contents that it expects.
///
/// `model` is as long as the memory. If there are `fields`, only their bytes belong to this user,
/// and all its requests stay within them.
pub(super) struct User {
    pub(super) client: Client,
    pub(super) model: Vec<u8>,
    pub(super) fields: Option<Vec<Span>>,
    pub(super) random: fastrand::Rng,
}

impl User {
    /// Sends one random request, and compares the result with the model.
    pub(super) fn step(&mut self) {
        match self.random.u32(..13) {
            0 | 1 => self.read(),
            2 | 3 => self.write(),
            4 => self.fill(),
            5 => self.copy(),
            6 => self.compare(),
            7 => self.checksum(),
            8 => self.atomic(),
            9 => self.cas16(),
            10 if self.random.bool() => self.gather(),
            10 => self.scatter(),
            11 => self.accumulate(),
            _ => self.batch(),
        }
    }

    fn read(&mut self) {
        let span = self.span();
        let mut buffer = vec![0x77; span.len.min(self.size() + 1) as usize];
        let done = self.client.read_at(span.addr, &mut buffer);
        self.check(span, done.map(|()| buffer), |model| model.to_vec());
    }

    fn write(&mut self) {
        let span = self.span();
        let bytes = self.random_bytes(span.len);
        let done = self.client.write_at(span.addr, &bytes);
        self.check(span, done, |model| model.copy_from_slice(&bytes));
    }

    fn fill(&mut self) {
        let (span, byte) = (self.span(), self.random.u8(..));
        let done = self.client.fill(span.addr, span.len, byte);
        self.check(span, done, |model| model.fill(byte));
    }

    fn copy(&mut self) {
        let (mut from, mut to) = (self.span(), self.span());
        from.len = from.len.min(to.len);
        to.len = from.len;
        let done = self.client.copy(from.addr, to.addr, to.len);
        if !self.contains(from) || !self.contains(to) {
            assert_eq!(
                done.expect_err("a range is outside").kind(),
                "out_of_range",
                "copy {from:?} {to:?}"
            );
            return;
        }
        done.unwrap_or_else(|error| panic!("copy {from:?} {to:?}: {error}"));
        self.model.copy_within(
            from.addr as usize..(from.addr + from.len) as usize,
            to.addr as usize,
        );
    }

    /// Compares the memory with its contents, or with data that differs in up to two bytes.
    fn compare(&mut self) {
        let span = self.span();
        let mut bytes = if self.contains(span) {
            self.expected(span).to_vec()
        } else {
            self.random_bytes(span.len)
        };
        let mut differs = None;
        for _ in 0..self.random.u32(..3) {
            if let Some(index) = bytes
                .len()
                .checked_sub(1)
                .map(|last| self.random.usize(..=last))
            {
                bytes[index] = bytes[index].wrapping_add(1);
                let addr = span.addr.saturating_add(index as u64);
                differs = Some(differs.map_or(addr, |first: u64| first.min(addr)));
            }
        }
        let done = self.client.compare(span.addr, &bytes);
        self.check(span, done, |_| differs);
    }

    fn checksum(&mut self) {
        let span = self.span();
        let done = self.client.checksum(span.addr, span.len);
        self.check(span, done, |model| crc32fast::hash(model));
    }

    fn atomic(&mut self) {
        let span = Span {
            len: 8,
            ..self.word(8)
        };
        let (op, operand, expected) = self.operation(span);
        let Span { addr, .. } = span;
        if op == AtomicOp::CompareExchange {
            let done = self.client.compare_exchange(addr, expected, operand);
            self.check_atomic(span, done, |model| exchange(model, expected, operand));
            return;
        }
        let done = match op {
            AtomicOp::Add => self.client.fetch_add(addr, operand),
            AtomicOp::And => self.client.fetch_and(addr, operand),
            AtomicOp::Or => self.client.fetch_or(addr, operand),
            AtomicOp::Xor => self.client.fetch_xor(addr, operand),
            AtomicOp::Min => self.client.fetch_min(addr, operand),
            AtomicOp::Max => self.client.fetch_max(addr, operand),
            _ => self.client.swap(addr, operand),
        };
        self.check_atomic(span, done, |model| fetch(model, op, operand));
    }

    fn cas16(&mut self) {
        let span = Span {
            len: 16,
            ..self.word(16)
        };
        let (expected, new) = self.wide(span);
        let done = self.client.compare_exchange_16(span.addr, expected, new);
        self.check_atomic(span, done, |model| exchange_16(model, expected, new));
    }

    fn gather(&mut self) {
        let (starts, len) = self.equal_ranges();
        let mut buffer = vec![0x77; starts.len() * len as usize];
        let done = self.client.gather(&starts, len as usize, &mut buffer);
        if self.check_ranges(&starts, len, done) {
            for (index, &addr) in starts.iter().enumerate() {
                let bytes = &buffer[index * len as usize..][..len as usize];
                assert!(
                    self.expected(Span { addr, len }) == bytes,
                    "gather {len} bytes at {addr} of {starts:?}"
                );
            }
        }
    }

    /// Overlapping ranges all count.
    fn accumulate(&mut self) {
        let (starts, len) = self.equal_ranges();
        let Ok(run) = Pattern::new(len, &[]) else {
            return; // A pattern can't be empty.
        };
        let operands = self.random_bytes(starts.len() as u64 * len);
        let (op, combine): (_, fn(u8, u8) -> u8) = match self.random.u8(..3) {
            0 => (AccumulateOp::Add, u8::wrapping_add),
            1 => (AccumulateOp::Min, u8::min),
            _ => (AccumulateOp::Max, u8::max),
        };
        let done =
            self.client
                .accumulate_strided(op, ElementType::U8, &starts, &run, operands[..].into());
        if self.check_ranges(&starts, len, done) {
            for (addr, operands) in starts.into_iter().zip(operands.chunks(len as usize)) {
                let bytes = self.expected_mut(Span { addr, len }).iter_mut();
                for (byte, operand) in bytes.zip(operands) {
                    *byte = combine(*byte, *operand);
                }
            }
        }
    }

    /// Overlapping ranges are written in the given order.
    fn scatter(&mut self) {
        let (starts, len) = self.equal_ranges();
        let data = self.random_bytes(starts.len() as u64 * len);
        let done = self.client.scatter(&starts, len as usize, &data);
        if self.check_ranges(&starts, len, done) {
            for (index, &addr) in starts.iter().enumerate() {
                let bytes = &data[index * len as usize..][..len as usize];
                self.expected_mut(Span { addr, len }).copy_from_slice(bytes);
            }
        }
    }

    /// Items of every kind. An invalid item is rejected alone.
    fn batch(&mut self) {
        let count = self.random.usize(..12);
        let items: Vec<Item> = (0..count).map(|_| self.item()).collect();
        let mut batch = self.client.batch();
        for item in &items {
            match item {
                Item::Read(span) => batch.read(span.addr, span.len),
                Item::Write(span, bytes) => batch.write(span.addr, bytes.as_slice()),
                Item::Fill(span, byte) => batch.fill(span.addr, span.len, *byte),
                Item::Atomic(span, AtomicOp::CompareExchange, new, expected) => {
                    batch.compare_exchange(span.addr, *expected, *new)
                }
                Item::Atomic(span, op, operand, _) => batch.atomic(span.addr, *op, *operand),
                Item::Cas16(span, expected, new) => {
                    batch.compare_exchange_16(span.addr, *expected, *new)
                }
            };
        }
        let outcomes = batch.run();
        assert_eq!(outcomes.len(), items.len());
        for (item, outcome) in items.into_iter().zip(outcomes) {
            self.check_item(item, outcome);
        }
    }

    fn item(&mut self) -> Item {
        let span = self.span();
        match self.random.u32(..5) {
            0 => Item::Read(span),
            1 => Item::Write(span, self.random_bytes(span.len)),
            2 => Item::Fill(span, self.random.u8(..)),
            3 => {
                let word = Span {
                    len: 8,
                    ..self.word(8)
                };
                let (op, operand, expected) = self.operation(word);
                Item::Atomic(word, op, operand, expected)
            }
            _ => {
                let word = Span {
                    len: 16,
                    ..self.word(16)
                };
                let (expected, new) = self.wide(word);
                Item::Cas16(word, expected, new)
            }
        }
    }

    fn check_item(&mut self, item: Item, outcome: Result<BatchOutcome, Error>) {
        match item {
            Item::Read(span) => {
                self.check(span, outcome, |model| BatchOutcome::Bytes(model.to_vec()))
            }
            Item::Write(span, bytes) => self.check(span, outcome, |model| {
                model.copy_from_slice(&bytes);
                BatchOutcome::Done
            }),
            Item::Fill(span, byte) => self.check(span, outcome, |model| {
                model.fill(byte);
                BatchOutcome::Done
            }),
            Item::Atomic(span, AtomicOp::CompareExchange, new, expected) => {
                self.check_atomic(span, outcome, |model| {
                    BatchOutcome::Exchanged(exchange(model, expected, new))
                });
            }
            Item::Atomic(span, op, operand, _) => {
                self.check_atomic(span, outcome, |model| {
                    BatchOutcome::Previous(fetch(model, op, operand))
                });
            }
            Item::Cas16(span, expected, new) => {
                self.check_atomic(span, outcome, |model| {
                    BatchOutcome::Exchanged16(exchange_16(model, expected, new))
                });
            }
        }
    }

    /// Checks that the result equals the model's, or is an error if the range is outside of the
    /// memory.
    fn check<T: PartialEq + std::fmt::Debug>(
        &mut self,
        span: Span,
        found: Result<T, Error>,
        of_model: impl FnOnce(&mut [u8]) -> T,
    ) {
        if !self.contains(span) {
            assert_eq!(
                found.expect_err("it is outside").kind(),
                "out_of_range",
                "{span:?}"
            );
            return;
        }
        let found = found.unwrap_or_else(|error| panic!("{span:?}: {error}"));
        let wanted = of_model(self.expected_mut(span));
        assert!(
            found == wanted,
            "{span:?}: found {found:?} and not {wanted:?}"
        );
    }

    /// The same check for an atomic operation, whose address must also be aligned.
    fn check_atomic<T: PartialEq + std::fmt::Debug>(
        &mut self,
        span: Span,
        found: Result<T, Error>,
        of_model: impl FnOnce(&mut [u8]) -> T,
    ) {
        if self.contains(span) && !span.addr.is_multiple_of(span.len) {
            assert_eq!(
                found.expect_err("it is not aligned").kind(),
                "unaligned",
                "{span:?}"
            );
            return;
        }
        self.check(span, found, of_model);
    }

    /// Whether all ranges of a call are inside of the memory. Otherwise the whole call must have
    /// failed.
    fn check_ranges(&self, starts: &[u64], len: u64, done: Result<(), Error>) -> bool {
        let spans: Vec<Span> = starts.iter().map(|&addr| Span { addr, len }).collect();
        let is_inside = spans.iter().all(|&span| self.contains(span));
        match done {
            Ok(()) => assert!(is_inside, "{spans:?} went through"),
            Err(error) => assert!(
                !is_inside && error.kind() == "out_of_range",
                "{spans:?}: {error}"
            ),
        }
        is_inside
    }

    /// The starts of a few ranges, and their common length.
    fn equal_ranges(&mut self) -> (Vec<u64>, u64) {
        let spans: Vec<Span> = (0..self.random.usize(..6)).map(|_| self.span()).collect();
        let len = spans.iter().map(|span| span.len).min().unwrap_or(1);
        (spans.iter().map(|span| span.addr).collect(), len)
    }

    /// A range within one of the fields. Without fields, a range anywhere, often near a block
    /// boundary or the end.
    fn span(&mut self) -> Span {
        if let Some(fields) = &self.fields {
            let field = fields[self.random.usize(..fields.len())];
            let skip = self.random.u64(..=field.len);
            return Span {
                addr: field.addr + skip,
                len: self.random.u64(..=field.len - skip),
            };
        }
        let size = self.size();
        let near = |random: &mut fastrand::Rng, at: u64| {
            at.saturating_add(random.u64(..20)).saturating_sub(10)
        };
        let addr = match self.random.u32(..20) {
            0..8 => {
                let block = self.random.u64(..=size / BLOCK);
                near(&mut self.random, block * BLOCK)
            }
            8..19 => self.random.u64(..size),
            _ => near(&mut self.random, u64::MAX),
        };
        let left = size.saturating_sub(addr);
        let len = match self.random.u32(..20) {
            0..10 => self.random.u64(..40),
            10..19 => self.random.u64(..=left.min(size)),
            _ => near(&mut self.random, left),
        };
        Span {
            addr,
            len: if addr > size { len.min(100) } else { len },
        }
    }

    /// An address for an atomic operation. Within fields it is always aligned, otherwise mostly.
    fn word(&mut self, align: u64) -> Span {
        let span = self.span();
        let aligned = Span {
            addr: span.addr & !(align - 1),
            len: align,
        };
        let Some(fields) = &self.fields else {
            return if self.random.u32(..8) == 0 {
                Span { len: align, ..span }
            } else {
                aligned
            };
        };
        let words = fields.iter().flat_map(|field| {
            let first = field.addr.next_multiple_of(align);
            (first..(field.addr + field.len + 1).saturating_sub(align)).step_by(align as usize)
        });
        let words: Vec<u64> = words.collect();
        Span {
            addr: words[self.random.usize(..words.len())],
            len: align,
        }
    }

    /// A random operation whose expected value is often the current one.
    fn operation(&mut self, span: Span) -> (AtomicOp, u64, u64) {
        let current = self.contains(span).then(|| word_of(self.expected(span)));
        let expected = current
            .filter(|_| self.random.u32(..3) > 0)
            .unwrap_or_else(|| self.random.u64(..));
        (
            OPS[self.random.usize(..OPS.len())],
            self.random.u64(..),
            expected,
        )
    }

    fn wide(&mut self, span: Span) -> (u128, u128) {
        let current = self.contains(span).then(|| wide_of(self.expected(span)));
        let expected = current
            .filter(|_| self.random.u32(..3) > 0)
            .unwrap_or_else(|| self.random.u128(..));
        (expected, self.random.u128(..))
    }

    fn random_bytes(&mut self, len: u64) -> Vec<u8> {
        (0..len).map(|_| self.random.u8(..)).collect()
    }

    fn size(&self) -> u64 {
        self.model.len() as u64
    }

    fn contains(&self, Span { addr, len }: Span) -> bool {
        addr.checked_add(len).is_some_and(|end| end <= self.size())
    }

    /// The bytes of the model in this range.
    pub(super) fn expected(&self, Span { addr, len }: Span) -> &[u8] {
        &self.model[addr as usize..(addr + len) as usize]
    }

    fn expected_mut(&mut self, Span { addr, len }: Span) -> &mut [u8] {
        &mut self.model[addr as usize..(addr + len) as usize]
    }
}

/// A request in a batch.
enum Item {
    Read(Span),
    Write(Span, Vec<u8>),
    Fill(Span, u8),
    /// With operand and expected value.
    Atomic(Span, AtomicOp, u64, u64),
    /// With expected and new value.
    Cas16(Span, u128, u128),
}
