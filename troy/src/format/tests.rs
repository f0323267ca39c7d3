//! Tests of processors and codec limits, with the input split at various offsets.

use super::*;
use serde_json::json;

/// Builds a format with the `string` codec and the given JSON lists of preprocessors and postprocessors.
fn format(pre: serde_json::Value, post: serde_json::Value) -> Format {
    let list = |names| serde_json::from_value::<Vec<NamedConfig>>(names).unwrap();
    Format::new(&NamedConfig::Plain("string".into()), &list(pre), &list(post)).unwrap()
}

/// Decodes `bytes` in chunks of `chunk_size`. Returns the messages as text, with `!` for a malformed one.
fn split(format: &Format, bytes: &[u8], chunk_size: usize) -> Vec<String> {
    let mut decoder = format.decoder().unwrap();
    let messages = bytes.chunks(chunk_size).chain([&[][..]]).flat_map(|bytes| {
        decoder.push(bytes);
        Vec::from_iter(std::iter::from_fn(|| decoder.next_message()))
    });
    messages.map(|message| message.map_or("!".into(), |bytes| String::from_utf8(bytes).unwrap())).collect()
}

async fn encode(format: &Format, messages: &[&str]) -> Vec<u8> {
    let mut encoder = format.encoder().unwrap();
    let mut bytes = Vec::new();
    for message in messages {
        encoder.encode(&Value::from(*message), &NULL, &mut bytes).await.unwrap();
    }
    encoder.finish(&mut bytes).unwrap();
    bytes
}

#[tokio::test]
async fn messages_round_trip_in_chunks_of_any_size() {
    let xz = json!({"name": "streaming-compress", "config": {"algorithm": "xz2", "level": 1}});
    let long = "long ".repeat(30_000);
    let messages = ["one", &long, "three"];
    for (pre, post) in [
        (json!(["separate"]), json!(["separate"])),
        (json!(["length-prefixed", "gzip"]), json!(["gzip", "length-prefixed"])),
        (json!(["separate", "base64", "decompress"]), json!(["compress", "base64", "separate"])),
        (json!(["gzip", "separate"]), json!(["separate", "gzip"])),
        (json!(["decompress", "length-prefixed"]), json!(["length-prefixed", xz])),
    ] {
        let format = format(pre.clone(), post);
        let bytes = encode(&format, &messages).await;
        for chunk_size in [1, 7, usize::MAX] {
            assert!(split(&format, &bytes, chunk_size) == messages, "{pre} in chunks of {chunk_size}");
        }
    }
}

#[tokio::test]
async fn malformed_message_is_an_error_and_reading_continues() {
    let short = format(json!([{"name": "separate", "config": {"separator": "|", "max_length": 3}}]), json!([]));
    for chunk_size in 1..16 {
        assert_eq!(split(&short, b"a|too long||end", chunk_size), ["a", "!", "", "end"]);
    }
    let compressed = format(json!(["length-prefixed", "gzip"]), json!(["gzip", "length-prefixed"]));
    let good = encode(&compressed, &["good"]).await;
    let bytes = [&good[..], b"\0\0\0\0\0\0\0\x10this is not gzip", &good, &good[..10]].concat();
    assert_eq!(split(&compressed, &bytes, 5), ["good", "!", "good", "!"]);
    assert_eq!(split(&compressed, &[0xff; 100], 5), ["!"]);
    assert_eq!(split(&format(json!(["gzip"]), json!([])), &good[8..good.len() - 2], 100), ["good", "!"]);
}

