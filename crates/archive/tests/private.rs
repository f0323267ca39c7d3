//! Only what was meant to ship is packed.
#![allow(clippy::unwrap_used)]

use longshore_archive::compose::Compose;
use longshore_archive::{ArchiveError, PackOptions, PackReport, pack};
use longshore_testkit::{has_executables, or_skip};
use longshore_wire::settings::FilePermissions;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::Command;

const EXEC_APP: &str = "[flows.main]\nentry = ['/bin/true']\n";
const SITES_APP: &str = "runtime = 'compose'\n[flows.main]\nsite_dir = 'sites/{{ labels.site }}'\n";
const KEY: &str = "-----BEGIN PRIVATE KEY-----\nabc\n-----END PRIVATE KEY-----\n";

/// A directory that may become a repository, with an app in `shop`.
struct Checkout(tempfile::TempDir);

impl Checkout {
    fn new(files: &[(&str, &str)]) -> Self {
        let checkout = Self(tempfile::tempdir().unwrap());
        files.iter().for_each(|(path, text)| checkout.write(path, text));
        checkout
    }

    /// Returns `None` without git or Compose. `service` has the keys of the only service.
    fn of_project(service: &str, files: &[(&str, &str)]) -> Option<Self> {
        or_skip(Compose::find())?;
        let checkout = has_executables(&["git"]).then(|| Self::new(files))?;
        checkout.write("compose.yaml", format!("services:\n  web: {{image: box, {service}}}\n"));
        checkout.git("init");
        Some(checkout)
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join("shop").join(path)
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path("")).and_then(|()| fs::create_dir_all(self.path(path).parent().unwrap())).unwrap();
        fs::write(self.path(path), content).unwrap();
    }

    fn hide(&self, path: &str) {
        fs::set_permissions(self.path(path), Permissions::from_mode(0o600)).unwrap();
    }

    fn git(&self, line: &str) {
        let output = Command::new("git").args(line.split(' ')).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    fn pack(&self) -> Result<PackReport, ArchiveError> {
        pack(&self.path(""), &PackOptions::default(), &mut Vec::new())
    }

    fn packed(&self) -> String {
        Vec::from_iter(self.pack().unwrap().manifest.files.into_iter().map(|file| file.path)).join(" ")
    }

    fn refusal(&self) -> String {
        match self.pack() {
            Err(ArchiveError::Refused(reason)) => reason,
            other => panic!("{other:?}"),
        }
    }

    /// Writes the line with which the refusal ends into `app.toml`, and returns it.
    fn follow_advice(&self) -> String {
        let line = self.refusal().rsplit_once("app.toml: ").unwrap().1.to_owned();
        self.write("app.toml", format!("{line}\n{}", fs::read_to_string(self.path("app.toml")).unwrap_or_default()));
        line
    }
}

#[test]
fn own_credentials_are_refused_by_their_content_even_if_named() {
    let (base64, hex) = ("aB3-".repeat(10) + "x_Z", "0f".repeat(32));
    let utf_16 = format!("\u{feff}lst_{base64}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (content, kind) in [
        (format!("export LONGSHORE_TOKEN='lst_{base64}'\n").into_bytes(), "a token"),
        (utf_16, "a token"),
        (format!("longshore join --token lsj_prod:shops:hold+{base64}.w1\n").into_bytes(), "a join token"),
        (format!("lsk_{hex}\n").into_bytes(), "the key of the secrets"),
        (format!("lsn_{hex}\n").into_bytes(), "a node's secret"),
        (b"LSHSNAP\n\0\0\0\x01".to_vec(), "a snapshot"),
    ] {
        let checkout = Checkout::new(&[("app.toml", &format!("include = ['doc/notes']\n{EXEC_APP}"))]);
        checkout.write("doc/notes", content);
        assert!(checkout.refusal().starts_with(&format!("'doc/notes' holds {kind},")), "{}", checkout.refusal());
        checkout.write("app.toml", format!("exclude = ['./doc/', 'absent']\n{EXEC_APP}"));
        assert_eq!(checkout.packed(), "app.toml");
    }
    let code = format!("lst_{} = 'lst_…'; calst_{base64}", "of_names_".repeat(6));
    let checkout = Checkout::new(&[("app.toml", EXEC_APP), ("main.py", &code), ("digest", &hex)]);
    assert_eq!(checkout.packed(), "app.toml digest main.py");
    checkout.hide("digest");
    assert!(checkout.refusal().contains("'digest', which may be a node's secret"));
}

