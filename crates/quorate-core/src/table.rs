//! Truth tables: one bit for each set of voters, which says whether that set is a quorum.
//!
//! A set is a number, in which bit `k` represents the voter at position `k`. Operations on whole tables handle 64 sets at a time,
//! because a leader compares two tables while its replica is locked.

use alloc::vec::Vec;

/// For each of the first six voters, the sets within a word that lack this voter. The other voters select the word.
const WITHOUT: [u64; 6] = [
    0x5555_5555_5555_5555,
    0x3333_3333_3333_3333,
    0x0f0f_0f0f_0f0f_0f0f,
    0x00ff_00ff_00ff_00ff,
    0x0000_ffff_0000_ffff,
    0x0000_0000_ffff_ffff,
];

/// The quorums of one kind. A table of fewer than six voters repeats until it fills a word, as if it had voters that do not matter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Table(Vec<u64>);

impl Table {
    /// Asks `is_quorum` about each set of `voters` voters. A set that contains a quorum is one too, regardless of the answer.
    pub(crate) fn new(voters: usize, mut is_quorum: impl FnMut(usize) -> bool) -> Self {
        let sets = 1_usize << voters;
        let mut words: Vec<u64> = Vec::with_capacity(sets.div_ceil(64));
        for at in 0..sets.div_ceil(64) {
            let mut word =
                (0..sets.min(64)).fold(0, |word, bit| word | u64::from(is_quorum(at * 64 + bit)) << bit);
            for (voter, without) in WITHOUT.iter().enumerate() {
                word |= (word & without) << (1 << voter);
            }
            let subsets = (0..voters).filter_map(|voter| words.get(at & !(1 << voter)));
            words.push(subsets.fold(word, |word, subset| word | subset));
        }
        Self(words)
    }

    pub(crate) fn contains(&self, set: usize) -> bool {
        self.0.get(set / 64).is_some_and(|word| word >> (set % 64) & 1 == 1)
    }

    pub(crate) fn is_subset(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(ours, theirs)| ours & !theirs == 0)
    }

    /// The table of the other voters, given that the voter at this position agrees, or does not.
    pub(crate) fn given(&self, voter: usize, agrees: bool) -> Self {
        let Some(without) = WITHOUT.get(voter) else {
            let blocks = self.0.chunks(1 << (voter - WITHOUT.len()));
            return Self(blocks.skip(usize::from(agrees)).step_by(2).flatten().copied().collect());
        };
        // Keeps half of the bits of a word, and closes the gaps between them.
        let half = |word: &u64| {
            let kept = word >> (usize::from(agrees) << voter) & without;
            let steps = WITHOUT.iter().skip(1).enumerate().skip(voter);
            steps.fold(kept, |kept, (step, mask)| (kept | kept >> (1 << step)) & mask)
        };
        let join = |pair: &[u64]| pair.first().map_or(0, half) | pair.last().map_or(0, half) << 32;
        Self(self.0.chunks(2).map(join).collect())
    }

    /// A quorum of this table whose complement is a quorum of `other`, a table of the same voters.
    pub(crate) fn disjoint_from(&self, other: &Self) -> Option<usize> {
        // The complements of the sets are the sets in reverse order.
        let both = self.0.iter().zip(other.0.iter().rev()).map(|(ours, theirs)| ours & theirs.reverse_bits());
        let (at, word) = both.enumerate().find(|(_, word)| *word != 0)?;
        Some(at * 64 + word.trailing_zeros() as usize)
    }
}
