//! Checks that the stores of these tests keep the storage contract.

use quorate::StorageError;
use quorate::testing::log::{StoreBuilder, Suite};

use super::stores::{Machine, MemLog, Types};

struct InMemory;

impl StoreBuilder<Types, MemLog, Machine> for InMemory {
    async fn build(&self) -> Result<((), MemLog, Machine), StorageError<Types>> {
        Ok(((), MemLog::default(), Machine::default()))
    }
}

#[tokio::test(start_paused = true)]
async fn the_stores_in_memory_pass_the_suite() {
    Suite::test_all(InMemory).await.unwrap();
}
