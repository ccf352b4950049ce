//! Tests that merges never change what a catalog's readers see.

use super::*;
use crate::journal::disk::Directory;
use crate::journal::{Journal, JournalConfig, bulk_frame};
use crate::state::apply::InjectedFault;
use crate::state::rows::MemRows;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Group 0 of a replica, and the metadata values that it should have.
struct Group {
    dir: tempfile::TempDir,
    journal: Journal,
    catalog: Catalog,
    index: u64,
    expected: BTreeMap<String, Vec<u8>>,
}

impl Group {
    fn new() -> Group {
        let dir = tempfile::tempdir().unwrap();
        let config = JournalConfig { segment_bytes: 8 << 20, reserve_bytes: 0, in_background: false };
        let journal = Journal::open(Arc::new(Directory::open(dir.path()).unwrap()), config, |_| {}).unwrap();
        let catalog = Catalog::with_journal(Arc::new(MemRows::default()), journal.segments());
        let mut group = Group { dir, journal, catalog, index: 0, expected: BTreeMap::new() };
        group.apply(Proposal { command: Command::Level { level: 4 }, bulk: Bytes::new() }).unwrap();
        group
    }

    fn apply(&mut self, proposal: Proposal) -> Result<CommandOutcome, Error> {
        self.index += 1;
        let bulk = proposal.bulk.clone();
        let entry_at = self.journal.append(&[bulk_frame(0, bulk.clone())]).unwrap()[0];
        let index = self.index;
        self.catalog.begin().attempt(|rows| {
            let injected_fault = InjectedFault::None;
            ApplyContext { group: 0, index, bulk, entry_at, bulk_from: 0, rows, injected_fault }
                .apply(proposal)
        })
    }

    fn write(&mut self, puts: BTreeMap<String, Vec<u8>>, deletes: Vec<String>) -> Result<(), Error> {
        let lengths = puts.iter().map(|(key, value)| (key.clone(), value.len() as u32)).collect();
        let bulk = Vec::from_iter(puts.values().flatten().copied()).into();
        let command = Command::MetaWrite { epoch: 0, puts: lengths, deletes: deletes.clone() };
        assert_eq!(self.apply(Proposal { command, bulk })?, CommandOutcome::Done);
        self.expected.extend(puts);
        deletes.iter().for_each(|key| drop(self.expected.remove(key)));
        Ok(())
    }

    fn merge_all(&mut self) {
        let mut pass = MergePass::new(0);
        while let Some(merge) = pass.next_merge(&self.catalog).unwrap() {
            assert_eq!(self.apply(merge).unwrap(), CommandOutcome::Done);
        }
        assert_eq!(count_mergeable(&self.catalog, 0).unwrap(), 0);
    }

    fn flush(&self) {
        self.catalog.rows().apply(&self.catalog.freeze().unwrap()).unwrap();
        self.catalog.thaw();
    }

    fn stored(&self, kind: u8) -> Vec<(Vec<u8>, Vec<u8>)> {
        let (from, to) = Key::span_of(0, kind, &[]);
        self.catalog.stored_range(&from, &to, 1 << 20).unwrap().0
    }

    /// Reads all values in pages of `limit` rows.
    fn values(&self, limit: usize) -> BTreeMap<String, Vec<u8>> {
        let (from, to) = Key::meta("").span();
        let mut values = BTreeMap::new();
        let mut next = Some(from);
        while let Some(from) = next {
            let rows;
            (rows, next) = self.catalog.range(&from, &to, limit).unwrap();
            for (key, value) in rows {
                assert_eq!(self.catalog.raw(&key).unwrap().as_ref(), Some(&value));
                let data = self.catalog.read(&key, locations(&key, &value).unwrap()[0]).unwrap();
                let name = String::from_utf8(Key::rest(&key).to_vec()).unwrap();
                assert_eq!(values.insert(name, data.to_vec()), None);
            }
        }
        values
    }

    fn has_exact_live_bytes(&self) -> bool {
        let tracked = self.catalog.live();
        self.catalog.count_live().unwrap();
        tracked == self.catalog.live().into_iter().filter(|(_, bytes)| *bytes > 0).collect()
    }
}

