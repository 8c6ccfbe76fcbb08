//! Tests that bbolt databases round-trip, and that corrupt ones never cause a panic.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;

use proptest::prelude::*;

use super::write::ElementVisitor;
use super::{Bolt, BoltError, Bucket, Layout};

type Elements = BTreeMap<Vec<u8>, Vec<u8>>;

impl Bucket for Elements {
    fn for_each(&self, visit: &mut ElementVisitor<'_>) -> io::Result<()> {
        self.iter().try_for_each(|(key, value)| visit(key, value))
    }
}

fn write_database(buckets: &[(&str, Elements)]) -> File {
    let layout = Layout::new(buckets.iter().map(|(name, bucket)| (*name, bucket as &dyn Bucket))).unwrap();
    let mut file = tempfile::tempfile().unwrap();
    layout.write(&mut file).unwrap();
    file.flush().unwrap();
    assert_eq!(file.metadata().unwrap().len(), layout.size());
    file
}

fn read(bolt: &Bolt, bucket: &str) -> Result<Option<Elements>, BoltError> {
    let mut elements = Elements::new();
    let mut last = None;
    let found = bolt.for_each(bucket, &mut |key, value| {
        assert!(last.as_deref().is_none_or(|last: &[u8]| last < key), "out of order");
        last = Some(key.to_vec());
        elements.insert(key.to_vec(), value.to_vec());
        Ok::<_, BoltError>(())
    })?;
    Ok(found.then_some(elements))
}

#[test]
fn buckets_round_trip() {
    let numbered = |count: u32, size: usize| -> Elements {
        (0..count).map(|n| (n.to_be_bytes().to_vec(), vec![7; size])).collect()
    };
    // The buckets cover three levels of pages, values that span several pages, an empty bucket and an empty
    // value.
    let buckets = [
        ("a", numbered(50_000, 40)),
        ("b", numbered(7, 10_000)),
        ("c", Elements::new()),
        ("d", numbered(1, 0)),
    ];
    let bolt = Bolt::open(write_database(&buckets)).unwrap();
    for (name, elements) in &buckets {
        assert!(read(&bolt, name).unwrap().as_ref() == Some(elements), "{name}");
    }
    assert!(read(&bolt, "e").unwrap().is_none());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn arbitrary_elements_round_trip(
        a in prop::collection::btree_map(
            prop::collection::vec(any::<u8>(), 0..300), prop::collection::vec(any::<u8>(), 0..6000), 0..80,
        ),
        b in prop::collection::btree_map(
            prop::collection::vec(any::<u8>(), 1000..3000), Just(Vec::new()), 0..40,
        ),
    ) {
        let bolt = Bolt::open(write_database(&[("a", a.clone()), ("b", b.clone())])).unwrap();
        prop_assert!(read(&bolt, "a").unwrap() == Some(a));
        prop_assert!(read(&bolt, "b").unwrap() == Some(b));
    }

    #[test]
    fn corruption_never_causes_a_panic(flips in prop::collection::vec((0u64..40_000, any::<u8>()), 1..20)) {
        let elements: Elements = (0..300u32).map(|n| (n.to_be_bytes().to_vec(), vec![1; 60])).collect();
        let file = write_database(&[("a", elements)]);
        for (at, byte) in flips {
            file.write_all_at(&[byte], at).unwrap();
        }
        let _ = Bolt::open(file).map(|bolt| bolt.for_each("a", &mut |_, _| Ok::<_, BoltError>(())));
    }
}

#[test]
fn intact_meta_page_is_used_if_the_other_is_corrupt() {
    let elements = Elements::from([(b"k".to_vec(), b"v".to_vec())]);
    for damaged in [20, 4096 + 20] {
        let file = write_database(&[("a", elements.clone())]);
        file.write_all_at(b"xx", damaged).unwrap();
        assert_eq!(read(&Bolt::open(file).unwrap(), "a").unwrap().as_ref(), Some(&elements));
    }
    let file = tempfile::tempfile().unwrap();
    assert!(matches!(Bolt::open(file), Err(BoltError::NotBolt)));
}
