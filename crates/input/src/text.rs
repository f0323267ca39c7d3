//! Reads text files in the encodings that editors and shells produce. Errors never quote the content, which may be
//! secret.

use encoding_rs::{Encoding, UTF_8};
use std::borrow::Cow;
use std::io::{BufRead, Cursor};
use std::path::Path;
use std::{fs, io};

/// Removes the whitespace and the invisible characters that copy and paste leaves around a value.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || matches!(character, '\u{feff}' | '\u{200b}'))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark as written by `>` in Windows PowerShell. Strips the mark.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] for any other encoding.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if is_malformed {
        let line = 1 + text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default().matches('\n').count();
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("line {line} is not {}; save the file as UTF-8", encoding.name()),
        ));
    }
    Ok(text.into_owned())
}

/// Like [`decode`], but replaces what is malformed by U+FFFD. It is for text that is only searched.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

/// Returns a stream without its byte order mark. UTF-16 is read to its end and [decoded](decode), and all other bytes
/// pass as they are.
///
/// # Errors
/// If the stream cannot be read or decoded.
pub fn without_mark<'a>(mut input: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    match Encoding::for_bom(input.fill_buf()?) {
        Some((encoding, length)) if encoding == UTF_8 => input.consume(length),
        Some(_) => {
            let mut bytes = Vec::new();
            input.read_to_end(&mut bytes)?;
            return Ok(Box::new(Cursor::new(decode(&bytes)?)));
        }
        None => {}
    }
    Ok(Box::new(input))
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
    let text = decode_lossy(&bytes);
    Ok(text.split(['\r', '\n']).flat_map(|line| [trim(line), "\n"]).collect::<String>().into_bytes())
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
