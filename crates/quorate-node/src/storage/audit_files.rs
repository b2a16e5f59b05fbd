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
use crate::state::checks::audit::{Checkpoint, CheckpointV1, CheckpointV2};

pub(crate) const CHECKSUMS: AuditFile<Checkpoint, CheckpointV1, CheckpointV2> =
    AuditFile("checksums", 3, PhantomData);
/// The same file before cluster version 6, when the node may still go back to 0.1.5.
pub(crate) const CHECKSUMS_V2: AuditFile<CheckpointV2> = AuditFile("checksums", 2, PhantomData);
pub(crate) const DIVERGED: AuditFile<Divergence> = AuditFile("diverged", 1, PhantomData);

/// The name of a file, and the version that is written. `V1` and `V2` are the values in older versions.
pub(crate) struct AuditFile<T, V1 = T, V2 = T>(&'static str, u32, PhantomData<(T, V1, V2)>);

impl<T: Serialize + DeserializeOwned, V1: DeserializeOwned + Into<T>, V2: DeserializeOwned + Into<T>>
    AuditFile<T, V1, V2>
{
    /// Blocks.
    pub(crate) fn read(&self, dir: &Path, cluster: Option<ClusterId>) -> BTreeMap<u64, T> {
        let read = || {
            let bytes = read_small(&dir.join(self.0)).ok()?;
            let (_, content) = bytes.split_first_chunk().filter(|(crc, content)| **crc == crc_of(content))?;
            let ((format, owner), values): ((u32, Option<ClusterId>), _) = decode_first(content).ok()?;
            match format {
                _ if owner != cluster || format > self.1 => None,
                1 => converted::<V1, T>(values),
                2 => converted::<V2, T>(values),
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

fn converted<Old: DeserializeOwned + Into<T>, T>(values: &[u8]) -> Option<BTreeMap<u64, T>> {
    let values: Vec<(u64, Old)> = decode(values).ok()?;
    Some(values.into_iter().map(|(key, old)| (key, old.into())).collect())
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
    use crate::state::checks::audit::{Audited, StateComparison};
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
            golden::check(&crate::golden_tests::folder("audit-3"), &files.into()).unwrap();
            assert_eq!((CHECKSUMS.read(&dir, None), DIVERGED.read(&dir, None)), (checkpoints, divergences));
            assert!(DIVERGED.read(&dir, node.local.cluster_id()).is_empty());

            let second = golden::read(&crate::golden_tests::folder("audit-2")).unwrap();
            let fields = CHECKSUMS.read(&dir, None)[&0].fields.clone();
            fs::write(dir.join(CHECKSUMS.0), &second[CHECKSUMS.0]).unwrap();
            let checkpoint = CHECKSUMS.read(&dir, None).remove(&0).unwrap();
            assert_eq!(checkpoint.fields, fields);
            CHECKSUMS_V2.write(&dir, None, &[(0, checkpoint.without_order())].into()).unwrap();
            assert_eq!(fs::read(dir.join(CHECKSUMS.0)).unwrap(), second[CHECKSUMS.0]);

            let released = golden::read(&crate::golden_tests::folder("audit-1")).unwrap();
            assert_eq!(released[DIVERGED.0], fs::read(dir.join(DIVERGED.0)).unwrap());
            fs::write(dir.join(CHECKSUMS.0), &released[CHECKSUMS.0]).unwrap();
            let old = &CHECKSUMS.read(&dir, None)[&0];
            assert_eq!((old.state.is_some(), state.compare_state(old)), (true, StateComparison::Unknown));
            assert!(!old.schemes.is_comparable(state.schemes(), DivergenceKind::Response));
        });
    }
}
