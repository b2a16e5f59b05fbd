//! The files `checksums`, with the checkpoints of the replicas, and `diverged`, with the replicas that differ from other members.
//!
//! Each holds a CRC-32C, and then in postcard the format version, the cluster id, and a value for each replica's key. A file that is
//! unreadable, damaged, of a newer version or of another cluster counts as empty: an outvoted replica then serves until it is compared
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
use crate::state::application::command::{decode, decode_first, encode, invalid};
use crate::state::checks::audit::{Checkpoint, OldCheckpoint};

pub(crate) const CHECKSUMS: AuditFile<Checkpoint, OldCheckpoint> = AuditFile("checksums", 2, PhantomData);
pub(crate) const DIVERGED: AuditFile<Divergence> = AuditFile("diverged", 1, PhantomData);

/// The name of a file, and the version that is written. `First` is the value in version 1.
pub(crate) struct AuditFile<T, First = T>(&'static str, u32, PhantomData<(T, First)>);

impl<T: Serialize + DeserializeOwned, First: DeserializeOwned + Into<T>> AuditFile<T, First> {
    /// Blocks.
    pub(crate) fn read(&self, dir: &Path, cluster: Option<ClusterId>) -> BTreeMap<u64, T> {
        let read = || {
            let bytes = read_small(&dir.join(self.0)).ok()?;
            let (_, content) = bytes.split_first_chunk().filter(|(crc, content)| **crc == crc_of(content))?;
            let ((format, owner), values): ((u32, Option<ClusterId>), _) = decode_first(content).ok()?;
            match format {
                _ if owner != cluster || format > self.1 => None,
                1 => Some(
                    decode::<Vec<(u64, First)>>(values)
                        .ok()?
                        .into_iter()
                        .map(|(key, old)| (key, old.into()))
                        .collect(),
                ),
                _ => decode(values).ok(),
            }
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
        let content = encode(&(self.1, cluster, values)).map_err(invalid)?;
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
    use crate::state::checks::audit::Audited;
    use crate::test_group::{TestGroup, dir, run};

    #[test]
    fn the_files_keep_their_format() {
        run(async |_| {
            let ([node], dir) = (TestGroup::voters().await, dir(1));
            node.add(7).await;
            let state: &dyn Audited = &**node.local.state();
            // The schemes differ with each build.
            let mut checkpoint = state.checkpoint(true, true);
            checkpoint.schemes = Default::default();
            let checkpoints = [(0, checkpoint)].into();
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
            golden::check(&crate::golden_tests::folder("audit-2"), &files.into()).unwrap();
            assert_eq!((CHECKSUMS.read(&dir, None), DIVERGED.read(&dir, None)), (checkpoints, divergences));
            assert!(DIVERGED.read(&dir, node.local.cluster_id()).is_empty());

            let released = golden::read(&crate::golden_tests::folder("audit-1")).unwrap();
            assert_eq!(released[DIVERGED.0], fs::read(dir.join(DIVERGED.0)).unwrap());
            fs::write(dir.join(CHECKSUMS.0), &released[CHECKSUMS.0]).unwrap();
            let old = &CHECKSUMS.read(&dir, None)[&0];
            assert_eq!((old.state.is_some(), state.has_state(old)), (true, None));
            assert!(!old.schemes.is_comparable(state.schemes(), DivergenceKind::Response));
        });
    }
}
