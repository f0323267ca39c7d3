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
        let mut model = Model::parse(model)?;
        let images = [("db".to_owned(), json!({"Config": {"Volumes": {"/var/lib": {}}}}))].into();
        let env = vec![("LONGSHORE_DATA".to_owned(), self.data().into())];
        let launch = LaunchSpec { dir: app.to_owned(), env, ..LaunchSpec::default() };
        Mounts::redirect(&mut model, &images, "p", &launch, Content::new(self.0.path(), "salt"))?.create()?;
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
    let (conf, page) = (found[3].0.clone(), found[4].0.clone());
    assert!(conf.join("a").is_file() && page.is_file() && !conf.starts_with(&app));
    let expected = [in_data("data"), in_data("data/seed"), in_data("new"), conf, page, "/etc".into()];
    assert_eq!(found, Vec::from_iter(expected.into_iter().zip([false, true, false, true, true, false])));
    assert_eq!(fs::read_to_string(in_data("data/seed")).unwrap(), "1");
    let device = |key: &str| path(&model["volumes"][key]["driver_opts"]["device"]).filter(|dir| dir.is_dir());
    assert_eq!((device("rows"), device("nas")), (Some(data.join("volumes/rows")), None));
    assert_eq!(device(mounts[6]["source"].as_str().unwrap()), Some(data.join("anonymous/db/%2Fvar%2Flib")));
}

#[test]
fn a_directory_is_seeded_once_and_a_changed_seed_is_refused() {
    let fixture = Fixture::new();
    let start = |files: &[(&str, &str)], dir: &str| {
        let app = fixture.version(files);
        fixture.start(&app, json!([bind(app.join(dir), false)]))
    };
    start(&[("data/a/seed", "1")], "data/a").unwrap();
    let seed = fixture.data().join("binds/data/a/seed");
    fs::remove_file(&seed).unwrap();
    start(&[("data/a/seed", "1"), ("data/more", "1")], "data").unwrap();
    assert!(!seed.exists() && fixture.data().join("binds/data/more").exists());
    for changed in [&[("data/a/seed", "2"), ("data/more", "1")][..], &[("data/more", "1")]] {
        let error = start(changed, "data").unwrap_err();
        assert!(error.contains("'data/a/seed' has changed") && error.contains(":ro"), "{error}");
    }
    start(&[], "data").unwrap();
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
