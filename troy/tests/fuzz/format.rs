//! The sources of `format` that need nothing of Tremor, with the few items that they import.

#[path = "../../src/format/limits/avro.rs"]
mod avro;
#[path = "../../src/format/limits/binary.rs"]
mod binary;
#[path = "../../src/format/framing.rs"]
#[allow(dead_code)] // not all of its processors are parsers
mod framing;
#[path = "../../src/format/limits/input.rs"]
mod input;
#[path = "../../src/format/step.rs"]
#[allow(dead_code)] // only compressors flush
mod step;
#[path = "../../src/format/limits/yaml.rs"]
mod yaml;

use step::{Message, Postprocessor, Preprocessor};

/// Far below the real limit, so that short inputs reach it.
const MAX_MESSAGE: usize = 4096;

mod unpacker {
    pub(super) const MAX_WINDOW: u64 = 16 << 20;
}

/// The codecs whose scanners accept a message. None may panic or hang.
pub(crate) fn scan(data: &[u8]) -> Vec<&'static str> {
    let results = [
        ("avro", avro::check_container(data, &apache_avro::Schema::Null)),
        ("binflux", binary::check_binflux(data)),
        ("tremor", binary::check_tremor(data)),
        ("yaml", yaml::check(data)),
    ];
    results.into_iter().filter_map(|(codec, result)| result.ok().map(|()| codec)).collect()
}

pub(crate) fn check_framing(data: &[u8]) {
    check_prefixed::<framing::TextualLength>(data);
    check_prefixed::<framing::LengthPrefixed>(data);
}

/// A stream has the same messages however it is cut, and a written message is read back.
fn check_prefixed<P: Default + Preprocessor + Postprocessor>(data: &[u8]) {
    assert_eq!(messages::<P>(data, 1), messages::<P>(data, usize::MAX));
    let mut stream = Vec::new();
    (0..2).for_each(|_| P::default().write(data, &mut stream).expect("framing cannot fail"));
    assert_eq!(messages::<P>(&stream, 7), vec![(data.len() <= MAX_MESSAGE).then(|| data.to_vec()); 2]);
}

fn messages<P: Default + Preprocessor>(stream: &[u8], piece: usize) -> Vec<Option<Vec<u8>>> {
    let (mut reader, mut found) = (P::default(), Vec::new());
    for bytes in stream.chunks(piece) {
        found.extend(std::iter::successors(reader.read(bytes.to_vec()), |_| reader.more()));
    }
    found.into_iter().chain(reader.finish()).map(Result::ok).collect()
}
