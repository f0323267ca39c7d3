//! Seed inputs for the fuzzer, built from real messages.

use longshore_wire::frame::{Goodbye, Head, Header, Kind, MIN_WINDOW_BYTES, StreamLimits};
use longshore_wire::handshake::{Binding, Challenge, Hello, Membership, Message, Proof, Reject, RejectCode, VERSION};
use longshore_wire::job::ResponsePart;
use longshore_wire::kv::{KvRequest, WriteId};
use longshore_wire::task::NodeState;
use longshore_wire::worker::{Attach, AttachReply, OwnerCommand, Report, TaskKv, WorkerCommand};
use longshore_wire::{Code, Epoch, Failure, Labels, NodeId, RequestId, Role, TaskId, class, encode};

/// Returns a sample hello handshake message for the seed corpus.
fn hello(credential: &str) -> Message {
    Message::Hello(Hello {
        version: VERSION,
        node: NodeId::from_u128(2),
        role: Role::Worker,
        cluster: "prod".to_owned(),
        cluster_id: None,
        incarnation: None,
        credential: credential.to_owned(),
        binding: Binding::None,
        nonce: [7; 32],
        release: "1.2.3".to_owned(),
        ticket: None,
        is_plaintext: false,
    })
}

/// Returns a sample challenge handshake message for the seed corpus.
fn challenge() -> Message {
    Message::Challenge(Challenge {
        node: NodeId::from_u128(1),
        cluster: "prod".to_owned(),
        cluster_id: None,
        incarnation: None,
        nonce: [9; 32],
        salt: vec![3; 16],
        iterations: 4096,
        release: "1.2.3".to_owned(),
        membership: Membership::Bootstrapping,
    })
}

/// Returns a sample rejection handshake message for the seed corpus.
fn reject() -> Message {
    let message = "come back later".to_owned();
    Message::Reject(Reject { code: RejectCode::Busy, message, retry_after_ms: Some(5000) })
}

/// Returns `length` bytes that are zero except for these fields, each with its offset.
fn with_fields(length: usize, fields: &[(usize, &[u8])]) -> Vec<u8> {
    let mut bytes = vec![0; length];
    for (offset, field) in fields {
        bytes[*offset..][..field.len()].copy_from_slice(field);
    }
    bytes
}

/// Returns an x86-64 ELF file with a loaded segment and an interpreter.
fn executable() -> Vec<u8> {
    let header = with_fields(64, &[(0, b"\x7fELF\x02\x01\x01"), (16, &[2, 0, 62]), (32, &[64]), (54, &[56, 0, 2])]);
    let segment = |kind, size| with_fields(56, &[(0, &[kind]), (32, &[size])]);
    [header, segment(1, 176), segment(3, 8)].concat()
}

/// Returns the description of an established socket with its `tcp_info`, and the error for an unknown one.
fn socket_replies() -> Vec<Vec<u8>> {
    vec![
        with_fields(228, &[(0, &[228]), (4, &[20]), (16, &[2, 1]), (80, &[7]), (84, &[9]), (88, &[140, 0, 2])]),
        with_fields(36, &[(0, &[36]), (4, &[2]), (16, &(-2_i32).to_le_bytes())]),
    ]
}

/// Prefixes `body` with its length.
fn framed(body: &[u8]) -> Vec<u8> {
    [&u32::try_from(body.len()).unwrap().to_be_bytes(), body].concat()
}

/// Encodes a session frame: its header, followed by `payload`.
fn frame(kind: Kind, id: u32, payload: &[u8]) -> Vec<u8> {
    let header = Header { kind, id, length: u32::try_from(payload.len()).unwrap() };
    [&header.encode()[..], payload].concat()
}

/// Encodes a message addressed to an app on a worker.
fn message(body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Head { class: "echo", worker: Some(NodeId::from_u128(2)), id: RequestId::from_u128(8) }.encode(&mut bytes);
    [&bytes, body].concat()
}

/// Encodes a request frame with a timeout of 1 s.
fn request(id: u32, body: &[u8]) -> Vec<u8> {
    frame(Kind::Request, id, &[&1000_u32.to_be_bytes(), &message(body)[..]].concat())
}

