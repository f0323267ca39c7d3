//! Tests for what a flow declares that it depends on: watched files, and secrets of other apps.
#![allow(clippy::unwrap_used)]

use longshore_archive::template::{Inputs, Templates};
use longshore_archive::{PackOptions, pack, workload_digest};
use longshore_wire::app::Manifest;
use longshore_wire::{Digest, level};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use tempfile::TempDir;

/// The executable files of every test app.
const FILES: &str = "run.sh check.sh web.py site.conf site.j2 image.tar lib/a lib/deep/b library vendor/c \
                     bin/x86_64/server bin/aarch64/server bin/x86_64/other";

/// The directory of an app named `shop`, with one flow.
struct App(TempDir);

impl App {
    /// Creates an app whose `app.toml` continues with `lines`.
    fn new(lines: &str) -> Self {
        let app = Self(tempfile::tempdir().unwrap());
        app.write("app.toml", &format!("name = 'shop'\n{lines}\n"));
        for path in FILES.split(' ') {
            app.write(path, "#!/bin/sh\n");
            app.set_mode(path, 0o755);
        }
        app
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn set_mode(&self, path: &str, mode: u32) {
        fs::set_permissions(self.0.path().join(path), Permissions::from_mode(mode)).unwrap();
    }

    /// Creates or replaces a symbolic link.
    fn link(&self, path: &str, target: &str) {
        let _ = fs::remove_file(self.0.path().join(path));
        symlink(target, self.0.path().join(path)).unwrap();
    }

    fn pack(&self) -> Result<Manifest, String> {
        let report = pack(self.0.path(), &PackOptions::default(), &mut Vec::new());
        report.map(|report| report.manifest).map_err(|error| error.to_string())
    }

    fn digest(&self) -> Digest {
        workload_digest(&self.pack().unwrap(), "main").unwrap()
    }

    /// Whether `change` would restart the flow.
    fn is_restarted_by(&self, change: impl FnOnce()) -> bool {
        let before = self.digest();
        change();
        self.digest() != before
    }

    /// Edits each file in turn, and lists those that would restart the flow.
    fn dependencies(&self) -> String {
        let counts = |path: &&str| self.is_restarted_by(|| self.write(path, "#!/bin/sh\n# edited\n"));
        FILES.split(' ').filter(counts).collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn watched_paths_and_files_named_in_settings_count() {
    for (lines, expected) in [
        ("entry = ['./run.sh']\nwatch = []", "run.sh"),
        ("entry = ['./run.sh']\nwatch = ['./lib/', 'lib/a']", "run.sh lib/a lib/deep/b"),
        ("entry = ['./run.sh']\nwatch = ['.']", FILES),
        ("entry = ['/usr/bin/env', 'python3', 'web.py', '--config=./site.conf', '.']\nwatch = []", "web.py site.conf"),
        ("entry = ['/bin/true']\nwatch = []\nfiles.a = 'site.j2'\nhealth.command = ['./check.sh']", "check.sh site.j2"),
        ("entry = ['./bin/{{ node.arch }}/server']\nwatch = []", "bin/x86_64/server bin/aarch64/server"),
    ] {
        assert_eq!(App::new(&format!("[flows.main]\n{lines}")).dependencies(), expected, "{lines}");
    }
    let flow = "[flows.main]\nimage = './image.tar'\nentry = ['python3', '/longshore/app/web.py']\nwatch = []";
    assert_eq!(App::new(&format!("runtime = 'docker'\n{flow}")).dependencies(), "web.py image.tar");
}

#[test]
fn modes_new_files_and_links_count() {
    let app = App::new("[flows.main]\nentry = ['./start']\nwatch = ['lib']");
    app.link("start", "run.sh");
    app.link("lib/common", "../vendor");
    app.link("lib/deep/up", "..");
    app.link("lib/loop", "loop");
    assert!(app.is_restarted_by(|| app.set_mode("lib/a", 0o644)));
    assert!(app.is_restarted_by(|| app.write("lib/new", "")));
    assert!(!app.is_restarted_by(|| app.write("new", "")));
    assert!(app.is_restarted_by(|| app.link("start", "check.sh")));
    assert_eq!(app.dependencies(), "check.sh lib/a lib/deep/b vendor/c");
}

#[test]
fn other_flows_do_not_count_but_own_settings_do() {
    let main = "[flows.main]\nentry = ['./run.sh']\nwatch = []";
    let digest = App::new(main).digest();
    assert_eq!(App::new(&format!("{main}\n[flows.web]\nentry = ['./web.py']")).digest(), digest);
    assert_ne!(App::new(&format!("{main}\nenv.A = 'b'")).digest(), digest);
}

#[test]
fn flow_without_watch_keeps_its_manifest_and_level() {
    let manifest = App::new("[flows.main]\nentry = ['./run.sh']").pack().unwrap();
    assert!(!serde_json::to_string(&manifest).unwrap().contains("watch"));
    assert_eq!(workload_digest(&manifest, "main"), None);
    assert!(manifest.level() < level::SAFE_CHANGES);
}

#[test]
fn invalid_watch_and_secrets_name_their_line() {
    for (line, expected) in [
        ("watch = ['missing']", "watch: \"missing\" is not in the archive"),
        ("watch = ['web.py']", "\"web.py\" is not in the archive"),
        ("watch = ['lib/*']", "without wildcards"),
        ("watch = ['../lib']", "outside the app"),
        ("watch = ['/etc/hosts']", "outside the app"),
        ("watch = ['']", "empty"),
        ("secrets = ['db', 'bank/db']", "secrets: the secrets 'bank/db' and 'db' have the same name"),
        ("secrets = ['Bank/db']", "APP/NAME"),
        ("secrets = ['bank/a/b']", "a secret's name"),
    ] {
        let app = App::new(&format!("include = ['run.sh', 'lib']\n[flows.main]\nentry = ['./run.sh']\n{line}"));
        let error = app.pack().unwrap_err();
        assert!(error.contains("app.toml:5: flows.main.") && error.contains(expected), "{error}");
    }
}

#[test]
fn own_app_prefix_is_dropped_from_secrets() {
    let flow = "[flows.main]\nimage = 'a'\nsecrets = ['db', 'shop/db']\nregistry_login = 'shop/pull'";
    let manifest = App::new(&format!("runtime = 'docker'\n{flow}")).pack().unwrap();
    assert_eq!(Vec::from_iter(&manifest.flows["main"].secrets), ["db", "pull"]);
    assert_eq!(manifest.flows["main"].settings.registry_login.as_deref(), Some("pull"));
    assert!(manifest.level() < level::SAFE_CHANGES);
}

#[test]
fn templates_see_a_secret_of_another_app_by_its_name() {
    let app = App::new("[flows.main]\nentry = ['./run.sh']\nsecrets = ['bank/db']\nenv.DB = '{{ secrets.db }}'");
    let manifest = app.pack().unwrap();
    assert_eq!(manifest.level(), level::SAFE_CHANGES);
    let settings = &manifest.flows["main"].settings;
    let (env, files) = (&settings.env, &settings.files);
    let templates = Templates {
        adopt: None,
        syntax_level: 0,
        dir: app.0.path(),
        flow: "main",
        executable: None,
        probe: None,
        env,
        files,
        serves: &[].into(),
    };
    let inputs = Inputs { secrets: [("bank/db".to_owned(), "value".to_owned())].into(), ..Inputs::default() };
    assert_eq!(templates.render(&inputs).unwrap().env["DB"], "value");
}
