//! Chooses each node's file, before anything is sent.

use super::binaries::{self, Binary};
use super::{Rollout, Target, failure, is_away};
use crate::output;
use longshore_api::{Code, Outcome};
use std::collections::HashMap;

impl Rollout<'_> {
    /// Learns the architecture of the nodes that have reported none. Those that do not answer with it are left out.
    pub(super) async fn ask_architectures(&mut self, targets: &mut HashMap<String, Target>) -> anyhow::Result<()> {
        let unknown: Vec<&Target> = targets.values().filter(|node| node.arch.is_none()).collect();
        if unknown.is_empty() {
            return Ok(());
        }
        let mut answers = self.ask(&binaries::upload_probe(self.remote).await?, unknown, false).await?;
        while let Some(line) = answers.next().await? {
            let (Some(error), Some(node)) = (&line.result.error, targets.get_mut(&line.result.node)) else { continue };
            node.arch = binaries::refused_arch(error);
            if node.arch.is_none() {
                targets.remove(&line.result.node);
                self.end(&line, is_away(error))?;
            }
        }
        Ok(())
    }

    /// Uploads the files that are needed, and returns the nodes that have one. The others have failed.
    pub(super) async fn upload(
        &mut self,
        binaries: Vec<Binary>,
        mut left: HashMap<String, Target>,
    ) -> anyhow::Result<HashMap<String, Target>> {
        let mut targets = HashMap::new();
        for binary in binaries {
            let (program, before) = (self.programs.len(), targets.len());
            let fitting = left.extract_if(|_, node| binary.fits(node.arch.as_deref()));
            targets.extend(fitting.map(|(id, node)| (id, Target { program, ..node })));
            let count = targets.len() - before;
            if let Some(arch) = binary.arch {
                output::say(&format!("{} is for {arch}; nodes: {count}", binary.path.display()));
            }
            if count > 0 {
                self.programs.push(binary.upload(self.remote).await?);
            }
        }
        let mut left: Vec<Target> = left.into_values().collect();
        left.sort_by(|a, b| a.name.cmp(&b.name));
        for node in left {
            let detail = format!("no file is for its architecture, {}", node.arch.as_deref().unwrap_or("unknown"));
            self.end(&failure(node, Outcome::NotDone, Code::Unsupported, detail), false)?;
        }
        Ok(targets)
    }
}
