//! The binaries given to `node upgrade`, and architecture detection. Architectures are named as in the `arch` label.

use crate::common::Remote;
use crate::common::fleet::upload;
use crate::error::CliError;
use anyhow::Context as _;
use longshore_api::files::{self, UploadedFile};
use longshore_api::nodes::Node;
use longshore_api::requests::NodeError;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// A tiny file that every node rejects. Control nodes, and workers before 0.3, do not report their architecture, but
/// every release names it when rejecting a file. Probing avoids downloading the wrong binary over a metered link.
const ARCH_PROBE: &[u8] = b"#!/bin/sh\nexit 1\n";

/// An ELF header up to and including `e_machine`.
type ElfHeader = [u8; 20];

/// A local file to upgrade nodes with.
pub(super) struct Binary {
    pub(super) path: PathBuf,
    /// `None` if this is the only file. It is then sent to every node, and may be a script.
    pub(super) arch: Option<&'static str>,
    file: File,
    size: u64,
}

impl Binary {
    /// Opens one file, or several for different architectures.
    pub(super) fn open_all(paths: &[&Path]) -> anyhow::Result<Vec<Self>> {
        let mut binaries: Vec<Self> = Vec::new();
        for path in paths {
            let mut binary = Self::open(path)?;
            if paths.len() > 1 {
                let arch = binary.read_arch()?;
                if let Some(other) = binaries.iter().find(|other| other.arch == Some(arch)) {
                    let other = other.path.display();
                    let path = path.display();
                    let message =
                        format!("{other} and {path} are both for {arch}; specify one file for each architecture");
                    return Err(CliError::usage(message).into());
                }
                binary.arch = Some(arch);
            }
            binaries.push(binary);
        }
        Ok(binaries)
    }

    /// Whether this file is the one for nodes of the given architecture.
    pub(super) fn matches_arch(&self, arch: Option<&str>) -> bool {
        self.arch.is_none() || self.arch == arch
    }

    /// Uploads the file to the control node.
    pub(super) async fn upload(self, remote: &Remote) -> anyhow::Result<UploadedFile> {
        upload(remote, self.file, self.size, self.path.display()).await
    }

    fn open(path: &Path) -> anyhow::Result<Self> {
        let display_path = path.display();
        let file = File::open(path).with_context(|| format!("cannot read {display_path}"))?;
        let metadata = file.metadata().with_context(|| format!("cannot read {display_path}"))?;
        if !metadata.is_file() {
            return Err(CliError::usage(format!("{display_path} is not a file")).into());
        }
        Ok(Self { path: path.to_owned(), arch: None, file, size: metadata.len() })
    }

    fn read_arch(&self) -> anyhow::Result<&'static str> {
        let mut header = ElfHeader::default();
        let display_path = self.path.display();
        self.file.read_at(&mut header, 0).with_context(|| format!("cannot read {display_path}"))?;
        let message = || {
            format!(
                "{display_path} is not an ELF binary of a known architecture, which is required when upgrading with several files"
            )
        };
        Ok(elf_arch(&header).ok_or_else(|| CliError::usage(message()))?)
    }
}

/// Returns the architecture that a node has reported. The `arch` label is not used, because operators can override it.
pub(super) fn reported_arch(node: &Node) -> Option<String> {
    crate::common::apps::reported_arch(node).map(str::to_owned)
}

/// Uploads a file that every node rejects. See [`arch_from_rejection`].
pub(super) async fn upload_probe(remote: &Remote) -> anyhow::Result<UploadedFile> {
    Ok(remote.api.call(files::UPLOAD, []).upload(ARCH_PROBE, ARCH_PROBE.len() as u64).await?)
}

/// Extracts a node's architecture from the error with which it rejected a file.
pub(super) fn arch_from_rejection(error: &NodeError) -> Option<String> {
    longshore_wire::upgrade::wrong_binary_arch(&error.detail).map(str::to_owned)
}

/// Returns the CPU architecture in an ELF header, or `None` if it is not ELF or the architecture is unknown.
fn elf_arch(header: &ElfHeader) -> Option<&'static str> {
    let (is_64_bit, machine) = match *header {
        [0x7f, b'E', b'L', b'F', class, 1, .., low, high] | [0x7f, b'E', b'L', b'F', class, 2, .., high, low] => {
            (class == 2, u16::from_le_bytes([low, high]))
        }
        _ => return None,
    };
    Some(match (machine, is_64_bit) {
        (3, false) => "x86",
        (8, false) => "mips",
        (8, true) => "mips64",
        (20, false) => "powerpc",
        (21, true) => "powerpc64",
        (22, true) => "s390x",
        (40, false) => "arm",
        (62, true) => "x86_64",
        (183, true) => "aarch64",
        (243, true) => "riscv64",
        (258, true) => "loongarch64",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elf_arch_matches_the_names_that_nodes_report() {
        let test_binary = Binary::open(&std::env::current_exe().unwrap()).unwrap();
        assert_eq!(test_binary.read_arch().unwrap(), std::env::consts::ARCH);
        for (header, expected) in [
            (b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x03\0\xb7\0", Some("aarch64")),
            (b"\x7fELF\x01\x01\x01\0\0\0\0\0\0\0\0\0\x03\0\x28\0", Some("arm")),
            (b"\x7fELF\x02\x02\x01\0\0\0\0\0\0\0\0\0\0\x03\0\x16", Some("s390x")),
            (b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x03\0\xff\xff", None),
            (b"#!/bin/sh\necho 1234\n", None),
        ] {
            assert_eq!(elf_arch(header), expected);
        }
    }
}
