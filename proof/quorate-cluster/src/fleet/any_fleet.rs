//! One handle for nodes in memory and on disk, so that each act is written once.

use std::ops::Deref;

use quorate_node::fleet::{Fleet, GroupError, GroupId, Limits};
use quorate_node::{Builder, Disk, StartError};

use crate::fleet::clients::Read;
use crate::fleet::engine::{DiskLedger, Engine};
use crate::fleet::ledger::Ledger;
use crate::fleet::on_disk::is_on_disk;
use crate::simulation::here;

/// Dereferences to the calls that do not depend on the type of the state.
#[derive(Clone)]
pub(crate) struct AnyFleet {
    untyped: Fleet<()>,
    pub(crate) typed: TypedFleet,
}

#[derive(Clone)]
pub(crate) enum TypedFleet {
    InMemory(Fleet<Ledger>),
    OnDisk(Fleet<Disk<DiskLedger>>),
}

/// Evaluates an expression in which this variable is the typed fleet.
macro_rules! typed {
    ($fleet:ident => $call:expr) => {
        match &$fleet.typed {
            $crate::fleet::any_fleet::TypedFleet::InMemory($fleet) => $call,
            $crate::fleet::any_fleet::TypedFleet::OnDisk($fleet) => $call,
        }
    };
}
pub(crate) use typed;

impl AnyFleet {
    /// Starts the program of the calling machine.
    pub(crate) async fn start(builder: Builder, limits: Limits) -> Result<Self, StartError> {
        if here().is_some_and(is_on_disk) {
            let fleet = Fleet::start_on_disk(builder, limits, Engine::open).await?;
            return Ok(Self { untyped: fleet.untyped(), typed: TypedFleet::OnDisk(fleet) });
        }
        let fleet = Fleet::start_with(builder, limits, Ledger::new).await?;
        Ok(Self { untyped: fleet.untyped(), typed: TypedFleet::InMemory(fleet) })
    }

    pub(crate) async fn read<T>(
        &self,
        group: GroupId,
        how: Read,
        read: fn(&Ledger) -> T,
    ) -> Result<T, GroupError> {
        let fleet = self;
        typed!(fleet => match how {
            Read::Quorum => fleet.group(group).read(|state| read(&state.ledger())).await,
            Read::Lease => fleet.group(group).read_by_lease(|state| read(&state.ledger())).await,
            Read::Stale => fleet.group(group).read_stale(|state| read(&state.ledger())).await,
        })
    }
}

impl Deref for AnyFleet {
    type Target = Fleet<()>;

    fn deref(&self) -> &Fleet<()> {
        &self.untyped
    }
}