/// Returns a sample `busy` failure for the seed corpus.
fn failure() -> Failure {
    Failure::new(Code::Busy, "later")
}

/// Encodes a peer's session traffic: a ping, a request, a notification, two streams and a goodbye.
fn session_traffic(first_id: u32) -> Vec<u8> {
    let goodbye = encode(&Goodbye { reason: failure(), retry_after_ms: Some(100), redirect_to: Vec::new() });
    [
        frame(Kind::Ping, 0, &[1; 8]),
        request(first_id, b"body"),
        frame(Kind::Cancel, first_id, b""),
        frame(Kind::Notify, 0, &message(b"note")),
        frame(Kind::Open, first_id + 2, &message(b"body")),
        frame(Kind::Data, first_id + 2, &[5; 300]),
        frame(Kind::Credit, first_id + 2, &1000_u32.to_be_bytes()),
        frame(Kind::Finish, first_id + 2, b""),
        frame(Kind::Open, first_id + 4, &message(b"")),
        frame(Kind::Reset, first_id + 4, &encode(&failure())),
        frame(Kind::Goodbye, 0, &[&[0; 4], &goodbye[..]].concat()),
    ]
    .concat()
}

/// Returns the seeds of the `session` target: a byte that selects the side, then traffic without or with negotiated limits.
fn sessions() -> Vec<Vec<u8>> {
    let mut limits = Vec::new();
    Head::from(class::STREAM_LIMITS).encode(&mut limits);
    limits.extend(encode(&StreamLimits { window: MIN_WINDOW_BYTES, max_connections: 2 }));
    let mut seeds = Vec::new();
    for first_frame in [Vec::new(), frame(Kind::Notify, 0, &limits)] {
        for (side, first_id) in [(0, 2), (1, 1)] {
            seeds.push([&[side][..], &first_frame, &session_traffic(first_id)].concat());
        }
    }
    seeds
}

/// Returns the seeds of the `messages` target: a byte that selects the type, then an encoded message.
fn messages() -> Vec<Vec<u8>> {
    let report = Report { state: NodeState::Ready, tasks: Vec::new(), archives: Vec::new() };
    let attach = Attach {
        name: "worker-1".to_owned(),
        boot: RequestId::from_u128(5),
        labels: "core;group=a".parse::<Labels>().unwrap(),
        platform: Default::default(),
        release: "1.2.3".to_owned(),
        runtimes: vec!["exec".into()],
        missing_runtimes: Vec::new(),
        epoch: Epoch(1),
        published: vec!["longshore://c1:8139".parse().unwrap()],
        ephemeral: false,
        level: longshore_wire::level::FLEET,
        report,
    };
    let kv = TaskKv {
        task: TaskId("a-1".to_owned()),
        fence: None,
        write: Some(WriteId { id: RequestId::from_u128(6), since: 7 }),
        request: KvRequest::put("k", "v"),
    };
    let wait = AttachReply::Wait { retry_after_ms: 10, reason: "no leader".to_owned() };
    let command = OwnerCommand {
        epoch: Epoch(1),
        command: WorkerCommand::Stop { task: TaskId("a-1".to_owned()), grace_ms: None, recorded_losses: None },
        secrets: Vec::new(),
    };
    let kinds: [(u8, Vec<u8>); 13] = [
        (0, encode(&hello("worker"))),
        (0, encode(&Message::Proof(Proof { proof: [1; 32] }))),
        (1, encode(&challenge())),
        (1, encode(&Message::Welcome(Proof { proof: [1; 32] }))),
        (1, encode(&reject())),
        (3, message(b"body")),
        (4, encode(&failure())),
        (5, encode(&attach)),
        (6, encode(&kv)),
        (7, encode(&wait)),
        (8, encode(&command)),
        (9, encode(&ResponsePart::Failed(failure()))),
        (10, frame(Kind::Data, 3, b"")),
    ];
    kinds.into_iter().map(|(kind, body)| [&[kind][..], &body].concat()).collect()
}

