//! Parses a flow's `watch` key. Whether its paths exist is checked later, after the app's build command.

use super::{AppToml, RawFlow, Source};
use crate::site::Sites;
use crate::{ArchiveError, watch};
use longshore_wire::app::FileEntry;
use std::borrow::Cow;
use std::collections::BTreeMap;
use toml::Spanned;

impl AppToml {
    /// Sets the watch digest of each flow that declares `watch`. In an app with site directories, the other flows watch
    /// everything else. `files` are those of the archive.
    pub(crate) fn set_watch_digests(&mut self, files: &[FileEntry]) -> Result<(), ArchiveError> {
        let patterns = Vec::from_iter(self.flows.values().filter_map(|flow| flow.settings.site_pattern()));
        for (name, flow) in &mut self.flows {
            let (mut files, mut paths) = (Cow::Borrowed(files), self.watch.get(name).cloned());
            let own = flow.settings.site_pattern();
            if let Some(link) = own.as_ref().and_then(|pattern| Sites::new(pattern, &files).find_unusable_link()) {
                let reason = format!("the link '{link}' must lead to a file, because it is in a site directory");
                return Err(self.file.error_in_flow(name, "site_dir", reason));
            }
            // Each task watches its own site's files instead.
            for pattern in if paths.is_none() { &patterns[..] } else { own.as_slice() } {
                let sites = Sites::new(pattern, &files);
                files = files.iter().filter(|file| sites.dir_of(&file.path).is_none()).cloned().collect();
                let paths = paths.get_or_insert_with(|| vec![String::new()]);
                paths.retain(|path| {
                    path != pattern.parent()
                        && pattern.dir_of(path).is_none_or(|dir| dir == path && files.iter().any(|it| it.path == dir))
                });
            }
            let Some(paths) = paths else { continue };
            let digest = watch::digest(&files, flow.runtime.as_ref().unwrap_or(&self.runtime), &flow.settings, &paths)
                .map_err(|reason| self.file.error_in_flow(name, "watch", reason))?;
            flow.settings.watch_digest = Some(digest);
        }
        Ok(())
    }
}

impl Source<'_> {
    /// Converts a path that is relative to the app's directory.
    pub(super) fn archive_path(&self, path: &Spanned<String>) -> Result<String, ArchiveError> {
        watch::parse_path(path.get_ref()).map_err(|reason| self.error_at(path.span().start, reason))
    }

    /// Returns the watched archive paths of each flow that declares `watch`.
    pub(super) fn watched_paths(
        &self,
        flows: &BTreeMap<String, Spanned<RawFlow>>,
    ) -> Result<BTreeMap<String, Vec<String>>, ArchiveError> {
        let mut watched = BTreeMap::new();
        for (name, flow) in flows {
            if let Some(paths) = &flow.get_ref().watch {
                let paths = paths.iter().map(|path| self.archive_path(path));
                watched.insert(name.clone(), paths.collect::<Result<_, _>>()?);
            }
        }
        Ok(watched)
    }
}
