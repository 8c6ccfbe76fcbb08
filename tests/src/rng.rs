//! A small seeded random number generator: the same seed gives the same numbers on every machine.

/// A generator (xorshift64*, S. Vigna, "An experimental exploration of Marsaglia's xorshift generators",
/// 2016).
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator whose output depends only on `seed`. Adjacent seeds produce unrelated sequences.
    pub fn new(seed: u64) -> Self {
        // Mix the seed with the splitmix64 finalizer. The state must not be 0, because xorshift never leaves
        // it.
        let mut x = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Self((x ^ (x >> 31)) | 1)
    }

    /// Creates a generator with the seed in `WEFT_FAULT_SEED`, or else 1, and prints that seed.
    ///
    /// # Errors
    /// Fails if the variable is not a number.
    pub fn from_environment() -> anyhow::Result<Self> {
        let seed: u64 = std::env::var("WEFT_FAULT_SEED").map_or(Ok(1), |text| text.parse())?;
        eprintln!("WEFT_FAULT_SEED={seed}");
        Ok(Self::new(seed))
    }

    /// Returns a number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 11) % bound
    }

    /// Returns an index below `length`, which must not be 0.
    pub fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).unwrap_or(0)
    }

    /// Puts `items` in a random order.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for at in (1..items.len()).rev() {
            items.swap(at, self.index(at + 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_gives_same_numbers_and_shuffle_keeps_all_items() {
        let rolls = |seed| {
            let mut rng = Rng::new(seed);
            (0..50).map(|_| rng.below(6)).collect::<Vec<_>>()
        };
        assert_eq!(rolls(7), rolls(7));
        assert_ne!(rolls(7), rolls(8));
        assert!((0..6).all(|side| rolls(0).contains(&side)));
        let mut items: Vec<u32> = (0..20).collect();
        Rng::new(1).shuffle(&mut items);
        assert_ne!(items, (0..20).collect::<Vec<_>>());
        items.sort_unstable();
        assert_eq!(items, (0..20).collect::<Vec<_>>());
    }
}
