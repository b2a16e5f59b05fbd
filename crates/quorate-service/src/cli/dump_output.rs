//! The output of each command `dump`: lines of JSON, between a first and a last line that show whether it is whole.

use std::path::Path;

use quorate_node::recovery::BackupLocation;

use crate::cli::Global;
use crate::cli::backup::download_unnamed;
use crate::cli::exit::Failure;
use crate::cli::files::OutputFile;
use crate::cli::input_file::InputFile;

/// The version of the format of dumps, which their first line names.
pub const DUMP_FORMAT: u32 = 1;

/// Size from which the collected lines are written, in bytes.
const PART_BYTES: usize = 64 * 1024;

/// A dump that is being written. Unless it is [finished](Self::finish), it has no last line.
#[derive(Debug)]
pub struct DumpOutput {
    file: OutputFile,
    text: String,
    count: u64,
}

impl DumpOutput {
    /// Writes the first line, by default to standard output. Returns the backup to read: the file `from`, or a new one of the cluster.
    ///
    /// # Errors
    ///
    /// If the output cannot be written, or there is no backup.
    pub async fn begin(
        global: &Global,
        from: Option<&Path>,
        to: Option<&Path>,
    ) -> Result<(Self, BackupLocation), Failure> {
        let input = from.map(InputFile::open).transpose();
        let mut file = OutputFile::open(global, to, input.as_ref().ok().and_then(Option::as_ref))?;
        // An empty file passes for a dump without keys. So this line comes before all that may fail or take long.
        file.write(format!("{{\"dump\":\"begin\",\"format\":{DUMP_FORMAT}}}\n").as_bytes())?;

        let backup = match input? {
            Some(input) => input.into_backup()?,
            None => download_unnamed(global).await?,
        };
        Ok((Self { file, text: String::new(), count: 0 }, backup))
    }

    /// Adds an object in JSON as one line. Blocks.
    ///
    /// # Errors
    ///
    /// Those of the output.
    pub fn add(&mut self, line: &str) -> Result<(), Failure> {
        self.text.extend([line, "\n"]);
        self.count += 1;
        if self.text.len() >= PART_BYTES {
            self.file.write(self.text.as_bytes())?;
            self.text.clear();
        }
        Ok(())
    }

    /// Writes the last line, in which the field `unit` counts the added lines. Blocks.
    ///
    /// # Errors
    ///
    /// Those of the output.
    pub fn finish(self, unit: &str) -> Result<(), Failure> {
        let last_line = format!(r#"{{"dump":"end","{unit}":{}}}"#, self.count);
        self.close(&last_line)
    }

    /// As [`finish`](Self::finish), with a last line that says that groups are missing.
    pub(crate) fn finish_partial(self, unit: &str, missing_groups: usize) -> Result<(), Failure> {
        let last_line =
            format!(r#"{{"dump":"partial","{unit}":{},"missing_groups":{missing_groups}}}"#, self.count);
        self.close(&last_line)
    }

    fn close(mut self, last_line: &str) -> Result<(), Failure> {
        self.text.extend([last_line, "\n"]);
        self.file.write(self.text.as_bytes())?;
        self.file.finish()
    }
}
