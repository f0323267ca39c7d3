//! Identifies the running kernel.

use std::{fs, io};

/// The random id that the kernel chooses at each boot. Processes with the same one run on the same machine.
///
/// # Errors
/// If `/proc` is not mounted.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn boot_id_is_a_uuid_without_a_newline() {
        assert_eq!(super::boot_id().unwrap().len(), 36);
    }
}
