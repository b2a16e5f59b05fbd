//! Version 0.7.

use std::path::Path;

use openraft07::raft::{Entry, EntryPayload};
use openraft07::storage::HardState;
use openraft07::{EffectiveMembership, LogId, Membership, RaftStorage, SnapshotMeta};
use rocksstore07::{RocksRequest, RocksStore};

use crate::sample;
use crate::scenario::*;

fn entry((term, _, index, content): &Record) -> Entry<RocksRequest> {
    let payload = match content {
        Content::Blank => EntryPayload::Blank,
        Content::Set(key, value) => {
            EntryPayload::Normal(RocksRequest::Set { key: key.to_string(), value: value.to_string() })
        }
        Content::Members(sets) => EntryPayload::Membership(Membership::new_multi(voters(sets))),
    };
    Entry { log_id: LogId::new(*term, *index), payload }
}

pub async fn store(path: &Path) -> anyhow::Result<()> {
    let store = RocksStore::new(path).await;
    let log: Vec<_> = LOG.iter().map(entry).collect();
    let (before, after) = log.split_at(CONFLICT.2 as usize);
    let conflict = entry(&CONFLICT);
    store.save_hard_state(&HardState { current_term: VOTE.0, voted_for: Some(VOTE.1) }).await?;
    store.append_to_log(&before.iter().chain([&conflict]).collect::<Vec<_>>()).await?;
    store.delete_conflict_logs_since(conflict.log_id).await?;
    store.append_to_log(&after.iter().collect::<Vec<_>>()).await?;
    store.apply_to_state_machine(&log[..=SNAPSHOT as usize].iter().collect::<Vec<_>>()).await?;
    store.build_snapshot().await?;
    store
        .apply_to_state_machine(&log[SNAPSHOT as usize + 1..=APPLIED as usize].iter().collect::<Vec<_>>())
        .await?;
    store.purge_logs_upto(log[PURGED as usize].log_id).await?;
    Ok(())
}

pub fn types() -> anyhow::Result<Vec<String>> {
    let log_id = LogId::new(1, 5);
    let membership = Membership::new_multi(voters(&[&[1, 2], &[2, 3]]));
    let mut lines = vec![
        sample("HardState", &HardState { current_term: 1, voted_for: None })?,
        sample("HardState", &HardState { current_term: VOTE.0, voted_for: Some(VOTE.1) })?,
        sample("LogId", &log_id)?,
        sample("Membership", &membership)?,
        sample("EffectiveMembership", &EffectiveMembership::new(log_id, membership))?,
        sample("SnapshotMeta", &SnapshotMeta { last_log_id: Some(log_id), snapshot_id: "1-5-1".to_owned() })?,
    ];
    for record in &LOG {
        lines.push(sample("Entry", &entry(record))?);
    }
    Ok(lines)
}
