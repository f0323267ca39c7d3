//! Archives are uploaded as differences, through a relay that counts and disturbs the requests.

use crate::harness::changes::{Fleet, SERVICE_SCRIPT};
use crate::harness::http::call;
use crate::harness::process::{Cli, stderr};
use longshore_wire::Digest;
use sha2::{Digest as _, Sha256};
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

const LAYER_BYTES: usize = 3_000_000;

/// Gets each piece of a request, which it may change. Returns whether the connection stays.
type Filter = Box<dyn FnMut(&mut Vec<u8>) -> bool + Send>;

/// A cluster that has the first version of an app with a large file.
struct Shop {
    fleet: Fleet,
    app: PathBuf,
    layer: Vec<u8>,
    relayed: Cli,
    filter: Arc<Mutex<Filter>>,
    sent: Arc<AtomicUsize>,
}

fn noise(seed: u8, size: usize) -> Vec<u8> {
    (0_u32..).flat_map(|number| Sha256::digest([&[seed][..], &number.to_be_bytes()].concat())).take(size).collect()
}

impl Shop {
    fn start(workers: usize) -> Self {
        let fleet = Fleet::start(workers, "");
        let (app, socket) = (fleet.write_app("till", SERVICE_SCRIPT, ""), fleet.path("relay.sock"));
        let (filter, sent) = (Arc::new(Mutex::<Filter>::new(Box::new(|_| true))), Arc::<AtomicUsize>::default());
        let (listener, api) = (UnixListener::bind(&socket).unwrap(), fleet.single.socket());
        let shared = (Arc::clone(&filter), Arc::clone(&sent));
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (server, (filter, sent)) = (UnixStream::connect(&api).unwrap(), shared.clone());
                let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
                std::thread::spawn(move || (std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
                std::thread::spawn(move || relay(&client, &server, &filter, &sent));
            }
        });
        let shop = Self { app, layer: noise(0, LAYER_BYTES), relayed: Cli::for_socket(&socket), fleet, filter, sent };
        assert!(shop.deploy() > LAYER_BYTES);
        shop
    }

    /// Returns the bytes of the requests, after checking that the cluster has the archive that `app pack` writes.
    fn deploy(&self) -> usize {
        fs::write(self.app.join("layer"), &self.layer).unwrap();
        self.sent.store(0, Ordering::Relaxed);
        let deployed = self.relayed.json(&["app", "deploy", self.app.to_str().unwrap()]);
        let packed = longshore_archive::pack(&self.app, &Default::default(), &mut std::io::sink()).unwrap();
        assert_eq!(deployed["sha256"], packed.digest.to_string());
        self.sent.load(Ordering::Relaxed)
    }

    fn set_filter(&self, filter: impl FnMut(&mut Vec<u8>) -> bool + Send + 'static) {
        *self.filter.lock().unwrap() = Box::new(filter);
    }
}

fn relay(mut client: &UnixStream, mut server: &UnixStream, filter: &Mutex<Filter>, sent: &AtomicUsize) {
    let mut buffer = [0; 16_384];
    while let Ok(count @ 1..) = client.read(&mut buffer) {
        let mut bytes = buffer[..count].to_vec();
        sent.fetch_add(count, Ordering::Relaxed);
        if !filter.lock().unwrap()(&mut bytes) || server.write_all(&bytes).is_err() {
            break;
        }
    }
    drop((client.shutdown(Shutdown::Both), server.shutdown(Shutdown::Both)));
}

#[test]
fn one_changed_line_costs_little_on_both_lines_and_apply_says_so() {
    let mut shop = Shop::start(1);
    let file = "[flows.till]\napp = './till'\nrollout = { min_ready = '1s' }\n";
    shop.fleet.apply(file, "", 0);
    shop.layer.splice(1_000_000..1_000_000, *b"one more line");
    assert!(shop.deploy() < LAYER_BYTES / 40);
    fs::write(shop.app.join("layer"), &shop.layer[1..]).unwrap();
    let output = shop.fleet.apply(file, "", 0);
    let last = Vec::from_iter(output.lines().last().unwrap().split([' ', ';']));
    assert!(
        matches!(
            last[..],
            ["uploaded", _, "KiB", "for", "2.8", "MiB", .., "1", "worker", "downloaded", _, "KiB" | "B"]
        ),
        "{output}"
    );
}

#[test]
fn an_upload_resumes_after_each_cut() {
    let mut shop = Shop::start(0);
    let mut carried = 0;
    shop.set_filter(move |bytes| {
        carried = (carried + bytes.len()) % 500_000;
        carried >= bytes.len()
    });
    shop.layer = noise(1, LAYER_BYTES);
    assert!(shop.deploy() < LAYER_BYTES * 3 / 2);
    fs::write(shop.app.join("layer"), noise(2, LAYER_BYTES)).unwrap();
    let output = stderr(&shop.relayed.run(&["app", "deploy", shop.app.to_str().unwrap()]));
    assert!(output.ends_with("uploaded 2.8 MiB for an archive of 2.8 MiB"), "{output}");
}

