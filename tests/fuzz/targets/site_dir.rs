//! Fuzzes `site_dir`, which control nodes parse from archives and evaluate with the labels that workers claim.

use longshore_wire::site_dir::SiteDir;

/// The first line is the template, and the rest is the value of every label.
pub(crate) fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (template, value) = text.split_once('\n').unwrap_or((&text, "ulm"));
    let Ok(pattern) = template.parse::<SiteDir>() else { return };
    let _ = pattern.dir_of(value);
    let Ok(dir) = pattern.resolve(value, |_| Some(value)) else { return };
    assert!(dir.split('/').all(|name| !matches!(name, "" | "." | "..")), "{dir}");
    assert_eq!(pattern.dir_of(&dir), Some(dir.as_str()));
}