#[tokio::test]
async fn a_message_that_would_exhaust_stack_or_memory_is_an_error() {
    let nested = |levels| "[".repeat(levels) + &"]".repeat(levels);
    for (codec, message, is_valid) in [
        ("json", nested(256).into_bytes(), true),
        ("json", nested(1_000_000).into(), false),
        ("json", format!(r#"["\"{}"]"#, nested(1000)).into(), true),
        ("json", format!(r#"["\\", {}]"#, nested(256)).into(), false),
        ("msgpack", b"\x92\x01\x81\xa1k\xc4\x01\xff".into(), true),
        ("msgpack", b"\xdf\xff\xff\xff\xff".into(), false),
        ("msgpack", vec![0x91; 1_000_000], false),
    ] {
        let mut decoder = Format::new(&NamedConfig::Plain(codec.into()), &[], &[]).unwrap().decoder().unwrap();
        let length = message.len();
        assert_eq!(decoder.decode(message, Value::object(), 0).await.is_ok(), is_valid, "{length} bytes of {codec}");
    }
}

const ALGORITHMS: [&str; 6] = ["gzip", "zlib", "xz2", "zstd", "lz4", "snappy"];

/// Returns the configuration of the compression or decompression processor `name` for `algorithm`.
fn compress(name: &str, algorithm: &str) -> serde_json::Value {
    json!({"name": name, "config": {"algorithm": algorithm}})
}

#[tokio::test]
async fn every_algorithm_is_detected_in_messages_and_in_streams() {
    let long = "long ".repeat(30_000);
    let messages = ["one", &long, "three"];
    let framed = "textual-length-prefixed";
    let mut mixed = Vec::new();
    for algorithm in ALGORITHMS {
        for name in ["compress", "streaming-compress"] {
            let format = format(json!(["decompress", "separate"]), json!(["separate", compress(name, algorithm)]));
            let bytes = encode(&format, &messages).await;
            for chunk_size in [1, 7, usize::MAX] {
                assert!(
                    split(&format, &bytes, chunk_size) == messages,
                    "{name} with {algorithm} in chunks of {chunk_size}"
                );
            }
            assert!(split(&format, &bytes[..bytes.len() - 1], 99).contains(&"!".into()), "truncated {algorithm}");
            let mut encoder = format.encoder().unwrap();
            let mut flushed = Vec::new();
            encoder.encode(&"one".into(), &NULL, &mut flushed).await.and(encoder.flush(&mut flushed)).unwrap();
            assert_eq!(split(&format, &flushed, 99)[0], "one", "flushed {algorithm}");
        }
        mixed.extend(encode(&format(json!([]), json!([compress("compress", algorithm), framed])), &[&long]).await);
        mixed.extend(b"1 x");
    }
    assert!(split(&format(json!([framed, "decompress"]), json!([])), &mixed, 7) == [&long, "x"].repeat(6));
    assert_eq!(split(&format(json!(["decompress", "separate"]), json!([])), b"x\nx^2\n", 1), ["x", "x^2"]);
}

#[test]
fn decompression_limit_applies_per_message_not_per_stream() {
    let compressed = zstd::encode_all(&[vec![b'x'; 1 << 20], vec![b'\n']].concat().repeat(90)[..], 1).unwrap();
    assert_eq!(split(&format(json!(["decompress", "separate"]), json!([])), &compressed, usize::MAX).len(), 90);
    assert_eq!(split(&format(json!(["decompress"]), json!([])), &compressed, usize::MAX), ["!"]);
}

#[test]
fn octet_counting_recovers_at_the_next_line() {
    let format = format(json!(["textual-length-prefixed"]), json!([]));
    for chunk_size in 1..30 {
        assert_eq!(split(&format, b"3 a\nb0 1 c\nno length\n2  d9 cut", chunk_size), ["a\nb", "", "c", "!", " d", "!"]);
    }
}

/// Builds a format with only the codec `name`. A null `config` means that it has no configuration.
fn codec(name: &str, config: serde_json::Value) -> Format {
    Format::new(
        &NamedConfig::Configured { name: name.into(), config: Some(config).filter(|config| !config.is_null()) },
        &[],
        &[],
    )
    .unwrap()
}

/// Builds an Avro container file whose single block holds one already encoded `value`.
fn avro_container(schema: &serde_json::Value, value: &[u8]) -> Vec<u8> {
    let sized = |bytes: &[u8]| apache_avro::to_avro_datum(&apache_avro::Schema::Bytes, bytes).unwrap();
    [
        b"Obj\x01\x02".into(),
        sized(b"avro.schema"),
        sized(schema.to_string().as_bytes()),
        vec![0; 17],
        vec![2],
        sized(value),
        vec![0; 16],
    ]
    .concat()
}

#[tokio::test]
async fn yaml_avro_and_tremor_enforce_depth_and_size_limits() {
    let list = json!({"type": "record", "name": "L", "fields": [{"name": "next", "type": ["null", "L"]}]});
    let linked = |levels| avro_container(&list, &[vec![2; levels], vec![0]].concat());
    let lists = |levels| [vec![0, 0], b"\x08\0\0\0\0\0\0\0\x01".repeat(levels), vec![0]].concat();
    let aliases = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(1000));
    for (name, message, error) in [
        ("yaml", "a: &a [1]\nb: *a".into(), ""),
        ("yaml", "[".repeat(1_000_000).into(), "nested"),
        ("yaml", "- ".repeat(100_000).into(), "nested"),
        ("yaml", aliases.into(), "expand"),
        ("tremor", lists(256), ""),
        ("tremor", lists(100_000), "nested"),
        ("tremor", b"\0\0\x08\0\0\xff\xff\xff\xff\xff\xff".into(), "truncated"),
        ("avro", linked(10), ""),
        ("avro", linked(100_000), "nested"),
        ("avro", avro_container(&json!({"type": "array", "items": "null"}), b"\xfe\xff\xff\x7f\0"), "expands"),
    ] {
        let format = codec(name, if name == "avro" { json!({"schema": list}) } else { json!(null) });
        let actual_error =
            format.decoder().unwrap().decode(message, Value::object(), 0).await.err().map(|error| error.to_string());
        assert!(
            actual_error
                .as_ref()
                .map_or(error.is_empty(), |actual_error| !error.is_empty() && actual_error.contains(error)),
            "{name}, {error}: {actual_error:?}"
        );
    }
}

#[tokio::test]
async fn limit_checks_accept_valid_messages_and_never_panic_on_mutated_ones() {
    let mutations = |bytes: Vec<u8>| {
        (0..bytes.len() * 3).map(move |index| {
            let mut copy = bytes.clone();
            copy[index / 3] ^= [1, 0x80, 0xff][index % 3];
            copy
        })
    };
    let point =
        literal!({"measurement": "m", "tags": {"a": "b"}, "fields": {"i": 1, "s": "&*", "t": true}, "timestamp": 1});
    let schema =
        json!({"type": "map", "values": ["long", "string", {"type": "map", "values": ["long", "string", "boolean"]}]});
    let avro = ["none", "deflate", "snappy", "zstd", "bzip2", "xz"]
        .map(|compression| codec("avro", json!({"schema": schema, "compression": compression})));
    for format in ["tremor", "binflux", "yaml"].map(|name| codec(name, json!(null))).into_iter().chain(avro) {
        let mut bytes = Vec::new();
        format.encoder().unwrap().encode(&point, &NULL, &mut bytes).await.unwrap();
        let decoded = format.decoder().unwrap().decode(bytes.clone(), Value::object(), 0).await.unwrap().unwrap();
        assert_eq!(*decoded.parts().0, point);
        for message in mutations(bytes) {
            let _ = format.limits.check(&message).await;
        }
    }
    for algorithm in ALGORITHMS {
        let format = format(json!([compress("decompress", algorithm)]), json!([compress("compress", algorithm)]));
        for bytes in mutations(encode(&format, &["one two one two"]).await) {
            let mut decoder = format.decoder().unwrap();
            decoder.push(&bytes);
            assert!(std::iter::from_fn(|| decoder.next_message()).take(9).count() <= 1);
        }
    }
}

fn gelf_chunk(id: u64, index: u8, count: u8, data: &[u8]) -> Vec<u8> {
    [&[0x1e, 0x0f][..], &id.to_be_bytes(), &[index, count], data].concat()
}

#[tokio::test]
async fn gelf_messages_round_trip_as_datagrams_in_any_order_and_in_framed_streams() {
    let long: String = (0..20_000).map(|number| format!("{number} ")).collect();
    let pre = json!(["decompress", "gelf-chunking", "decompress"]);
    for post in [
        json!(["gelf-chunking"]),
        json!(["streaming-compress", "gelf-chunking"]),
        json!(["compress", "gelf-chunking", "compress"]),
    ] {
        let format = format(pre.clone(), post.clone());
        let datagrams = format.encode_datagrams(&long.as_str().into(), &NULL).await.unwrap();
        assert!(datagrams.len() > 1 && datagrams.iter().all(|datagram| datagram.len() < 8300), "{post}");
        let messages = datagrams.iter().rev().flat_map(|datagram| split(&format, datagram, usize::MAX));
        assert!(messages.eq([long.clone()]), "{post}");
    }
    let framed = format(json!(["length-prefixed", "gelf-chunking"]), json!(["gelf-chunking", "length-prefixed"]));
    assert!(split(&framed, &encode(&framed, &["one", &long]).await, 7) == ["one", &long]);

    let unframed = format(pre, json!(["gelf-chunking"]));
    assert!(unframed.encoder().unwrap().encode(&long.as_str().into(), &NULL, &mut Vec::new()).await.is_err());
    assert!(unframed.encode_datagrams(&"x".repeat(128 * 8180 + 1).into(), &NULL).await.is_err());
    for (datagram, expected) in [
        (b"{}".to_vec(), "{}"),
        (b"\x1f\x3c{}".to_vec(), "{}"),
        (encode(&format(json!([]), json!(["gzip"])), &["{}"]).await, "{}"),
        (gelf_chunk(1, 0, 1, b"{}"), "{}"),
        (gelf_chunk(1, 2, 2, b"{}"), "!"),
        (gelf_chunk(1, 0, 0, b"{}"), "!"),
        (b"\x1e\x0fshort".to_vec(), "!"),
    ] {
        assert_eq!(split(&unframed, &datagram, usize::MAX), [expected]);
    }
}

#[test]
fn gelf_reassembly_counts_each_lost_message_once() {
    let mut reassembler = Reassembler::default();
    // The timeout restarts with each chunk, and repeated chunks are no loss.
    let mut messages = Vec::new();
    for (index, data) in [(2, b"c"), (0, b"a"), (0, b"a"), (1, b"b"), (1, b"b")] {
        messages.extend(reassembler.add(gelf_chunk(1, index, 3, data)).unwrap());
        (0..5).for_each(|_| reassembler.advance_one_second());
    }
    assert_eq!((messages, reassembler.take_losses()), (vec![b"abc".to_vec()], gelf::Losses::default()));

    for (index, incomplete) in [(0, 1), (1, 0)] {
        reassembler.add(gelf_chunk(2, index, 3, b"x")).unwrap();
        (0..6).for_each(|_| reassembler.advance_one_second());
        assert_eq!(reassembler.take_losses(), gelf::Losses { incomplete, evicted: 0 });
    }

    reassembler.add(gelf_chunk(3, 0, 2, b"old")).unwrap();
    reassembler.add(gelf_chunk(3, 0, 2, b"new")).unwrap();
    assert_eq!(reassembler.add(gelf_chunk(3, 1, 2, b"er")).unwrap().unwrap(), b"newer");
    assert_eq!(reassembler.take_losses().incomplete, 1);
}

#[test]
fn gelf_reassembly_stays_within_its_memory_limit() {
    for (chunk_bytes, messages) in [(0, 70_000), (60_000, 1000)] {
        let mut reassembler = Reassembler::default();
        for id in 0..messages {
            reassembler.add(gelf_chunk(id, 0, 2, &vec![0; chunk_bytes])).unwrap();
        }
        assert!(reassembler.add(gelf_chunk(messages - 1, 1, 2, b"")).unwrap().is_some(), "the newest is retained");
        reassembler.finish();
        let losses = reassembler.take_losses();
        assert!(losses.evicted > 0 && losses.incomplete as usize * chunk_bytes <= gelf::MAX_BUFFERED_BYTES);
        assert_eq!(losses.evicted + losses.incomplete, messages - 1);
    }
}