/// Returns the seeds of the `websocket` target: a byte that selects the side, then the peer's bytes.
fn websockets() -> Vec<Vec<u8>> {
    let upgrade_request = "GET /longshore HTTP/1.1\r\nHost: c1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n";
    let masked = [0x82, 0x84, 1, 2, 3, 4, 1, 2, 3, 4, 0x89, 0x80, 0, 0, 0, 0, 0x88, 0x80, 0, 0, 0, 0];
    let unavailable = "HTTP/1.1 503 Service Unavailable\r\nRetry-After: 5\r\nContent-Length: 0\r\n\r\n";
    let accepted = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
        Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
    let wrong_path = upgrade_request.replace("/longshore", "/");
    vec![
        [b"\0", upgrade_request.as_bytes(), &masked].concat(),
        [b"\0", wrong_path.as_bytes()].concat(),
        [b"\x01", unavailable.as_bytes()].concat(),
        [b"\x01", accepted.as_bytes()].concat(),
    ]
}

/// Returns the seed inputs of each target.
pub(crate) fn seeds() -> Vec<(&'static str, Vec<Vec<u8>>)> {
    let proof = framed(&encode(&Message::Proof(Proof { proof: [1; 32] })));
    let pair_hello = framed(&encode(&hello("site:pair")));
    let hello = framed(&encode(&hello("worker")));
    let challenge = framed(&encode(&challenge()));
    let welcome = framed(&encode(&Message::Welcome(Proof { proof: [1; 32] })));
    let selectors = [
        "dc=eu && !(gpu || core;group!=a)",
        "!(ram<16) && load >=-0.5 || short_id<='7'",
        "name!~'edge-*' && 'a<b'==Köln",
        "role=worker && state=ready",
    ];
    let uris = [
        "longshore://c1",
        "longshore://[::1]:8139;transport=wss;path=/a?b=c;tls_verify=pin",
        "longshore://10.0.0.1:1;transport=tcp",
    ];
    vec![
        ("pair", vec![[&pair_hello[..], &proof].concat(), [&challenge[..], &welcome].concat()]),
        ("server", vec![hello.clone(), [&hello[..], &proof].concat(), [&hello[..], &hello].concat(), proof]),
        ("client", vec![challenge.clone(), [&challenge[..], &welcome].concat(), welcome, framed(&encode(&reject()))]),
        ("certificate", vec![vec![0x30, 2, 0x30, 0]]),
        ("map_frames", vec![b"\0\0\0\x07\x01\0\0\x01\x02hi\0\0\0\x05\x03\0\0\0\0".into()]),
        (
            "segment",
            vec![
                [
                    &b"\x01\x01LSHTOP1\n"[..],
                    &[0; 8],
                    &[1, 0, 0, 0, 1, 0, 0, 0],
                    &crc32fast::hash(b"x").to_le_bytes(),
                    b"x",
                ]
                .concat(),
            ],
        ),
        ("docker_output", vec![b"\x01\0\0\0\0\0\0\x03out\x02\0\0\0\0\0\0\x03err".into()]),
        ("msgpack", vec![b"\x82\xa1a\x94\xc0\xff\xcd\x01\0\xca\0\0\0\0\xc4\x01b\xd9\x01c".into()]),
        ("data_tar", tars()),
        ("delta", pieces()),
        ("dns", zones()),
        ("elf", vec![executable()]),
        ("messages", messages()),
        ("middle", vec![vec![], vec![0, 0, 1], vec![0x80, 9, 0x40], vec![1, 2, 0, 0x81, 3, 0xff], vec![5; 6]]),
        ("migration", vec![vec![0, 0, 0, 1, 0xc0]]),
        ("procfs", vec![b"7 (a) S 1 7 7 0 -1 0 9 9 9 9 1 2 18446744073709551615 1".into(), b"RssAnon: 120 kB".into()]),
        ("proxy", proxies()),
        ("dotenv", vec![b"VAT=${RATE:-19}\nNOTE=\"a $$\\\"\nb\"\n\0VAT='7'".to_vec()]),
        ("site_dir", vec![b"sites/{{ labels.site | default('new') }}/a-{{ node.name }}\nulm".to_vec()]),
        ("selector", selectors.map(|text| text.as_bytes().to_vec()).to_vec()),
        ("session", sessions()),
        ("sock_diag", socket_replies()),
        ("uri", uris.map(|text| text.as_bytes().to_vec()).to_vec()),
        ("websocket", websockets()),
    ]
}

