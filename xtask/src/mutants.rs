//! Creates a copy of the repository with the seeded bugs. `proof/mutants.txt` contains the edits.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::repo::{git, top};

/// Path of the edits in the repository.
const EDITS: &str = "proof/mutants.txt";

/// Creates the copy below `target` and returns its folder. A file that is the same as in the previous copy keeps its modification
/// time, so that cargo rebuilds only what changed.
pub(crate) fn copy(target: &Path) -> Result<PathBuf, String> {
    let top = PathBuf::from(top()?);
    let edits =
        fs::read_to_string(top.join(EDITS)).map_err(|error| format!("cannot read {EDITS}: {error}"))?;
    let edits = parse(&edits)?;
    let (copy, previous) = (target.join("mutants"), target.join("mutants.previous"));
    // Neither exists at first.
    let _ = (fs::remove_dir_all(&previous), fs::rename(&copy, &previous));
    for path in files(&top)? {
        let (from, to, old) = (top.join(&path), copy.join(&path), previous.join(&path));
        let cannot = |error| format!("cannot copy {path}: {error}");
        fs::create_dir_all(to.parent().unwrap_or(&copy))
            .and_then(|()| fs::copy(&from, &to))
            .map_err(cannot)?;
        if let Some(edits) = edits.get(path.as_str()) {
            let text = fs::read_to_string(&from).map_err(cannot)?;
            fs::write(&to, apply(&path, &text, edits)?).map_err(cannot)?;
        }
        let time = match fs::read(&old) {
            Ok(bytes) if bytes == fs::read(&to).map_err(cannot)? => modified(&old)?,
            Err(_) if !edits.contains_key(path.as_str()) => modified(&from)?,
            _ => SystemTime::now(),
        };
        File::options().write(true).open(&to).and_then(|file| file.set_modified(time)).map_err(cannot)?;
    }
    Ok(copy)
}

fn modified(path: &Path) -> Result<SystemTime, String> {
    let time = fs::metadata(path).and_then(|metadata| metadata.modified());
    time.map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// All existing files of the repository, tracked or new.
fn files(top: &Path) -> Result<Vec<String>, String> {
    let top_path = top.display().to_string();
    let names = git(&["-C", &top_path, "ls-files", "--cached", "--others", "--exclude-standard", "-z"])?;
    let there = names.split_terminator('\0').filter(|name| top.join(name).is_file());
    Ok(there.map(str::to_owned).collect())
}

/// An edit: lines that must occur exactly once in the file, and their replacement.
#[derive(Debug, Default)]
struct Edit<'a> {
    /// The line in [`EDITS`] where the edit begins, from 1.
    line: usize,
    was: Vec<&'a str>,
    becomes: Vec<&'a str>,
}

/// Parses the edits of each file.
fn parse(list: &str) -> Result<BTreeMap<&str, Vec<Edit<'_>>>, String> {
    let mut files: BTreeMap<&str, Vec<Edit<'_>>> = BTreeMap::new();
    let mut file = None;
    for (line, content) in (1..).zip(list.lines()) {
        if let Some(path) = content.strip_prefix("=== ") {
            file = Some(path);
            continue;
        }
        let Some(edits) = file.map(|path| files.entry(path).or_default()) else { continue };
        match (edits.last_mut(), content.split_at_checked(1)) {
            _ if content == "@@" => edits.push(Edit { line, ..Edit::default() }),
            // A blank line ends the edits of a file.
            (_, None) => file = None,
            (Some(edit), Some((" ", rest))) => {
                edit.was.push(rest);
                edit.becomes.push(rest);
            }
            (Some(edit), Some(("-", rest))) => edit.was.push(rest),
            (Some(edit), Some(("+", rest))) => edit.becomes.push(rest),
            _ => return Err(format!("{EDITS}:{line}: begin the line with a blank, `-` or `+`")),
        }
    }
    Ok(files)
}

/// Applies the edits of one file. Each must match exactly once.
fn apply(path: &str, text: &str, edits: &[Edit<'_>]) -> Result<String, String> {
    let mut lines: Vec<&str> = text.lines().collect();
    for Edit { line, was, becomes } in edits {
        let found = lines.windows(was.len().max(1)).enumerate().filter(|(_, lines)| lines == was);
        let places: Vec<usize> = found.map(|(place, _)| place).collect();
        match places[..] {
            [place] => drop(lines.splice(place..place + was.len(), becomes.iter().copied())),
            [] => return Err(format!("{EDITS}:{line}: {path} has no such lines; update the edit")),
            _ => {
                let count = places.len();
                return Err(format!(
                    "{EDITS}:{line}: {path} has these lines {count} times; add a line of context"
                ));
            }
        }
    }
    Ok(lines.join("\n") + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "What this is.\n\n=== a.rs\n@@\n one\n-two\n+if mutant!(1) { 3 } else { 2 }\n@@\n+first\n four\n\n=== b.rs\n@@\n-x\n+y\n";

    #[test]
    fn an_edit_finds_its_lines_wherever_they_are() {
        let edits = parse(LIST).unwrap();
        assert_eq!(edits.keys().collect::<Vec<_>>(), [&"a.rs", &"b.rs"]);
        let edited = apply("a.rs", "zero\none\ntwo\nfour\n", &edits["a.rs"]).unwrap();
        assert_eq!(edited, "zero\none\nif mutant!(1) { 3 } else { 2 }\nfirst\nfour\n");
        assert_eq!(apply("b.rs", "x\n", &edits["b.rs"]).unwrap(), "y\n");
    }

    #[test]
    fn an_edit_that_does_not_apply_names_its_line() {
        let edits = parse(LIST).unwrap();
        let gone = apply("a.rs", "one\n2\nfour\n", &edits["a.rs"]).unwrap_err();
        assert!(gone.starts_with(&format!("{EDITS}:4: a.rs has no such lines")), "{gone}");
        let twice = apply("b.rs", "x\nx\n", &edits["b.rs"]).unwrap_err();
        assert!(twice.starts_with(&format!("{EDITS}:13: b.rs has these lines 2 times")), "{twice}");
        assert!(parse("=== a.rs\n@@\nx\n").unwrap_err().contains(":3:"));
    }

    #[test]
    fn every_edit_applies_to_the_product_as_it_is() {
        let top = PathBuf::from(top().unwrap());
        let list = fs::read_to_string(top.join(EDITS)).unwrap();
        for (path, edits) in parse(&list).unwrap() {
            let text = fs::read_to_string(top.join(path)).unwrap();
            apply(path, &text, &edits).unwrap();
        }
    }
}
