//! Finds the directories that make an app exceed a limit.

use crate::path;
use std::cmp::Reverse;
use std::collections::HashMap;

/// The number of directories that an error names.
const MAX_LISTED: usize = 5;
/// A directory is named instead of its parent if it has at least this percentage of the parent's total.
const DOMINANT_PERCENT: u64 = 90;

/// Lists the directories with the most files, such as `node_modules (180000 files), docs/api (30000 files)`.
pub(super) fn by_file_count<'a>(paths: impl Iterator<Item = &'a str>) -> String {
    describe(paths.map(|path| (path, 1)), |count| format!("{count} {}", if count == 1 { "file" } else { "files" }))
}

/// Lists the directories with the most bytes. `files` are paths with their sizes.
pub(super) fn by_size<'a>(files: impl Iterator<Item = (&'a str, u64)>) -> String {
    describe(files, |bytes| format!("{} MiB", bytes.div_ceil(1 << 20)))
}

/// Sums the amounts of `files` for each directory, and lists the largest sums.
fn describe<'a>(files: impl Iterator<Item = (&'a str, u64)>, format_amount: impl Fn(u64) -> String) -> String {
    let mut totals: HashMap<&str, u64> = HashMap::new();
    let mut top_level_total = 0;
    for (path, amount) in files {
        if !path.contains('/') {
            top_level_total += amount;
        }
        for dir in path::parents(path) {
            *totals.entry(dir).or_default() += amount;
        }
    }
    let mut dominant_children = HashMap::new();
    let mut largest = vec![("the top level", top_level_total)];
    for (&dir, &total) in &totals {
        match path::parents(dir).next() {
            None => largest.push((dir, total)),
            Some(parent) if total > 0 && total * 100 >= totals[parent] * DOMINANT_PERCENT => {
                dominant_children.insert(parent, (dir, total));
            }
            Some(_) => {}
        }
    }
    for entry in &mut largest[1..] {
        while let Some(child) = dominant_children.get(entry.0) {
            *entry = *child;
        }
    }
    largest.retain(|(_, total)| *total > 0);
    largest.sort_by_key(|(dir, total)| (Reverse(*total), *dir));
    largest.truncate(MAX_LISTED);
    let listed: Vec<String> = largest.iter().map(|(dir, total)| format!("{dir} ({})", format_amount(*total))).collect();
    listed.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_deepest_directory_that_holds_most_of_its_parent() {
        let cache = (0..95).map(|number| format!("data/cache/{}/{number}", number % 2));
        let modules = (0..20).map(|number| format!("node_modules/{number}/index.js"));
        let paths: Vec<String> = cache.chain(modules).chain(["data/seed".into(), "app.toml".into()]).collect();
        assert_eq!(
            by_file_count(paths.iter().map(String::as_str)),
            "data/cache (95 files), node_modules (20 files), the top level (1 file)"
        );
    }
}