#[test]
fn an_ignored_file_that_looks_private_is_refused_under_each_kind_of_rule() {
    if !has_executables(&["git"]) {
        return;
    }
    for (repository, rules, pattern, path, content) in [
        (".", ".gitignore", "\u{feff}.env.*\r\n", ".env.production", "A=1"),
        (".", "../.gitignore", "*.pem", "tls/server.pem", KEY),
        (".", "../.gitignore", "shop/", ".env", "A=1"),
        (".", "conf/.gitignore", "db.ini", "conf/db.ini", "password = a"),
        (".", "../.git/info/exclude", "secrets/", "secrets/db.txt", "a"),
        ("shop/inner", "inner/.gitignore", "id_rsa", "inner/id_rsa", "a"),
        ("../elsewhere", "web/.gitignore", "*.override.*", "web/compose.override.yaml", "a"),
    ] {
        let checkout = Checkout::new(&[("app.toml", EXEC_APP), (path, content)]);
        if !repository.starts_with("..") {
            checkout.git(&format!("init {repository}"));
        }
        let is_ignored = || checkout.pack().is_err_and(|error| error.to_string().contains("git ignores"));
        assert!(!is_ignored(), "{path}");
        checkout.write(rules, pattern);
        assert!(is_ignored(), "{path}");
        assert_eq!(checkout.follow_advice(), format!("include = [\".\", \"{path}\"]"));
        assert!(checkout.packed().contains(path) && checkout.packed().contains("app.toml"));
    }
}

#[test]
fn a_credential_that_git_does_not_track_is_refused() {
    for path in [".env", "web/.env.local", "server.key", ".npmrc"] {
        let checkout = Checkout::new(&[("app.toml", EXEC_APP), (".env.example", "PIN="), (path, "PIN=1")]);
        assert!(checkout.refusal().starts_with(&format!("the app has '{path}', which looks private")), "{path}");
    }
    if has_executables(&["git"]) {
        let checkout = Checkout::new(&[("app.toml", EXEC_APP), (".gitignore", "*.txt"), ("token.txt", "abc")]);
        assert!(checkout.refusal().contains("'token.txt', which looks private"));
    }
}

#[test]
fn a_password_below_an_ignored_directory_is_refused() {
    if !has_executables(&["git"]) {
        return;
    }
    let settings = ("instance/db.yml", "password: k3Xq9vUlm7Tz2Lw8\n");
    let checkout = Checkout::new(&[("app.toml", EXEC_APP), (".gitignore", "instance/"), settings]);
    checkout.git("init");
    assert!(checkout.refusal().contains("'instance/db.yml', which looks private"));
}

#[test]
fn ignored_build_outputs_and_tracked_files_are_packed() {
    if !has_executables(&["git"]) {
        return;
    }
    let checkout = Checkout::new(&[
        ("app.toml", EXEC_APP),
        (".gitignore", "dist\nnode_modules\n.env"),
        (".env", "A=1"),
        ("dist/de.json", "{\"password\": \"Kennwort\"}"),
        ("dist/reset-password/index.txt", "page"),
        ("dist/secret.js", "'-----BEGIN PRIVATE KEY-----'"),
        ("node_modules/psl/.env", "A=1"),
    ]);
    checkout.git("init");
    checkout.git("add --force shop/.env");
    assert_eq!(
        checkout.packed(),
        ".env .gitignore app.toml dist/de.json dist/reset-password/index.txt dist/secret.js node_modules/psl/.env"
    );
}

#[test]
fn a_compose_directory_ships_its_ignored_dotenv_after_one_line() {
    let files = [(".gitignore", ".env"), (".env", "A=1"), ("page", "a")];
    let Some(checkout) = Checkout::of_project("env_file: .env", &files) else { return };
    assert_eq!(checkout.follow_advice(), "include = [\".\", \".env\"]");
    assert_eq!(checkout.packed(), ".env .gitignore app.toml compose.yaml page");
    assert_eq!(checkout.pack().unwrap().warnings, [""; 0]);
}

#[test]
fn what_git_ignores_below_a_writable_mount_is_left_out_unless_it_is_named() {
    let service = "volumes: ['./data:/data', '${UP:-./uploads}:/up', './dist:/dist:ro']";
    let rules = (".gitignore", "data/\nuploads/*\n!logo\ndist");
    let app = format!("{SITES_APP}watch = ['compose.yaml']\n");
    let files = [rules, ("app.toml", &app), ("data/a.key", KEY), ("uploads/a", "a"), ("uploads/logo", "a")];
    let Some(checkout) = Checkout::of_project(service, &files) else { return };
    for path in ["dist/a", "sites/ulm/data/a", "sites/ulm/page"] {
        checkout.write(path, "a");
    }
    let _socket = UnixListener::bind(checkout.path("data/socket")).unwrap();
    assert_eq!(checkout.packed(), ".gitignore app.toml compose.yaml dist/a sites/ulm/page uploads/logo");
    assert!(checkout.pack().unwrap().notes[0].starts_with("left out data, sites/ulm/data, uploads/a,"));
    checkout.write("app.toml", format!("include = ['.', 'uploads/a']\n{app}"));
    assert!(checkout.packed().ends_with("uploads/a uploads/logo"));
}

