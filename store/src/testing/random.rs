//! Pseudo-random numbers for tests.

/// A seeded RNG (Knuth's MMIX generator, whose high bits are good enough here).
#[derive(Clone)]
pub(crate) struct SeededRng(pub(crate) u64);

impl SeededRng {
    /// Returns a random number below `limit`.
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }
}
