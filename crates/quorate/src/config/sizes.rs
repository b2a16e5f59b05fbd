//! Checks of the sizes in a config.

use crate::config::{Config, ConfigError, SnapshotPolicy};
use crate::runtime::Mpsc;

impl Config {
    /// Errors if the runtime cannot create a channel of one of the configured sizes.
    pub(crate) fn validate_channels<M: Mpsc>(&self) -> Result<(), ConfigError> {
        let accepted = M::buffer_size_range();
        for (field, size) in self.channel_sizes() {
            let size = size.map(|size| usize::try_from(size).unwrap_or(usize::MAX));
            if let Some(size) = size.filter(|size| !accepted.contains(size)) {
                return Err(ConfigError::ChannelSizeOutOfRange { field, size, accepted });
            }
        }
        Ok(())
    }

    pub(super) fn validate_sizes(&self) -> Result<(), ConfigError> {
        if self.snapshot_policy == SnapshotPolicy::LogsSinceLast(0) {
            return Err(ConfigError::SnapshotLogsSinceLastIs0);
        }
        if self.snapshot_max_chunk_size == 0 {
            return Err(ConfigError::SnapshotMaxChunkSizeIs0);
        }
        let at_most = |field, value, max| match value {
            Some(value) if value > max => Err(ConfigError::TooLarge { field, value, max }),
            _ => Ok(()),
        };
        // A chunk is one allocation.
        at_most("snapshot_max_chunk_size", Some(self.snapshot_max_chunk_size), isize::MAX as u64)?;
        let capacities = [
            ("api_batch_capacity", self.api_batch_capacity),
            ("log_stage_capacity", self.log_stage_capacity),
        ];
        for (field, value) in self.channel_sizes().into_iter().chain(capacities) {
            at_most(field, value, usize::MAX as u64)?;
        }
        if self.log_stage_capacity == Some(0) {
            return Err(ConfigError::LogStageCapacityIs0);
        }
        Ok(())
    }

    fn channel_sizes(&self) -> [(&'static str, Option<u64>); 3] {
        [
            ("api_channel_size", self.api_channel_size),
            ("notification_channel_size", self.notification_channel_size),
            ("state_machine_channel_size", self.state_machine_channel_size),
        ]
    }
}
