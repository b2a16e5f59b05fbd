//! Rules for Markdown: links work when a page is read as a file, and each page of the manual is listed and tested.

use std::collections::BTreeSet;
use std::path::Path;

use super::files::doctests;
use super::text::resolve;
use super::{Findings, Rule};
use crate::repo::{OUTSIDE, Repo};

const MANUAL: &str = "docs/";
const SUMMARY: &str = "docs/SUMMARY.md";
/// The chapters of the library's guide. They are part of rustdoc, so they may link to items.
const GUIDE: &str = "crates/quorate/docs/";

/// Pages whose Rust code is quoted from an example. A test of the example includes the page, and compares the two.
const QUOTING: &[&str] = &["docs/tutorials/application.md", "docs/how-to/embedding.md"];

pub(super) const RULES: &[Rule] = &[
    Rule {
        name: "dead-link",
        why: "a link, or the path of a page, must name a tracked file or folder, and an anchor must name a heading",
        check: dead_link,
    },
    Rule { name: "unlisted-page", why: "mdbook leaves the page out of the site", check: unlisted_page },
    Rule {
        name: "untested-page",
        why: "an example that is not compiled goes out of date; add the page to `proof/quorate-manual`",
        check: untested_page,
    },
];

fn dead_link(repo: &Repo, findings: &mut Findings) {
    // The tests of the rules name pages that do not exist.
    for (path, text) in repo.texts.iter().filter(|(path, _)| !path.starts_with("xtask/src/tidy/")) {
        if path.ends_with(".md") && !path.starts_with(GUIDE) {
            check_page(repo, path, text, findings);
        }
        for (line, text) in (1..).zip(text.lines()).filter(|(_, text)| text.contains("docs")) {
            let words = text.split(|char: char| !char.is_alphanumeric() && !"_-./:#".contains(char));
            for word in words.map(|word| word.trim_end_matches(['.', ':'])) {
                if let Err(defect) = check_mention(repo, path, word) {
                    findings.add(path, line, format!("`{word}` {defect}"));
                }
            }
        }
    }
}

fn check_page(repo: &Repo, path: &str, text: &str, findings: &mut Findings) {
    let definitions = prose(text).filter_map(|(_, text)| definition(text));
    let defined: BTreeSet<_> = definitions.map(|(label, _)| label.to_lowercase()).collect();
    for (line, link) in links(text) {
        match link {
            Link::Target(target) => {
                if let Err(defect) = check_link(repo, path, target) {
                    findings.add(path, line, format!("`{target}` {defect}"));
                }
            }
            Link::Label(label) if defined.contains(&label.to_lowercase()) => {}
            Link::Label(label) => findings.add(path, line, format!("[{label}] has no definition")),
        }
    }
}

fn check_link(repo: &Repo, page: &str, target: &str) -> Result<(), &'static str> {
    if target.contains("://") {
        return Ok(());
    }
    if target.contains("::") {
        return Err("works only in rustdoc");
    }
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let file = if file.is_empty() { page.into() } else { resolve(page, file) };
    if page.starts_with(MANUAL) && !file.starts_with(MANUAL) {
        return Err("is not part of the site that mdbook builds");
    }
    check_file(repo, &file, anchor)
}

/// Checks a word if it is the path of a page, or that of a chapter with an anchor. Rustdoc does not check anchors.
fn check_mention(repo: &Repo, path: &str, word: &str) -> Result<(), &'static str> {
    let (name, anchor) = word.split_once('#').unwrap_or((word, ""));
    if name.ends_with(".md") && (name.starts_with(MANUAL) || name.starts_with("crates/")) {
        return check_file(repo, &resolve(path, name), anchor)
            .or_else(|_| check_file(repo, Path::new(name), anchor));
    }
    match name.split_once("docs::").filter(|_| !anchor.is_empty()) {
        Some((owner, chapter)) if owner == "quorate::" || path.starts_with("crates/quorate/") => {
            check_file(repo, Path::new(&format!("{GUIDE}{chapter}.md")), anchor)
        }
        Some(_) => Err("names no heading"),
        None => Ok(()),
    }
}

fn check_file(repo: &Repo, file: &Path, anchor: &str) -> Result<(), &'static str> {
    if OUTSIDE.iter().any(|outside| file.starts_with(outside)) {
        return Ok(());
    }
    match repo.texts.iter().find(|(path, _)| Path::new(path).starts_with(file)) {
        None => Err("does not exist"),
        Some((_, text)) if anchor.is_empty() || anchors(text).any(|other| other == anchor) => Ok(()),
        Some(_) => Err("names no heading"),
    }
}

fn unlisted_page(repo: &Repo, findings: &mut Findings) {
    let listed = links(repo.texts.get(SUMMARY).map_or("", String::as_str));
    for (path, _) in manual(repo) {
        if !listed
            .iter()
            .any(|(_, link)| matches!(link, Link::Target(to) if resolve(SUMMARY, to) == Path::new(path)))
        {
            findings.add(path, 1, format!("is missing from {SUMMARY}"));
        }
    }
}

