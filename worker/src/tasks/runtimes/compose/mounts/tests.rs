//! Tests of where a project's mounts lead, and of seeding.

use super::*;
use longshore_archive::{Limits, PackOptions, pack, unpack};
use serde_json::{Value, json};
use tempfile::TempDir;

/// A data directory, and the versions of an app that run on it.
struct Fixture(TempDir);

impl Fixture {
    fn new() -> Self {
        let fixture = Self(tempfile::tempdir().unwrap());
        fs::create_dir(fixture.data()).unwrap();
        fs::create_dir(fixture.0.path().join("archives")).unwrap();
        fixture
    }

    fn data(&self) -> PathBuf {
        self.0.path().join("data")
    }

    /// Unpacks a version with these files.
    fn version(&self, files: &[(&str, &str)]) -> PathBuf {
        let source = tempfile::tempdir().unwrap();
        for (path, content) in [("app.toml", "name = 'a'\nflows.main.entry = ['/bin/true']")].iter().chain(files) {
            fs::create_dir_all(source.path().join(path).parent().unwrap()).unwrap();
            fs::write(source.path().join(path), content).unwrap();
        }
        let mut tar = Vec::new();
        let digest = pack(source.path(), &PackOptions::default(), &mut tar).unwrap().digest;
        let archives = self.0.path().join("archives");
        unpack(&tar[..], digest, &Limits::default(), &archives, &digest.to_string()).unwrap();
        archives.join(digest.to_string())
    }

    /// Redirects a service with these mounts, whose image has a `VOLUME`, and creates its directories.
    fn start(&self, app: &Path, mounts: Value) -> Result<Value, String> {
        let model =
            json!({"services": {"db": {"volumes": mounts}}, "volumes": {"rows": {}, "nas": {"external": true}}});
        let mut model = Model::parse(model).unwrap();
        let images = [("db".to_owned(), json!({"Config": {"Volumes": {"/var/lib": {}}}}))].into();
        let env = vec![("LONGSHORE_DATA".to_owned(), self.data().into())];
        let launch = LaunchSpec { dir: app.to_owned(), env, ..LaunchSpec::default() };
        let mounts = Mounts::redirect(
            &mut model,
            &images,
            ("p", &BTreeMap::new()),
            &launch,
            Content::new(self.0.path(), "salt"),
        )
        .map_err(|error| error.to_string())?;
        mounts.conflicts.clone().map_or_else(|| mounts.create().map_err(|error| error.to_string()), Err)?;
        Ok(serde_json::to_value(model).unwrap())
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        longshore_archive::remove(&self.0.path().join("archives")).unwrap();
    }
}

fn path(value: &Value) -> Option<PathBuf> {
    value.as_str().map(PathBuf::from)
}

fn bind(source: PathBuf, read_only: bool) -> Value {
    json!({"type": "bind", "source": source, "target": "/mnt", "read_only": read_only})
}

#[test]
fn what_a_project_writes_is_in_the_data_directory_and_the_rest_is_the_versions() {
    let fixture = Fixture::new();
    let app = fixture.version(&[("data/seed", "1"), ("conf/a", "1"), ("page", "1")]);
    let binds =
        [("data", false), ("data/seed", true), ("new", false), ("conf", true), ("page", false), ("/etc", false)];
    let model =
        fixture.start(&app, binds.iter().map(|(path, read_only)| bind(app.join(path), *read_only)).collect()).unwrap();
    let (mounts, data) = (&model["services"]["db"]["volumes"], fixture.data());
    let found: Vec<_> =
        (0..6).map(|index| (path(&mounts[index]["source"]).unwrap(), mounts[index]["read_only"] == true)).collect();
    let in_data = |path: &str| data.join("binds").join(path);
    let (conf, page) = (found[3].0.clone(), in_data("page"));
    assert!(conf.join("a").is_file() && page.is_file() && !conf.starts_with(&app));
    let expected = [in_data("data"), in_data("data/seed"), in_data("new"), conf, page, "/etc".into()];
    assert_eq!(found, Vec::from_iter(expected.into_iter().zip([false, true, false, true, false, false])));
    assert_eq!(fs::read_to_string(in_data("data/seed")).unwrap(), "1");
    let device = |key: &str| path(&model["volumes"][key]["driver_opts"]["device"]).filter(|dir| dir.is_dir());
    assert_eq!((device("rows"), device("nas")), (Some(data.join("volumes/rows")), None));
    assert_eq!(device(mounts[6]["source"].as_str().unwrap()), Some(data.join("anonymous/db/%2Fvar%2Flib")));
}

