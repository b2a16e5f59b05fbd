//! The files `checksums`, with the checkpoints of the replicas, and `diverged`, with the replicas that differ from other members.
//!
//! Each holds a CRC-32C, and then in postcard the format version, the cluster id, and a value for each replica's key. A file that is
//! unreadable, damaged, of another version or of another cluster counts as empty: an outvoted replica then serves until it is compared
//! again. A recovery and a skipped entry change what the log means, and both change the cluster id.

use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::member::ClusterId;
use crate::api::verification::Divergence;
use crate::atomic_files::{read_small, remove_file, replace_file, sync};
use crate::state::audit::Checkpoint;
use crate::state::command::{decode, encode, invalid};

const AUDIT_FORMAT: u32 = 1;

pub(crate) const CHECKSUMS: AuditFile<Checkpoint> = AuditFile("checksums", PhantomData);
pub(crate) const DIVERGED: AuditFile<Divergence> = AuditFile("diverged", PhantomData);

pub(crate) struct AuditFile<T>(&'static str, PhantomData<T>);

impl<T: Serialize + DeserializeOwned> AuditFile<T> {
    /// Blocks.
    pub(crate) fn read(&self, dir: &Path, cluster: Option<ClusterId>) -> BTreeMap<u64, T> {
        let read = || {
            let bytes = read_small(&dir.join(self.0)).ok()?;
            let (_, content) = bytes.split_first_chunk().filter(|(crc, content)| **crc == crc_of(content))?;
            let (format, owner, values): (u32, Option<ClusterId>, _) = decode(content).ok()?;
            (format == AUDIT_FORMAT && owner == cluster).then_some(values)
        };
        read().unwrap_or_default()
    }

    /// Blocks.
    pub(crate) fn write(
        &self,
        dir: &Path,
        cluster: Option<ClusterId>,
        values: &BTreeMap<u64, T>,
    ) -> io::Result<()> {
        if values.is_empty() {
            return remove_file(&dir.join(self.0)).and_then(|()| sync(dir));
        }
        let content = encode(&(AUDIT_FORMAT, cluster, values)).map_err(invalid)?;
        // The unfinished file must not keep the last free space.
        replace_file(dir, self.0, &[&crc_of(&content), &content[..]].concat())
            .inspect_err(|_| drop(remove_file(&dir.join(format!("{}.new", self.0)))))
    }
}

fn crc_of(content: &[u8]) -> [u8; 4] {
    crc32c::crc32c(content).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use quorate_host::fs;
    use quorate_log::golden;

    use super::*;
    use crate::api::verification::DivergenceKind;
    use crate::state::audit::Audited;
    use crate::test_group::{TestGroup, dir, run};

    #[test]
    fn the_files_keep_their_format() {
        run(async |_| {
            let ([node], dir) = (TestGroup::voters().await, dir(1));
            node.add(7).await;
            let state: &dyn Audited = &**node.local.state();
            let checkpoints = [(0, state.checkpoint(true, true))].into();
            let kind = DivergenceKind::State;
            let divergences = [(
                5,
                Divergence {
                    node: 1,
                    group: Some(4),
                    kind,
                    index: 9,
                    differs_from: vec![2, 3],
                    is_outvoted: true,
                },
            )]
            .into();
            CHECKSUMS.write(&dir, None, &checkpoints).unwrap();
            DIVERGED.write(&dir, None, &divergences).unwrap();
            let files =
                [CHECKSUMS.0, DIVERGED.0].map(|name| (name.to_owned(), fs::read(dir.join(name)).unwrap()));
            golden::check(&crate::golden_tests::folder("audit-1"), &files.into()).unwrap();
            assert_eq!((CHECKSUMS.read(&dir, None), DIVERGED.read(&dir, None)), (checkpoints, divergences));
            assert!(DIVERGED.read(&dir, node.local.cluster_id()).is_empty());
        });
    }
}
