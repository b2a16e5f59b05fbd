//! Versions 0.8 and 0.9, whose storage traits and types have the same names.

macro_rules! version {
    ($version:ident, $openraft:ident, $rocksstore:ident) => {
        pub mod $version {
            use std::path::Path;

            use $openraft::{
                CommittedLeaderId, Entry, EntryPayload, LogId, Membership, RaftSnapshotBuilder, RaftStorage,
                SnapshotMeta, StoredMembership, Vote,
            };
            use $rocksstore::{RocksRequest, RocksStore, TypeConfig};

            use crate::sample;
            use crate::scenario::*;

            fn entry((term, node, index, content): &Record) -> Entry<TypeConfig> {
                let payload = match content {
                    Content::Blank => EntryPayload::Blank,
                    Content::Set(key, value) => EntryPayload::Normal(RocksRequest::Set {
                        key: key.to_string(),
                        value: value.to_string(),
                    }),
                    Content::Members(sets) => EntryPayload::Membership(Membership::new(voters(sets), ())),
                };
                Entry { log_id: LogId::new(CommittedLeaderId::new(*term, *node), *index), payload }
            }

            pub async fn store(path: &Path) -> anyhow::Result<()> {
                let mut store = RocksStore::new(path).await;
                let log: Vec<_> = LOG.iter().map(entry).collect();
                let (before, after) = log.split_at(CONFLICT.2 as usize);
                let conflict = entry(&CONFLICT);
                store.save_vote(&Vote::new(VOTE.0, VOTE.1)).await?;
                store.append_to_log(before.iter().cloned().chain([conflict.clone()])).await?;
                store.delete_conflict_logs_since(conflict.log_id).await?;
                store.append_to_log(after.iter().cloned()).await?;
                store.apply_to_state_machine(&log[..=SNAPSHOT as usize]).await?;
                store.build_snapshot().await?;
                store.apply_to_state_machine(&log[SNAPSHOT as usize + 1..=APPLIED as usize]).await?;
                store.purge_logs_upto(log[PURGED as usize].log_id).await?;
                Ok(())
            }

            pub fn types() -> anyhow::Result<Vec<String>> {
                let log_id = LogId::new(CommittedLeaderId::new(1, 2), 5);
                let membership: Membership<u64, $openraft::BasicNode> =
                    Membership::new(voters(&[&[1, 2], &[2, 3]]), ());
                let stored = StoredMembership::new(Some(log_id), membership.clone());
                let meta = SnapshotMeta {
                    last_log_id: Some(log_id),
                    last_membership: stored.clone(),
                    snapshot_id: "1-5-1".to_owned(),
                };
                let mut lines = vec![
                    sample("Vote", &Vote::new(VOTE.0, VOTE.1))?,
                    sample("Vote", &Vote::new_committed(VOTE.0, VOTE.1))?,
                    sample("LogId", &log_id)?,
                    sample("Membership", &membership)?,
                    sample("StoredMembership", &stored)?,
                    sample("SnapshotMeta", &meta)?,
                ];
                for record in &LOG {
                    lines.push(sample("Entry", &entry(record))?);
                }
                Ok(lines)
            }
        }
    };
}

version!(v08, openraft08, rocksstore08);
version!(v09, openraft09, rocksstore09);
