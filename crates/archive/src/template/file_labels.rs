//! Finds the labels that the template files of an archive read, while the archive is streamed.

use super::MAX_SOURCE_BYTES;
use longshore_wire::app::{FileEntry, Manifest};
use longshore_wire::labels::LabelUse;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;

pub(crate) struct FileLabels<'a> {
    /// The flows that render each template, by the template's file name. A site directory or a link may provide a
    /// template under another path than the flow names.
    flows: BTreeMap<&'a str, Vec<&'a String>>,
    pub(crate) by_flow: BTreeMap<String, LabelUse>,
}

impl<'a> FileLabels<'a> {
    pub(crate) fn new(manifest: &'a Manifest) -> Self {
        let mut found = Self { flows: BTreeMap::new(), by_flow: BTreeMap::new() };
        for (name, flow) in &manifest.flows {
            for path in flow.settings.files.values() {
                found.flows.entry(file_name(path)).or_default().push(name);
                found.by_flow.insert(name.clone(), LabelUse::default());
            }
        }
        for link in manifest.files.iter().filter(|file| file.link.is_some()) {
            found.add(link, &LabelUse::ANY);
        }
        found
    }

    /// Reads a file if it is a template, and returns the bytes that this has consumed.
    pub(crate) fn read(&mut self, file: &FileEntry, content: impl Read) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        if self.flows.contains_key(file_name(&file.path)) {
            content.take(MAX_SOURCE_BYTES).read_to_end(&mut bytes)?;
            // A template that is too large, or no text, cannot be rendered with any labels.
            let mut usage = LabelUse::default();
            usage.add_template(&longshore_input::decode_lossy(&bytes));
            self.add(file, &usage);
        }
        Ok(bytes)
    }

    fn add(&mut self, file: &FileEntry, usage: &LabelUse) {
        for flow in self.flows.get(file_name(&file.path)).into_iter().flatten() {
            self.by_flow.entry((*flow).clone()).or_default().add(usage.clone());
        }
    }
}

fn file_name(path: &str) -> &str {
    Path::new(path).file_name().and_then(|name| name.to_str()).unwrap_or(path)
}