/// Returns the seeds of the `dns` target: a byte that selects the URI, then the bytes that generate records.
fn zones() -> Vec<Vec<u8>> {
    vec![
        vec![0; 1],
        // One NAPTR (s, LSS+D2W), one SRV, two addresses.
        vec![0, 1, 0, 10, 0, 20, 0, 0, 10, 1, 0, 1, 0, 5, 31, 0x90, 0, 2, 0, 1, 2, 1, 0, 1, 0, 2],
        vec![1, 2, 0, 0, 0, 0, 31, 0x90, 0, 0, 0, 0, 1, 31, 0x90, 2, 1, 0, 7, 7, 1, 1, 0, 9, 0, 8],
        vec![0, 255, 255, 1, 0, 1, 1],
    ]
}

/// Returns the seeds of the `proxy` target: a byte that selects the kind of proxy, then its response.
fn proxies() -> Vec<Vec<u8>> {
    vec![
        b"\0HTTP/1.1 200 Connection established\r\n\r\nrest".to_vec(),
        b"\0HTTP/1.1 407 Proxy Authentication Required\r\nContent-Length: 0\r\n\r\n".to_vec(),
        // SOCKS5: no login, granted, bound to 10.0.0.9:1080.
        vec![1, 5, 0, 5, 0, 0, 1, 10, 0, 0, 9, 4, 56, b'x'],
        // With a login; granted, bound to a name.
        vec![0x80, 5, 2, 1, 0, 5, 0, 0, 3, 2, b'a', b'b', 0, 80],
        vec![1, 5, 0xff],
    ]
}

/// Differences, written by hand so that they do not depend on Zstandard's version: a frame with one raw block, and a
/// copy of the base's first word, which is zero.
fn pieces() -> Vec<Vec<u8>> {
    let header = |numbers: &[u32]| numbers.iter().copied().flat_map(u32::to_be_bytes).collect::<Vec<u8>>();
    let frame = b"\x28\xb5\x2f\xfd\x20\x02\x11\x00\x00hi";
    vec![[&header(&[0, 2, 11, 0, 0])[..], frame].concat(), header(&[0, 4, 0, 0x2144_df1c, 1, 0, 4])]
}

/// Returns the seeds of the `data_tar` target: each kind of entry, extended headers, a link to the directory that must
/// not change, and a Zstandard frame with one raw block.
fn tars() -> Vec<Vec<u8>> {
    use tar::EntryType::{self, Directory, Fifo, GNULongName, Link, Regular, Symlink, XHeader};
    // Each entry has a type, a name, and its link target or content.
    let build = |entries: &[(EntryType, &str, &str)]| {
        let mut tar = tar::Builder::new(Vec::new());
        for &(kind, name, text) in entries {
            let (target, content) = if matches!(kind, Link | Symlink) { (text, "") } else { ("", text) };
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_link_name_literal(target).unwrap();
            header.set_mode(0o755);
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, name, content.as_bytes()).unwrap();
        }
        tar.into_inner().unwrap()
    };
    let sparse_records = "22 GNU.sparse.major=1\n21 GNU.sparse.name=s\n25 GNU.sparse.realsize=9\n15 mtime=-1.25\n";
    let sparse_content = format!("{:\0<512}new", "2\n1\n1\n4\n2\n");
    vec![
        build(&[(Directory, "d", ""), (Regular, "d/a", "new"), (Link, "b", "d/a"), (Fifo, "f", "")]),
        build(&[(XHeader, "x", "12 path=d/e\n"), (Regular, "a", ""), (GNULongName, "l", "long"), (Regular, "b", "")]),
        build(&[(Symlink, "link", "../other"), (Regular, "link/file", "new")]),
        [&b"\x28\xb5\x2f\xfd\x00\x08\x01\x40\x00"[..], &build(&[(Regular, "a", "new")])].concat(),
        build(&[(XHeader, "x", sparse_records), (Regular, "a", &sparse_content)]),
        build(&[(XHeader, "x", "21 GNU.sparse.size=9\n26 GNU.sparse.map=1,1,4,2\n"), (Regular, "a", "new")]),
    ]
}
