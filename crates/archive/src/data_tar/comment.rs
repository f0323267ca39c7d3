//! A tar's comment, in a pax global header. POSIX has readers ignore that keyword, whereas GNU tar warns of others.

use std::io::{self, Write};
use tar::{Builder, EntryType, Header, PaxExtensions};

/// A larger global header is not one of ours, and is skipped.
pub(super) const MAX_HEADER_BYTES: u64 = 4096;

pub(super) fn append(tar: &mut Builder<impl Write>, comment: &str) -> io::Result<()> {
    let rest = format!(" comment={comment}\n");
    // A record starts with its length, which includes the digits of that length.
    let with_digits = |length: usize| rest.len() + length.to_string().len();
    let record = format!("{}{rest}", with_digits(with_digits(rest.len())));
    let mut header = Header::new_ustar();
    header.set_entry_type(EntryType::XGlobalHeader);
    header.set_size(record.len() as u64);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    tar.append_data(&mut header, "pax_global_header", record.as_bytes())
}

pub(super) fn parse(header: &[u8]) -> Option<String> {
    let record = PaxExtensions::new(header).map_while(Result::ok).find(|record| record.key_bytes() == b"comment")?;
    record.value().ok().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use crate::data_tar::{Packing, pack, unpack};
    use std::fs::File;

    #[test]
    fn comment_of_any_length_is_returned_and_creates_no_file() {
        let (dir, tar) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        for comment in [0, 87, 88, 89, 90, 600].map(|length| "x".repeat(length)) {
            pack(dir.path(), Packing { comment: Some(&comment), ..Packing::default() }, &File::create(&tar).unwrap())
                .unwrap();
            assert_eq!(unpack(File::open(&tar).unwrap(), dir.path()).unwrap(), Some(comment));
            assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        }
    }
}
