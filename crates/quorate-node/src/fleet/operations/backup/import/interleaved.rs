//! Collects the snapshots of many groups that are written at the same time, in one spool.

use quorate_host::memory::MemoryShare;
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::mem;

use crate::fleet::model::types::GroupId;
use crate::storage::spool::Spool;
use crate::storage::state_bytes::StateBytes;

/// Size of all buffers at which each becomes a piece in the spool, in bytes.
const BUFFERED_BYTES_MAX: usize = 32 << 20;

pub(super) struct Interleaved {
    spool: Spool,
    /// The group and the size of each piece in the spool.
    pieces: Vec<(GroupId, u64)>,
    buffers: BTreeMap<GroupId, Vec<u8>>,
    buffered_bytes: usize,
}

impl Interleaved {
    pub(super) fn new(spool: Spool) -> Self {
        Self { spool, pieces: Vec::new(), buffers: BTreeMap::new(), buffered_bytes: 0 }
    }

    /// Blocks.
    pub(super) fn append(&mut self, id: GroupId, bytes: &[u8]) -> io::Result<()> {
        self.buffers.entry(id).or_default().extend_from_slice(bytes);
        self.buffered_bytes += bytes.len();
        if self.buffered_bytes >= MemoryShare::one_in(16).bytes(BUFFERED_BYTES_MAX) {
            self.spill()?;
        }
        Ok(())
    }

    /// The pieces of each group, in order. Blocks.
    pub(super) fn finish(mut self) -> io::Result<BTreeMap<GroupId, Vec<StateBytes>>> {
        self.spill()?;
        let mut rest = self.spool.finish()?;
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (id, size) in self.pieces {
            groups.entry(id).or_default().push(rest.split_range(size)?);
        }
        Ok(groups)
    }

    fn spill(&mut self) -> io::Result<()> {
        for (id, buffer) in mem::take(&mut self.buffers) {
            self.spool.write_all(&buffer)?;
            self.pieces.push((id, buffer.len() as u64));
        }
        self.buffered_bytes = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_gets_its_bytes_in_order_across_a_spill() {
        let large = vec![7; BUFFERED_BYTES_MAX];
        let mut interleaved = Interleaved::new(Spool::default());
        for (id, bytes) in [(2, &b"a"[..]), (1, b"x"), (2, b"b"), (3, &large), (2, b"c"), (1, b"y")] {
            interleaved.append(id, bytes).unwrap();
        }

        let groups = interleaved.finish().unwrap();
        let pieces = |id| Vec::from_iter(groups[&id].iter().map(|piece| piece.clone().into_bytes().unwrap()));
        assert_eq!(pieces(1), ["x", "y"]);
        assert_eq!(pieces(2), ["ab", "c"]);
    }
}
