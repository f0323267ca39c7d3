//! Checks that every relative link and anchor in the Markdown files resolves.

use super::{files, root};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use std::collections::BTreeSet;
use std::fs::read_to_string;
use std::path::Path;

#[test]
fn relative_links_and_anchors_resolve() {
    let pages = files(&root(), "md");
    assert!(pages.contains(&root().join("README.md")));
    let broken: Vec<String> = pages.iter().flat_map(|page| broken_links(page)).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn missing_files_and_headings_are_reported() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let page = dir.path().join("a.md");
    let text = "# Keys: `/v1/kv`\n# Twice\n# Twice\n[a](#keys-v1kv) [b](a.md#twice-1) [c](https://example.com/#c) `[d](code.md)`\n\n\
                | table |\n|---|\n| [e](#twice-2) ![f](gone.png) |\n";
    std::fs::write(&page, text).expect("the page is writable");
    assert_eq!(broken_links(&page), ["#twice-2", "gone.png"].map(|link| format!("{}:8: {link}", page.display())));
}

/// Returns `page:line: destination` for each link or image that does not resolve.
fn broken_links(page: &Path) -> Vec<String> {
    let text = read_to_string(page).expect("a page is readable");
    let broken = |(event, range): (Event<'_>, std::ops::Range<usize>)| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) if !resolves(page, &dest_url) => {
            Some(format!("{}:{}: {dest_url}", page.display(), 1 + text[..range.start].matches('\n').count()))
        }
        _ => None,
    };
    Parser::new_ext(&text, Options::ENABLE_TABLES).into_offset_iter().filter_map(broken).collect()
}

/// Returns whether the link's file and heading exist. External links are not checked.
fn resolves(page: &Path, link: &str) -> bool {
    if link.contains("://") || link.starts_with("mailto:") {
        return true;
    }
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { page.to_owned() } else { page.with_file_name(path) };
    if anchor.is_empty() || target.extension().is_none_or(|extension| extension != "md") {
        return target.exists();
    }
    read_to_string(target).is_ok_and(|text| anchors(&text).contains(anchor))
}

/// Returns the heading anchors that GitHub generates for `text`.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let mut title = String::new();
    for event in Parser::new_ext(text, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Heading { .. }) => title.clear(),
            Event::Text(part) | Event::Code(part) => title.push_str(&part),
            Event::End(TagEnd::Heading(_)) => {
                let mut slug = title.to_lowercase().replace(' ', "-");
                slug.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
                let mut names = [slug.clone()].into_iter().chain((1..).map(|count| format!("{slug}-{count}")));
                let unused = names.find(|name| !anchors.contains(name));
                anchors.extend(unused);
            }
            _ => (),
        }
    }
    anchors
}
