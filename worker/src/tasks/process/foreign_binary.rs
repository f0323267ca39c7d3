//! Detects executables that are corrupt, or built for another CPU or operating system. The C library would pass them to
//! `/bin/sh`, which reports a misleading syntax error, or runs whatever looks like a command.

mod header;

use header::{FileHeader, check_segments, parse_target};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use std::env::consts::ARCH;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

/// Whether an executable is an ELF file that the kernel cannot load, or has lost its first bytes.
pub(crate) fn is_corrupt(executable: &Path) -> bool {
    let Ok(file) = File::open(executable) else { return false };
    let mut magic = [0; 4];
    match file.read_exact_at(&mut magic, 0).map(|()| magic) {
        Ok([0x7f, b'E', b'L', b'F']) => check_elf(&file).is_none(),
        Ok(magic) => magic == [0; 4],
        Err(_) => false,
    }
}

/// Checks an ELF file's header, and that its segments are inside the file. Returns `None` if it is corrupt.
fn check_elf(file: &File) -> Option<()> {
    let mut header = FileHeader::default();
    file.read_exact_at(&mut header, 0).ok()?;
    if parse_target(&header).is_none() && is_rejected(&header) {
        return None;
    }
    check_segments(file, &header)
}

/// Returns the architecture or operating system that an executable was built for, if this machine cannot run it.
pub(crate) fn unsupported_target(executable: &Path) -> Option<&'static str> {
    let mut header = FileHeader::default();
    File::open(executable).ok()?.read_exact(&mut header).ok()?;
    let target = parse_target(&header)?;
    let is_native = ARCH.starts_with(target) || matches!((ARCH, target), ("aarch64", "arm"));
    (!is_native && is_rejected(&header)).then_some(target)
}

/// Whether the kernel has no emulator for files with this header.
fn is_rejected(header: &FileHeader) -> bool {
    probe_emulator(header).is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::NOEXEC))
}

/// Tests whether the kernel has an emulator for this format by executing just the header. Inside a container, the
/// registered emulators cannot be listed.
fn probe_emulator(header: &FileHeader) -> io::Result<()> {
    let mut file = File::from(memfd_create("probe", MemfdFlags::CLOEXEC)?);
    file.write_all(header)?;
    let mut command = Command::new(format!("/proc/self/fd/{}", file.as_raw_fd()));
    let mut emulator = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    emulator.kill()?;
    emulator.wait().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_and_overwritten_executables_are_corrupt() {
        let intact = std::fs::read("/bin/sh").unwrap();
        let overwritten = |range: std::ops::Range<usize>| {
            let mut bytes = intact.clone();
            bytes[range].fill(0);
            bytes
        };
        for (content, expected) in [
            (intact.clone(), false),
            (b"echo a script without an interpreter\n".to_vec(), false),
            (b"\x7fELF\necho garbage\n".to_vec(), true),
            (intact[..40].to_vec(), true),
            (intact[..intact.len() / 4].to_vec(), true),
            (overwritten(16..18), true),
            (overwritten(20..64), true),
            (overwritten(0..4096), true),
        ] {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            file.write_all(&content).unwrap();
            assert_eq!(is_corrupt(file.path()), expected, "{:?}", &content[..8]);
        }
    }

    #[test]
    fn reports_the_target_of_foreign_executables_only() {
        assert_eq!(unsupported_target(&std::env::current_exe().unwrap()), None);
        // The headers have no ELF file type, so that no installed emulator accepts them.
        for (header, expected) in [
            (b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\0\0\x02\x01", Some("loongarch")),
            (b"\x7fELF\x02\x02\x01\0\0\0\0\0\0\0\0\0\0\0\0\x16", Some("s390")),
            (b"MZ=1; echo a script\n", None),
        ] {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            file.write_all(header).unwrap();
            assert_eq!(unsupported_target(file.path()), expected);
        }
    }
}
