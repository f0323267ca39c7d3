//! Processors, with their input cut at every place.

use super::*;
use serde_json::json;

fn format(pre: serde_json::Value, post: serde_json::Value) -> Format {
    let list = |names| serde_json::from_value::<Vec<Named>>(names).unwrap();
    Format::new(&Named::Plain("string".into()), &list(pre), &list(post)).unwrap()
}

/// The messages as text, `!` for a broken one.
fn split(format: &Format, bytes: &[u8], piece: usize) -> Vec<String> {
    let mut decoder = format.decoder().unwrap();
    let messages = bytes.chunks(piece).chain([&[][..]]).flat_map(|bytes| {
        decoder.push(bytes);
        Vec::from_iter(std::iter::from_fn(|| decoder.next_message()))
    });
    messages.map(|message| message.map_or("!".into(), |bytes| String::from_utf8(bytes).unwrap())).collect()
}

async fn encode(format: &Format, messages: &[&str]) -> Vec<u8> {
    let (mut encoder, mut bytes) = (format.encoder().unwrap(), Vec::new());
    for message in messages {
        encoder.encode(&Value::from(*message), &NULL, &mut bytes).await.unwrap();
    }
    encoder.finish(&mut bytes).unwrap();
    bytes
}

#[tokio::test]
async fn what_is_written_is_read_back_from_pieces_of_any_size() {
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
        for piece in [1, 7, usize::MAX] {
            assert!(split(&format, &bytes, piece) == messages, "{pre} in pieces of {piece}");
        }
    }
}

#[tokio::test]
async fn a_broken_message_is_an_error_and_the_next_one_is_read() {
    let short = format(json!([{"name": "separate", "config": {"separator": "|", "max_length": 3}}]), json!([]));
    for piece in 1..16 {
        assert_eq!(split(&short, b"a|too long||end", piece), ["a", "!", "", "end"]);
    }
    let packed = format(json!(["length-prefixed", "gzip"]), json!(["gzip", "length-prefixed"]));
    let good = encode(&packed, &["good"]).await;
    let bytes = [&good[..], b"\0\0\0\0\0\0\0\x10this is not gzip", &good, &good[..10]].concat();
    assert_eq!(split(&packed, &bytes, 5), ["good", "!", "good", "!"]);
    assert_eq!(split(&packed, &[0xff; 100], 5), ["!"]);
    assert_eq!(split(&format(json!(["gzip"]), json!([])), &good[8..good.len() - 2], 100), ["good", "!"]);
}

#[tokio::test]
async fn a_message_that_would_exhaust_stack_or_memory_is_an_error() {
    let nested = |levels| "[".repeat(levels) + &"]".repeat(levels);
    for (codec, message, is_good) in [
        ("json", nested(256).into_bytes(), true),
        ("json", nested(1_000_000).into(), false),
        ("json", format!(r#"["\"{}"]"#, nested(1000)).into(), true),
        ("json", format!(r#"["\\", {}]"#, nested(256)).into(), false),
        ("msgpack", b"\x92\x01\x81\xa1k\xc4\x01\xff".into(), true),
        ("msgpack", b"\xdf\xff\xff\xff\xff".into(), false),
        ("msgpack", vec![0x91; 1_000_000], false),
    ] {
        let mut decoder = Format::new(&Named::Plain(codec.into()), &[], &[]).unwrap().decoder().unwrap();
        let length = message.len();
        assert_eq!(decoder.decode(message, Value::object(), 0).await.is_ok(), is_good, "{length} bytes of {codec}");
    }
}
