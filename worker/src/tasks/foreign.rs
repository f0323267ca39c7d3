//! Recognizes binaries for another CPU or system. The C library would hand them to `/bin/sh`, which reports a syntax error.

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use std::env::consts::ARCH;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::process::{Command, Stdio};

/// An ELF header up to and including `e_machine`.
type Head = [u8; 20];

/// What a binary was built for, if this machine cannot run it.
pub(super) fn built_for(program: &Path) -> Option<&'static str> {
    let mut head = Head::default();
    File::open(program).ok()?.read_exact(&mut head).ok()?;
    let target = target(&head)?;
    let is_native = ARCH.starts_with(target) || matches!((ARCH, target), ("aarch64", "arm"));
    let is_refused = || probe(&head).is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::NOEXEC));
    (!is_native && is_refused()).then_some(target)
}

fn target(head: &Head) -> Option<&'static str> {
    let machine = match *head {
        [0x7f, b'E', b'L', b'F', _, 2, .., high, low] | [0x7f, b'E', b'L', b'F', .., low, high] => {
            u16::from_le_bytes([low, high])
        }
        [0xce | 0xcf, 0xfa, 0xed, 0xfe, ..] | [0xca, 0xfe, 0xba, 0xbe, ..] => return Some("macOS"),
        // Not a shell script that happens to begin with these letters.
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

/// Asks the kernel whether it has an emulator for such files, by executing the header alone. A container cannot list them.
fn probe(head: &Head) -> io::Result<()> {
    let mut file = File::from(memfd_create("probe", MemfdFlags::CLOEXEC)?);
    file.write_all(head)?;
    let mut command = Command::new(format!("/proc/self/fd/{}", file.as_raw_fd()));
    let mut emulator = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    emulator.kill()?;
    emulator.wait().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_foreign_binary_is_named_and_a_native_one_is_not() {
        assert_eq!(built_for(&std::env::current_exe().unwrap()), None);
        // Of no file type, so that no installed emulator takes them.
        for (head, expected) in [
            (b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\0\0\x02\x01", Some("loongarch")),
            (b"\x7fELF\x02\x02\x01\0\0\0\0\0\0\0\0\0\0\0\0\x16", Some("s390")),
            (b"MZ=1; echo a script\n", None),
        ] {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            file.write_all(head).unwrap();
            assert_eq!(built_for(file.path()), expected);
        }
    }
}