fn key(number: u32) -> String {
    format!("key/{number:04}")
}

/// Returns a value that does not compress. Few are too large for a table.
fn value(random: &mut ChaCha8Rng) -> Vec<u8> {
    let mut value = vec![0; if random.random_bool(0.01) { 20_000 } else { random.random_range(0..2000) }];
    random.fill(&mut value[..]);
    value
}

/// Two leaders build merges, which are applied late or never, while rows are written and removed.
#[test]
fn delayed_and_competing_merges_preserve_all_rows() {
    const KEYS: u32 = 600;
    let mut refusals = 0;
    let mut most_tables = 0;
    for seed in 0..3 {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut group = Group::new();
        let mut leaders = [(MergePass::new(0), None), (MergePass::new(0), None)];
        for step in 0..120 {
            let (pass, pending) = &mut leaders[random.random_range(0..2)];
            let first = random.random_range(0..KEYS);
            match (random.random_range(0..10), pending.take()) {
                (0..=4, Some(merge)) => {
                    refusals += usize::from(group.apply(merge).unwrap() != CommandOutcome::Done)
                }
                (0..=4, None) => match pass.next_merge(&group.catalog).unwrap() {
                    None => *pass = MergePass::new(0),
                    merge => *pending = merge,
                },
                (action, merge) => {
                    *pending = merge;
                    let put = |_| (key(random.random_range(0..KEYS)), value(&mut random));
                    match action {
                        5 => group.flush(),
                        6 => group.write(BTreeMap::new(), (first..first + 150).map(key).collect()).unwrap(),
                        _ => group.write((0..100).map(put).collect(), vec![key(first)]).unwrap(),
                    }
                }
            }
            assert!(group.values([1, 7, 512][step % 3]) == group.expected, "seed {seed}, step {step}");
            let is_present = group.catalog.raw(&Key::meta(&key(first)).0).unwrap().is_some();
            assert_eq!(is_present, group.expected.contains_key(&key(first)), "seed {seed}, step {step}");
            assert!(group.has_exact_live_bytes(), "seed {seed}, step {step}");
            most_tables = most_tables.max(group.stored(b't').len());
        }
        group.merge_all();
        let large = group.expected.values().filter(|value| value.len() > META_BYTES_MAX as usize);
        assert_eq!(group.stored(b'm').len(), large.count(), "seed {seed}");

        group.write(BTreeMap::new(), (0..KEYS).map(key).collect()).unwrap();
        group.merge_all();
        assert_eq!((group.stored(b'm').len(), group.stored(b't').len()), (0, 1), "seed {seed}");
        assert!(group.catalog.live().values().sum::<u64>() < 16, "seed {seed}");
    }
    assert!(refusals > 0 && most_tables > 2, "{refusals} refusals, {most_tables} tables");
}

#[test]
fn command_that_needs_a_corrupt_table_changes_nothing() {
    let mut random = ChaCha8Rng::seed_from_u64(0);
    let mut group = Group::new();
    group.write((0..300).map(|number| (key(number), value(&mut random))).collect(), vec![]).unwrap();
    group.merge_all();
    let (table_key, row) = group.stored(b't').pop().unwrap();
    let at = locations(&table_key, &row).unwrap()[0];
    let intact = group.journal.segments().read(at).unwrap();
    let path = group.dir.path().join(format!("{:016x}.seg", at.segment));
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&[0; 64], u64::from(at.offset + at.bytes - 64)).unwrap();

    let before = group.stored(b'm');
    let puts = BTreeMap::from([(key(0), b"first".to_vec()), (key(299), b"last".to_vec())]);
    assert!(matches!(group.write(puts.clone(), vec![]), Err(Error::DamagedTable { .. })));
    assert_eq!(group.stored(b'm'), before);
    assert!(group.has_exact_live_bytes());
    assert_eq!(group.catalog.take_damaged_table(), Some((table_key.clone(), at)));

    let copy = group.journal.append(&[bulk_frame(0, intact)]).unwrap()[0];
    group.catalog.begin().relocate(&table_key, &BTreeMap::from([((at.segment, at.offset), copy)])).unwrap();
    group.write(puts, vec![]).unwrap();
    assert!(group.values(512) == group.expected);
}
