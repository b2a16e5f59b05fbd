//! Finds and damages bytes in the files of a node.

use quorate_host::fs;
use quorate_log::Directory as _;
use quorate_node::NodeId;

use crate::common::{Place, world};

/// The first position of `part`, which must not end with a zero.
pub fn position(mut bytes: &[u8], part: &[u8]) -> Option<usize> {
    // A segment ends with up to 16 MiB of zeroes. Without optimization, a search through those takes most of a second.
    while let Some(rest) = bytes.strip_suffix(&[0; 4096]) {
        bytes = rest;
    }
    bytes.windows(part.len()).position(|window| window == part)
}

/// The file of a node with this extension that holds `text`, and its position. The node's directory must be a disk of its own.
pub fn find(place: &Place, node: NodeId, extension: &str, text: &str) -> Option<(String, u64)> {
    let disk = world::machine().disk(place.dir(node));
    disk.list().unwrap().into_iter().filter(|name| name.ends_with(extension)).find_map(|name| {
        let at = position(&disk.contents(&name)?, text.as_bytes())?;
        Some((name, at as u64))
    })
}

/// Calls `change` with each segment of a folder that holds `part`, and with its position. There must be one.
pub fn change_segments(
    place: &Place,
    node: NodeId,
    folder: &str,
    part: &[u8],
    change: impl Fn(&mut [u8], usize),
) {
    let mut is_found = false;
    for file in
        fs::list(place.dir(node).join(folder)).unwrap().iter().filter(|it| it.name().ends_with(".seg"))
    {
        let mut bytes = fs::read(&file.path).unwrap();
        if let Some(at) = position(&bytes, part) {
            change(&mut bytes, at);
            fs::write(&file.path, &bytes).unwrap();
            is_found = true;
        }
    }
    assert!(is_found, "{} is in no segment", part.escape_ascii());
}

/// Flips a bit of `text` in the segments of a folder.
pub fn rot(place: &Place, node: NodeId, folder: &str, text: &str) {
    change_segments(place, node, folder, text.as_bytes(), |bytes, at| bytes[at] ^= 1);
}

/// The snapshot files of the groups on a node.
pub fn snapshot_files(place: &Place, node: NodeId) -> Vec<std::path::PathBuf> {
    let files = fs::list(place.dir(node).join("groups")).unwrap().into_iter();
    files.filter(|file| file.name().ends_with(".snap")).map(|file| file.path).collect()
}

/// Flips a bit in each snapshot of a group on a node. Returns their number.
pub fn rot_snapshots(place: &Place, node: NodeId) -> usize {
    let files = snapshot_files(place, node);
    for file in &files {
        let mut bytes = fs::read(file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(file, &bytes).unwrap();
    }
    files.len()
}
