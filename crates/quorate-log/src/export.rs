//! Snapshot files outside of a snapshot directory, such as backups: the same format, with metadata of their own.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use crate::disk::DiskDirectory;
use crate::error::LogError;
use crate::files::Directory;
use crate::snapshot::{SnapshotReader, encode_header};

/// The bytes of a new snapshot file with the data of a stored one. Reads them from the disk as they are needed.
///
/// If the stored file is damaged during the export, the new one fails its checksum: verify it with
/// [`SnapshotReader::open_file`].
pub struct SnapshotExport<D: Directory> {
    /// The header block and the metadata.
    head: Vec<u8>,
    source: Arc<SnapshotReader<D>>,
    position: u64,
}

impl<D: Directory> SnapshotExport<D> {
    /// Exports `source` with this metadata instead of its own.
    ///
    /// # Errors
    /// [`LogError::TooLarge`].
    pub fn new(source: Arc<SnapshotReader<D>>, meta: &[u8]) -> Result<Self, LogError> {
        let head = snapshot_head(meta, source.data_len(), source.data_crc())?;
        Ok(Self { head, source, position: 0 })
    }

    /// Size of the new file, in bytes.
    pub fn file_len(&self) -> u64 {
        (self.head.len() as u64).saturating_add(self.source.data_len())
    }
}

/// The bytes that make a snapshot file of data with this length and this crc32c, if they are put before it.
///
/// # Errors
/// [`LogError::TooLarge`], for the metadata.
pub fn snapshot_head(meta: &[u8], data_len: u64, data_crc: u32) -> Result<Vec<u8>, LogError> {
    let mut head = encode_header(meta, data_len, data_crc)?;
    head.extend_from_slice(meta);
    Ok(head)
}

impl<D: Directory> Read for SnapshotExport<D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let head_len = self.head.len() as u64;
        let got = match self.position.checked_sub(head_len) {
            Some(offset) => self.source.read_at(buffer, offset)?,
            None => {
                let at = usize::try_from(self.position).unwrap_or(usize::MAX);
                self.head.get(at..).unwrap_or_default().read(buffer)?
            }
        };
        if got == 0 && !buffer.is_empty() && self.position < self.file_len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.position = self.position.saturating_add(got as u64);
        Ok(got)
    }
}

impl<D: Directory> std::fmt::Debug for SnapshotExport<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotExport").field("source", &self.source).finish_non_exhaustive()
    }
}

impl SnapshotReader<DiskDirectory> {
    /// Opens any snapshot file, and verifies it.
    ///
    /// # Errors
    /// [`LogError::SnapshotCorrupt`] if the file is damaged, or not a snapshot. [`LogError::FormatTooNew`],
    /// [`LogError::UnknownFeatures`] or [`LogError::Io`].
    pub fn open_file(path: &Path) -> Result<Self, LogError> {
        let name = path.display().to_string();
        let file = File::open(path).map_err(|error| LogError::io("opening", &name, &error))?;
        Self::verified(file, name)
    }

    /// Verifies a snapshot file that is open for reading. Errors call it `name`.
    ///
    /// # Errors
    /// Those of [`open_file`](Self::open_file).
    pub fn from_file(file: File, name: String) -> Result<Self, LogError> {
        Self::verified(file, name)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::snapshot::SnapshotStore;

    #[test]
    fn an_exported_snapshot_is_a_snapshot_with_other_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(DiskDirectory::open(dir.path()).unwrap(), 1).unwrap();
        for old_meta in [&b""[..], b"old"] {
            let mut writer = store.create(old_meta).unwrap();
            writer.write_all(&[7; 10_000]).unwrap();
            let source = Arc::new(writer.finish().unwrap());
            let mut export = SnapshotExport::new(source, b"new").unwrap();
            let (length, mut bytes) = (export.file_len(), Vec::new());
            export.read_to_end(&mut bytes).unwrap();
            assert_eq!(bytes.len() as u64, length);

            let path = dir.path().join("backup");
            std::fs::write(&path, &bytes).unwrap();
            let mut reader = SnapshotReader::open_file(&path).unwrap();
            let mut data = Vec::new();
            reader.read_to_end(&mut data).unwrap();
            assert_eq!((reader.meta(), data), (&b"new"[..], vec![7; 10_000]));

            for damage in [0, 5000] {
                let mut damaged = bytes.clone();
                damaged[damage] ^= 1;
                std::fs::write(&path, damaged).unwrap();
                let error = SnapshotReader::open_file(&path).unwrap_err();
                assert!(matches!(error, LogError::SnapshotCorrupt { .. }), "{error}");
            }
        }
    }
}
