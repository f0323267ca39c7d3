//! Reads text files in the encodings that editors and shells produce. Errors never quote the content, which may be
//! secret.

use std::path::Path;
use std::{fs, io};

/// Strips a leading UTF-8 byte order mark, if there is one.
pub fn strip_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes)
}

/// Removes the whitespace and the invisible characters that copy and paste leaves around a value.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || matches!(character, '\u{feff}' | '\u{200b}'))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark as written by `>` in Windows PowerShell. Strips the mark.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] for any other encoding.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        _ => {
            let bytes = strip_bom(bytes);
            str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
                let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
                encoding_error(&format!("line {line} is not UTF-8"))
            })
        }
    }
}

/// Reads a file and [decodes](decode) it.
///
/// # Errors
/// If the file cannot be read or decoded.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&fs::read(path)?)
}

/// Reads a PEM file and trims each line. PEM parsers silently skip a section that is indented or follows a byte order
/// mark, and a concatenated chain can have a mark before each certificate.
///
/// # Errors
/// If the file cannot be read.
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let bytes = fs::read(path)?;
    // Comments between the sections may have any encoding.
    let text = decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
    Ok(text.split(['\r', '\n']).flat_map(|line| [trim(line), "\n"]).collect::<String>().into_bytes())
}

fn decode_utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let (pairs, []) = bytes.as_chunks() else { return Err(encoding_error("truncated UTF-16")) };
    // Reserve the worst-case size, because a reallocation would leave a copy of a secret in memory.
    let mut text = String::with_capacity(pairs.len() * 3);
    for character in char::decode_utf16(pairs.iter().copied().map(to_code_unit)) {
        text.push(character.map_err(|_| encoding_error("invalid UTF-16"))?);
    }
    Ok(text)
}

fn encoding_error(cause: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{cause}; save the file as UTF-8"))
}

/// Reads only the certificates of a PEM file, which may also have a private key.
///
/// # Errors
/// If the file cannot be read.
pub fn read_certificates(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(certificates(&String::from_utf8_lossy(&read_pem(path)?)))
}

fn certificates(pem: &str) -> String {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let bodies = pem.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END));
    bodies.flat_map(|(body, _)| [BEGIN, body, END, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_come_without_a_private_key() {
        let section = |kind: &str| format!("-----BEGIN {kind}-----\nAAAA\n-----END {kind}-----\n");
        let pem = ["CERTIFICATE", "PRIVATE KEY", "CERTIFICATE", "EC PRIVATE KEY"].map(section).concat();
        assert_eq!(certificates(&pem), section("CERTIFICATE").repeat(2));
    }

    #[test]
    fn encodings_with_a_bom_decode_to_the_same_text() {
        let with_bom = "\u{feff}Köln 🚢\r\n";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| with_bom.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for bytes in [with_bom.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            assert_eq!(decode(&bytes).unwrap(), "Köln 🚢\r\n");
        }
    }

    #[test]
    fn other_encodings_are_rejected_with_the_line_number() {
        assert_eq!(decode(b"a\nK\xf6ln").unwrap_err().to_string(), "line 2 is not UTF-8; save the file as UTF-8");
        assert!(decode(b"\xff\xfea").is_err() && decode(b"\xff\xfe\x00\xd8").is_err());
    }

    #[test]
    fn only_the_ends_are_trimmed() {
        assert_eq!(trim("\u{feff} two words\u{a0}\t\r\n\n"), "two words");
    }
}
