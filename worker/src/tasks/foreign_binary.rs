//! Detects executables built for another CPU or operating system. The C library would pass them to `/bin/sh`, which
//! reports a misleading syntax error.

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use std::env::consts::ARCH;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::process::{Command, Stdio};

/// An ELF header up to and including `e_machine`.
type FileHeader = [u8; 20];

/// Returns the architecture or operating system that an executable was built for, if this machine cannot run it.
pub(super) fn unsupported_target(executable: &Path) -> Option<&'static str> {
    let mut header = FileHeader::default();
    File::open(executable).ok()?.read_exact(&mut header).ok()?;
    let target = parse_target(&header)?;
    let is_native = ARCH.starts_with(target) || matches!((ARCH, target), ("aarch64", "arm"));
    let is_rejected =
        || probe_emulator(&header).is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::NOEXEC));
    (!is_native && is_rejected()).then_some(target)
}

/// Returns the CPU architecture or foreign operating system that an executable's header names.
fn parse_target(header: &FileHeader) -> Option<&'static str> {
    let machine = match *header {
        [0x7f, b'E', b'L', b'F', _, 2, .., high, low] | [0x7f, b'E', b'L', b'F', .., low, high] => {
            u16::from_le_bytes([low, high])
        }
        [0xce | 0xcf, 0xfa, 0xed, 0xfe, ..] | [0xca, 0xfe, 0xba, 0xbe, ..] => return Some("macOS"),
        // The NUL byte rules out a shell script that happens to start with these letters.
        [b'M', b'Z', _, 0, ..] => return Some("Windows"),
        _ => return None,
    };
    Some(match machine {
        3 => "x86",
        8 => "mips",
        20 | 21 => "powerpc",
        22 => "s390",
        40 => "arm",
        62 => "x86_64",
        183 => "aarch64",
        243 => "riscv",
        258 => "loongarch",
        _ => return None,
    })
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