#[test]
fn an_ignored_mount_that_may_not_be_data_needs_a_choice() {
    let files = [(".gitignore", "dist\nshop.db"), ("dist/a", "a"), ("shop.db", "rows")];
    let Some(checkout) = Checkout::of_project("volumes: ['./dist:/html', './shop.db:/db']", &files) else { return };
    assert!(checkout.refusal().ends_with("include = [\".\", \"dist\", \"shop.db\"]"));
    checkout.write("app.toml", "include = ['.', 'dist']\nexclude = ['shop.db']");
    let files = checkout.pack().unwrap().manifest.files;
    assert_eq!(Vec::from_iter(files[3..].iter().map(|it| (&*it.path, it.size))), [("dist/a", 1), ("shop.db", 0)]);
}

#[test]
fn ignored_code_below_a_writable_mount_needs_a_choice() {
    let files = [(".gitignore", "bundle.js\npages"), ("www/bundle.js", "a"), ("www/a", "a"), ("pages/index.html", "a")];
    let Some(checkout) = Checkout::of_project("volumes: ['./www:/www', './pages:/pages']", &files) else { return };
    assert!(checkout.refusal().ends_with("include = [\".\", \"pages\", \"www/bundle.js\"]"));
}

#[test]
fn a_password_in_a_sites_directory_is_refused_unless_it_is_plain() {
    let files = [("app.toml", SITES_APP), (".env", "PIN=sample"), ("sites/ulm/.env", "PIN=sample\r\nVAT=7")];
    let Some(checkout) = Checkout::of_project("env_file: .env", &files) else { return };
    checkout.pack().unwrap();
    checkout.write("sites/ulm/.env", "VAT=7\nA=1\rexport TILL_KEY=left\n");
    checkout.write("sites/ulm/secrets/db.txt", "hunter2\n");
    checkout.write("sites/ulm/tls.p12", b"\x30\0");
    assert!(checkout.refusal().starts_with("sites/ulm/.env:2, ") && !checkout.refusal().contains("hunter2"));
    assert_eq!(checkout.follow_advice(), r#"plain = ["TILL_KEY", "sites/ulm/secrets/db.txt", "sites/ulm/tls.p12"]"#);
    checkout.pack().unwrap();
    checkout.write("sites/ulm/.env", "TILL_KEY=left\nDB_PASSWORD=a\n");
    assert!(checkout.refusal().starts_with("sites/ulm/.env:2 seems"));
}

#[test]
fn a_mounted_key_keeps_its_mode_and_other_files_stay_readable() {
    let service = "user: '999:5', volumes: ['./conf:/conf:ro']";
    let files = [("conf/tls.pem", KEY), ("conf/page", "a"), ("conf/open.key", KEY), ("unmounted.key", KEY)];
    let Some(checkout) = Checkout::of_project(service, &files) else { return };
    ["conf/tls.pem", "conf/page", "unmounted.key"].into_iter().for_each(|path| checkout.hide(path));
    checkout.write("app.toml", "include = ['.', 'unmounted.key']");
    let permissions = checkout.pack().unwrap().manifest.flows["main"].settings.permissions.clone();
    let expected = FilePermissions { mode: Some(0o600), uid: Some(999), gid: None };
    assert_eq!(Vec::from_iter(permissions), [("conf/tls.pem".to_owned(), expected)]);
    checkout.write("compose.yaml", "services: {web: {image: box, user: www, volumes: ['./conf:/conf:ro']}}");
    assert!(checkout.refusal().contains("permissions.\"conf/tls.pem\" = "));
}

#[test]
fn a_path_that_cannot_be_packed_as_written_is_refused() {
    for (line, file, expected) in [
        ("", "app.json", "reserves that name"),
        ("", "shop.tar", "reserves that name"),
        ("include = ['.', '../lib']", "../lib", "outside the app"),
        ("exclude = ['*.key']", "a.key", "without wildcards"),
    ] {
        let checkout = Checkout::new(&[("app.toml", &format!("{line}\n{EXEC_APP}")), (file, "{}")]);
        assert!(checkout.refusal().contains(expected), "{file}");
    }
}
