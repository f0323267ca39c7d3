//! Parses the headers of an executable, without running anything.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

/// An ELF header up to and including `e_machine`.
pub(super) type FileHeader = [u8; 20];

/// The kinds of program header that the kernel reads from the file: `PT_LOAD` and `PT_INTERP`.
const LOADED_SEGMENT: u64 = 1;
const INTERPRETER_SEGMENT: u64 = 3;

/// Returns `None` unless an ELF file is an executable whose segments are inside the file.
pub(super) fn check_segments(file: &File, header: &FileHeader) -> Option<()> {
    let read = |offset: u64, size: u64| {
        let mut buffer = [0; 8];
        let bytes = &mut buffer[..size as usize];
        file.read_exact_at(bytes, offset).ok()?;
        if header[5] == 2 {
            bytes.reverse();
        }
        Some(u64::from_le_bytes(buffer))
    };
    // The offsets of the fields depend on the size of an address.
    let (word, entry_size) = if header[4] == 1 { (4, 32) } else { (8, 56) };
    let is_executable = matches!(read(16, 2)?, 2 | 3);
    let table = read(24 + word, word)?;
    let count = read(32 + 3 * word, 2)?;
    if !is_executable || read(30 + 3 * word, 2)? != entry_size || count == 0 || count * entry_size > 1 << 16 {
        return None;
    }
    let file_size = file.metadata().ok()?.len();
    if table.checked_add(count * entry_size)? > file_size {
        return None;
    }
    for entry in (0..count).map(|index| table + index * entry_size) {
        let size = read(entry + 4 * word, word)?;
        let end = read(entry + word, word)?.saturating_add(size);
        let is_valid = match read(entry, 4)? {
            LOADED_SEGMENT => size == 0 || end <= file_size,
            // The interpreter's path ends with a NUL byte.
            INTERPRETER_SEGMENT => (2..=4096).contains(&size) && read(end - 1, 1)? == 0,
            _ => true,
        };
        if !is_valid {
            return None;
        }
    }
    Some(())
}

/// Returns the CPU architecture or foreign operating system that an executable's header names.
pub(super) fn parse_target(header: &FileHeader) -> Option<&'static str> {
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