fn untested_page(repo: &Repo, findings: &mut Findings) {
    for (page, text) in manual(repo) {
        let Some(&line) = doctests(text, &["```"]).first() else { continue };
        let start =
            if QUOTING.contains(&page.as_str()) { "include_str!(\"" } else { "#[doc = include_str!(\"" };
        let is_tested = repo.texts.iter().filter(|(path, _)| path.ends_with(".rs")).any(|(path, code)| {
            let mut included = code.split(start).skip(1).filter_map(|rest| rest.split('"').next());
            included.any(|name| resolve(path, name) == Path::new(page))
        });
        if !is_tested {
            findings.add(page, line, "nothing tests this block, which is Rust or has no language");
        }
    }
}

/// The path and text of each page of the manual.
fn manual(repo: &Repo) -> impl Iterator<Item = (&String, &String)> {
    repo.texts
        .iter()
        .filter(|(path, _)| path.starts_with(MANUAL) && path.ends_with(".md") && *path != SUMMARY)
}

enum Link<'a> {
    /// The target of an inline link, or of a definition.
    Target(&'a str),
    /// The label of a reference link, which needs a definition.
    Label(&'a str),
}

/// The links outside code, with their lines. Brackets alone count as a link only around code, which is how rustdoc links to an item.
fn links(page: &str) -> Vec<(usize, Link<'_>)> {
    let (mut links, mut is_code) = (Vec::new(), false);
    for (line, text) in prose(page) {
        // Inline code may continue on the next line, but not in the next paragraph.
        is_code &= !text.is_empty();
        links.extend(definition(text).map(|(_, target)| (line, Link::Target(target))));
        for (at, mark) in text.match_indices(['`', ']']) {
            is_code ^= mark == "`";
            if is_code || mark == "`" {
                continue;
            }
            let (before, after) = text.split_at(at);
            if let Some(rest) = after.strip_prefix("](") {
                links.extend(rest.split([')', ' ']).next().map(|target| (line, Link::Target(target))));
            } else if let Some((outside, label)) = before.rsplit_once('[')
                && !after.starts_with("][")
                && (outside.ends_with(']') || label.starts_with('`'))
            {
                links.push((line, Link::Label(label)));
            }
        }
    }
    links
}

/// The label and target of a line that defines a reference link.
fn definition(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix('[')?.split_once("]: ").filter(|(label, _)| !label.contains([']', '^']))
}

/// The anchors that forges, mdbook and rustdoc derive from the headings.
fn anchors(page: &str) -> impl Iterator<Item = String> {
    prose(page).filter(|(_, text)| text.starts_with('#')).map(|(_, text)| {
        let title = text.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.replace(|char: char| !char.is_alphanumeric() && !"-_".contains(char), "")
    })
}

/// The numbered lines outside code blocks.
fn prose(page: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_block = false;
    (1..).zip(page.lines()).filter(move |(_, text)| {
        let is_fence = text.trim_start().starts_with("```");
        is_block ^= is_fence;
        !is_block && !is_fence
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_rule, findings};
    use super::SUMMARY;

    #[test]
    fn links_work_in_plain_markdown() {
        for (violation, clean) in [
            ("[a](c.md)", "[a](../a/) [b](b.md) [c](https://example.com)"),
            ("[a](#top)\n```sh\n# top\n```", "## The `top`, too\n[a](#the-top-too) [b](b.md#the-top-too)"),
            ("[a](crate::A)", "`a[0](b)`\n```text\n[a](crate::A)\n```"),
            ("[`Node`]", "[`Node`](b.md) [1, 2]"),
            ("[a][b]", "[`a`][b]\n\n[B]: b.md"),
            ("[b]: c.md", "[b]: b.md"),
        ] {
            assert_rule("dead-link", "docs/a/b.md", violation, clean);
        }
        assert_eq!(
            findings("dead-link", &[("docs/a.md", "[b](../b.md)"), ("b.md", "[a](docs/a.md)")]).len(),
            1
        );
    }

    #[test]
    fn sources_name_pages_and_headings_that_exist() {
        let pages = [("docs/a.md", "# Top"), ("crates/quorate/docs/b.md", "# Top\n[`Raft`]")];
        let count = |code| findings("dead-link", &[&pages[..], &[("c/d.rs", code)]].concat()).len();
        assert_eq!(count("// `docs/a.md#top`, [b](quorate::docs::b#top), crate::docs::c and docs/a.md."), 0);
        assert_eq!(
            count("// `docs/a.md#end`, [b](quorate::docs::b#end), crate::docs::b#top and docs/b.md."),
            4
        );
    }

    #[test]
    fn each_page_is_in_the_summary() {
        let files = [(SUMMARY, "- [A](a/a.md)"), ("docs/a/a.md", ""), ("docs/b.md", "")];
        assert_eq!(findings("unlisted-page", &files), ["docs/b.md:1: is missing from docs/SUMMARY.md"]);
    }

    #[test]
    fn each_page_with_rust_code_is_tested() {
        assert_rule("untested-page", "docs/a.md", "```rust\n```", "```text\n```");
        let count =
            |code| findings("untested-page", &[("docs/a.md", "```rust\n```"), ("a/b.rs", code)]).len();
        assert_eq!(count("#[doc = include_str!(\"../docs/a.md\")] mod a {}"), 0);
        assert_eq!(count("const A: &str = include_str!(\"../docs/a.md\");"), 1);
    }
}