#[test]
fn a_change_arrives_unless_the_site_has_changed_the_same_file() {
    let fixture = Fixture::new();
    let start = |files: &[(&str, &str)]| {
        let app = fixture.version(files);
        fixture.start(&app, json!([bind(app.join("conf"), false)])).map(drop)
    };
    let site = |name: &str| fixture.data().join("binds/conf").join(name);
    let contents = || ["a", "b", "c", "d", "own"].map(|name| fs::read_to_string(site(name)).unwrap_or_default());
    start(&[("conf/a", "1"), ("conf/b", "1"), ("conf/c", "1")]).unwrap();
    fs::set_permissions(site("a"), Permissions::from_mode(0o640)).unwrap();
    fs::write(site("b"), "site").unwrap();
    fs::write(site("own"), "site").unwrap();
    start(&[("conf/a", "2"), ("conf/b", "1"), ("conf/d", "2")]).unwrap();
    assert_eq!(contents(), ["2", "site", "", "2", "site"]);
    assert_eq!(site("a").metadata().unwrap().permissions().mode() & 0o777, 0o640);

    for (files, named) in
        [(&[("conf/b", "3")][..], "b"), (&[("conf/a", "3")], "b"), (&[("conf/b", "1"), ("conf/own", "3")], "own")]
    {
        assert!(start(files).unwrap_err().ends_with(&format!("changed 'conf/{named}'")), "{files:?}");
    }
    // A version without files there leaves the directory to the services.
    start(&[]).unwrap();
    start(&[("conf/.gitkeep", "")]).unwrap();
    assert_eq!(contents(), ["2", "site", "", "2", "site"]);
    start(&[("conf/a", "3"), ("conf/b", "site")]).unwrap();
    assert_eq!(contents(), ["3", "site", "", "", "site"]);
}

#[test]
fn a_bound_file_keeps_what_the_site_writes_and_replaces_the_directory_of_a_missing_one() {
    let fixture = Fixture::new();
    let start = |files: &[(&str, &str)]| {
        let app = fixture.version(files);
        fixture.start(&app, json!([bind(app.join("acme.json"), false)])).unwrap();
    };
    let store = fixture.data().join("binds/acme.json");
    start(&[]);
    start(&[("acme.json", "")]);
    assert_eq!(store.metadata().unwrap().permissions().mode(), 0o100_600);
    fs::write(&store, "keys").unwrap();
    start(&[("acme.json", ""), ("other", "2")]);
    assert_eq!(fs::read_to_string(store).unwrap(), "keys");
}

#[test]
fn a_source_that_is_a_link_or_outside_the_app_is_refused() {
    let fixture = Fixture::new();
    let app = fixture.version(&[]);
    let outside = fixture.start(&app, json!([bind(app.with_file_name("other"), true)])).unwrap_err();
    assert!(outside.contains("outside the app"), "{outside}");
    let elsewhere = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(elsewhere.path(), fixture.data().join("volumes")).unwrap();
    assert!(fixture.start(&app, json!([])).unwrap_err().contains("'volumes' is a symbolic link"));
    assert!(!elsewhere.path().join("rows").exists());
}

#[test]
fn read_only_content_keeps_its_path_until_it_changes() {
    let fixture = Fixture::new();
    let source = |files: &[(&str, &str)]| {
        let app = fixture.version(files);
        let model = fixture.start(&app, json!([bind(app.join("conf"), true)])).unwrap();
        longshore_archive::remove(&app).unwrap();
        path(&model["services"]["db"]["volumes"][0]["source"]).unwrap()
    };
    let first = source(&[("conf/a", "1"), ("other", "1")]);
    assert_eq!(source(&[("conf/a", "1"), ("other", "2")]), first);
    assert_ne!(source(&[("conf/a", "2")]), first);
    assert_ne!(source(&[("conf/b", "1")]), first);
    assert_eq!(fs::read_to_string(first.join("a")).unwrap(), "1");
}