#[test]
fn the_whole_archive_goes_to_an_older_cluster_and_to_one_that_has_lost_the_base() {
    let mut shop = Shop::start(0);
    shop.set_filter(|bytes| {
        if bytes.starts_with(b"POST /v1/apps/till/signature") {
            bytes[19] = b'x';
        }
        true
    });
    shop.layer[7] ^= 1;
    assert!(shop.deploy() > LAYER_BYTES);

    let api = shop.fleet.single.socket();
    shop.set_filter(move |bytes| {
        !bytes.starts_with(b"PUT /v1/apps/till/uploads")
            || call(&api, "DELETE", "/v1/apps/till", b"").unwrap().status == 200
    });
    shop.layer[8] ^= 1;
    assert!(shop.deploy() > LAYER_BYTES);
}

#[test]
fn a_wrong_difference_is_rejected_and_changes_nothing() {
    let shop = Shop::start(0);
    let before = shop.fleet.cli.json(&["app", "list"]);
    let (base, size) = (before[0]["sha256"].as_str().unwrap(), before[0]["size"].as_u64().unwrap() as u32);
    let copy = |start: u32, from: u32, size: u32| [start, size, 0, 0, 1, from, size].map(u32::to_be_bytes).concat();
    let whole =
        Vec::from_iter((0..size).step_by(1 << 20).flat_map(|start| copy(start, start, (size - start).min(1 << 20))));
    let send = |app: &str, query: &str, id_of: &[u8], body: &[u8]| {
        let path = format!("/v1/apps/{app}/uploads/{}?{query}", Digest(Sha256::digest(id_of).into()));
        String::from_utf8(call(shop.fleet.single.socket(), "PUT", &path, body).unwrap().body).unwrap()
    };
    let own = format!("base={base}");
    assert!(send("till", &own, &whole, &whole).contains(base));
    for (app, query, body, expected) in [
        ("till", own.as_str(), &b"no difference at all"[..], "difference rejected"),
        ("till", &own, &whole[..30], "difference rejected"),
        ("till", &own, &whole[..28], "archive rejected"),
        ("till", &own, &copy(0, size, 512), "does not match the stored archive"),
        ("till", "", &whole, "does not match the stored archive"),
        ("till", &format!("{own}&offset=5"), &whole, "has only 0 bytes"),
        ("other", &own, &whole, "has no version with the SHA-256"),
    ] {
        let response = send(app, query, body, body);
        assert!(response.contains(expected), "{expected}: {response}");
    }
    assert!(send("till", &own, b"another", &whole).contains("is not its id"));
    assert_eq!(shop.fleet.cli.json(&["app", "list"]), before);
    assert_eq!(fs::read_dir(shop.fleet.path("data/blobs/incoming")).unwrap().count(), 0);
}

#[test]
fn an_empty_submodule_and_an_lfs_pointer_are_not_packed() {
    let dir = tempfile::tempdir().unwrap();
    let app = dir.path().join("till");
    crate::harness::apps::write(&app, "till", "#!/bin/sh\n");
    let pack = || {
        crate::harness::process::longshore(&["app", "pack", app.to_str().unwrap()]).current_dir(&dir).output().unwrap()
    };
    fs::create_dir(app.join("catalogue")).unwrap();
    assert!(pack().status.success());
    fs::write(dir.path().join(".gitmodules"), "[submodule \"prices\"]\r\n\tpath = till/catalogue\r\n").unwrap();
    assert!(stderr(&pack()).contains("'catalogue' is a git submodule"));
    let pointer = format!("version https://git-lfs.github.com/spec/v1\noid sha256:{}\nsize 5\n", "0".repeat(64));
    fs::write(app.join("catalogue/logo.png"), pointer).unwrap();
    assert!(stderr(&pack()).contains("'catalogue/logo.png' is a Git LFS pointer"));
}

#[test]
fn an_upload_survives_an_equal_one_that_overtakes_it() {
    let mut shop = Shop::start(0);
    let (direct, app) = (Cli::new(&shop.fleet.cli.api), shop.app.clone());
    let (mut carried, mut is_overtaken) = (0, false);
    shop.set_filter(move |bytes| {
        carried += bytes.len();
        if carried > LAYER_BYTES / 2 && !std::mem::replace(&mut is_overtaken, true) {
            direct.json(&["app", "deploy", app.to_str().unwrap()]);
        }
        true
    });
    shop.layer = noise(1, LAYER_BYTES);
    shop.deploy();
    assert_eq!(shop.fleet.cli.json(&["app", "list"])[0]["version"], 2);
}
