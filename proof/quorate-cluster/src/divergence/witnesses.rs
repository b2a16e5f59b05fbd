//! Who can still show that a response was wrong. A member loses the checksums of its responses when it installs a snapshot.

use std::collections::BTreeMap;

use super::Replicas;

/// The holders of a state before a command, each with the number of snapshots that it had installed.
pub(super) struct Witnesses(BTreeMap<u64, Option<u64>>);

/// How many of the holders can contradict the response of a machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Testimony {
    Majority,
    Minority,
    /// The machine itself has lost the checksum, or all others have.
    Missing,
}

impl Witnesses {
    pub(super) async fn of(nodes: &mut impl Replicas, holders: &[u64]) -> Self {
        let mut installed = BTreeMap::new();
        for holder in holders {
            installed.insert(*holder, nodes.snapshots_installed(*holder).await);
        }
        Self(installed)
    }

    pub(super) async fn against(&self, nodes: &mut impl Replicas, machine: u64) -> Testimony {
        let mut remaining = Vec::new();
        for (holder, before) in &self.0 {
            // A node that has not responded excuses nothing.
            if before.is_none() || nodes.snapshots_installed(*holder).await <= *before {
                remaining.push(*holder);
            }
        }
        let others = remaining.iter().filter(|holder| **holder != machine).count();
        if others == 0 || !remaining.contains(&machine) {
            Testimony::Missing
        } else if 2 * others > self.0.len() {
            Testimony::Majority
        } else {
            Testimony::Minority
        }
    }
}
