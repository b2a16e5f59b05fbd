//! The options of `serve` that are not in [`Options`], where a new field would break programs that construct it.

use std::num::NonZeroU32;
use std::path::Path;

use quorate_node::input;
use quorate_node::secret::shown;
use serde::Deserialize;

use super::{ConfigError, Options, Settings, interval, read_file, without_text};

const EVERY: &str = "verify-every";
const MEMORY: &str = "memory-mib";
const STOP: &str = "stop-serving-if-diverged";

#[derive(Debug, Clone, Default, Deserialize, clap::Args)]
#[serde(rename_all = "kebab-case", default)]
pub(crate) struct FurtherOptions {
    /// Memory that this node may use. It sizes the buffers, and limits a state in memory [default: that of the container or the machine]
    #[arg(long, value_name = "MIB", help_heading = "This node")]
    memory_mib: Option<NonZeroU32>,
    /// Compare the states of the members at this interval, such as 30m or 1d; with `never`, this node starts no comparison, also none of
    /// responses [default: 1h]
    #[arg(long, value_name = "INTERVAL", help_heading = "Comparing members")]
    verify_every: Option<String>,
    /// Send clients to other members while this node differs from the majority; by default, it only raises an alarm
    #[arg(long, help_heading = "Comparing members")]
    stop_serving_if_diverged: bool,
}

impl FurtherOptions {
    /// Fills in these options and the others from a file. It is read once, because it may be a pipe.
    pub(crate) fn read_with(&mut self, options: Options, path: &Path) -> Result<Options, ConfigError> {
        let text = read_file(path)?;
        let text = text.trim_start_matches(input::MARK);
        let options = options.with_text_except(path, text, &[EVERY, MEMORY, STOP])?;
        let file: Self = toml::from_str(text).map_err(|error| ConfigError::Syntax {
            path: path.to_owned(),
            error: without_text(error, text),
        })?;
        let twice = |key: &str| Err(ConfigError::GivenTwice { path: path.to_owned(), key: key.to_owned() });
        if self.verify_every.is_some() && file.verify_every.is_some() {
            return twice(EVERY);
        }
        if self.stop_serving_if_diverged && file.stop_serving_if_diverged {
            return twice(STOP);
        }
        if self.memory_mib.is_some() && file.memory_mib.is_some() {
            return twice(MEMORY);
        }
        self.memory_mib = self.memory_mib.or(file.memory_mib);
        self.verify_every = self.verify_every.take().or(file.verify_every);
        self.stop_serving_if_diverged |= file.stop_serving_if_diverged;
        Ok(options)
    }

    pub(crate) fn add_to(&self, mut settings: Settings) -> Result<Settings, ConfigError> {
        settings.memory_bytes = self.memory_mib.map(|mib| u64::from(mib.get()) << 20);
        if let Some(text) = &self.verify_every {
            let every = interval(text);
            if every.is_none() && text != "never" {
                return Err(ConfigError::Interval { name: EVERY, value: shown(text).to_owned() });
            }
            settings.builder = settings.builder.verify_every(every);
        }
        if self.stop_serving_if_diverged {
            settings.builder = settings.builder.stop_serving_if_diverged();
        }
        Ok(settings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_share_a_file_with_the_others() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "id = 1\ndata = 'd'\nverify-every = 'never'\nstop-serving-if-diverged = true")
            .unwrap();
        let mut further = FurtherOptions::default();
        let settings = further.read_with(Options::default(), file.path()).unwrap().settings().unwrap();
        assert!(further.stop_serving_if_diverged && further.add_to(settings.clone()).is_ok());
        assert!(matches!(
            further.read_with(Options::default(), file.path()),
            Err(ConfigError::GivenTwice { .. })
        ));
        further.verify_every = Some("0".to_owned());
        assert!(matches!(further.add_to(settings), Err(ConfigError::Interval { .. })));
    }
}
