//! Images that travel in the archive.

use super::{IMAGE, push, start_registry};
use crate::docker::registry as private;
use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::engine::Engine;
use crate::harness::process::BINARY;
use longshore_testkit::has_executables;

const PACKED: (&str, &str) = ("app.toml", "runtime = 'compose'\n[flows.main]\npack_images = true\n");
const DOCKERFILE: (&str, &str) = ("Dockerfile", "FROM box:1\nCOPY page /page\nCMD [\"sleep\", \"900\"]\n");

fn project(image: &str, keys: &str) -> String {
    let service = "init: true, command: sleep 900";
    format!(
        "services:\n  web: {{image: '{image}', {service}{keys}}}\n  db: {{image: 'box:1', pull_policy: missing, {service}}}\n"
    )
}

#[test]
fn a_site_needs_no_registry_and_each_version_keeps_the_image_of_its_tag() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    // The registry is in this engine's network, which the site does not reach.
    let packer = Engine::second();
    let registry = start_registry(&packer);
    push(&packer, "first");
    assert_applied(fleet.apply_with(&packer, &[PACKED, ("compose.yaml", &project(IMAGE, ""))], &[]), true, &[]);
    assert_applied(fleet.apply_with(&packer, &[], &[]), true, &["no changes"]);
    let (db, app) = (fleet.process("db"), fleet.cli.json(&["app", "show", "stack"]).to_string());
    assert!(app.contains(&format!("{IMAGE}@sha256:")), "{app}");

    packer.shell(&format!("docker rmi {IMAGE}"));
    push(&packer, "second");
    assert_applied(fleet.apply_with(&packer, &[], &[]), true, &["no changes"]);
    assert_applied(fleet.apply_with(&packer, &[], &["--pull", "web"]), true, &["changes the image of web\n"]);
    assert_applied(fleet.apply_with(&packer, &[], &["--pull", "web"]), true, &["no changes"]);
    assert_eq!(fleet.exec("web", "echo $BUILD"), "second");
    fleet.engine.shell("docker image prune -af");
    fleet.cli.text(&["flow", "rollback", "stack"]);
    assert_eq!((fleet.exec("web", "echo $BUILD"), fleet.process("db")), ("first".to_owned(), db));

    // Neither the packer's own copy nor the newest version has the image that the instance runs.
    assert_applied(fleet.apply_with(&packer, &[("notes", "")], &[]), true, &[]);
    assert_eq!(fleet.exec("web", "echo $BUILD"), "first");

    drop(registry);
    assert_applied(fleet.apply_with(&packer, &[], &[]), true, &["no changes"]);
    assert_applied(fleet.apply_with(&packer, &[], &["--pull"]), false, &[IMAGE]);
    fleet.stop();
}

#[test]
fn packing_uses_the_users_login_and_names_what_it_cannot_pack() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    fleet.engine.shell("docker tag box:1 moved:1");
    let _registry = private::move_to_registry(&fleet.engine, "moved:1");
    let plan = |app: &str, project: &str| fleet.apply(&[("app.toml", app), ("compose.yaml", project)], &["--dry-run"]);
    let good = project(private::IMAGE, "");
    // On Podman's answer, the client of Docker 20.10 asks for a login itself.
    let advice = if crate::is_podman() { "Please login" } else { "run `docker login`" };
    assert_applied(plan(PACKED.1, &good), false, &[advice]);
    fleet.engine.shell("cp client/config.json .docker");
    assert_applied(plan(PACKED.1, &good), true, &[]);

    assert_applied(plan(PACKED.1, &project(private::IMAGE, ", platform: linux/s390x")), false, &["s390x"]);
    assert_applied(plan(&PACKED.1.replace("true", "['wbe']"), &good), false, &["'wbe', which is not a service"]);
    let templated = format!("{}env.TAG = '{{{{ labels.ring }}}}'\n", PACKED.1);
    assert_applied(plan(&templated, &project("box:${TAG:-1}", "")), false, &["service 'web' depends on the worker"]);
}

#[test]
fn services_with_one_build_share_a_file_that_changes_only_with_its_image() {
    let Some(fleet) = Fleet::start() else { return };
    let packer = Engine::second();
    let project = "services:\n  a: {build: ., init: true}\n  b: {build: ., init: true}\n";
    assert_applied(fleet.apply_with(&packer, &[("compose.yaml", project), DOCKERFILE, ("page", "1")], &[]), true, &[]);
    assert_applied(fleet.apply_with(&packer, &[], &[]), true, &["no changes"]);
    let (before, since) = (fleet.process("b"), fleet.engine.shell("date +%s.%N"));
    assert_applied(fleet.apply_with(&packer, &[("notes", "")], &[]), true, &[]);
    let loads =
        fleet.engine.shell(&format!("docker events --since {since} --until $(date +%s.%N) --filter event=load"));
    assert_eq!((fleet.process("b"), &*loads), (before, ""));
    let archives = fleet.single.dir.path().join("worker-1/cache");
    let copies = format!("find {} -name '*.tar' -type f -printf '%i\\n' | sort -u | wc -l", archives.display());
    assert_eq!(fleet.engine.shell(&copies), "1");

    assert_applied(fleet.apply_with(&packer, &[("page", "2")], &[]), true, &["changes the image of a, b"]);
    assert_eq!(fleet.exec("b", "cat /page"), "2");
    fleet.stop();
}

#[test]
fn an_image_that_does_not_fit_is_refused_by_name_each_time_and_loaded_once_there_is_room() {
    let Some(mut fleet) = Fleet::start() else { return };
    let packer = Engine::second();
    fleet.engine.move_to_small_disk("64m");
    let files = [("compose.yaml", "services:\n  web: {build: ., init: true}\n"), DOCKERFILE];
    let app = "runtime = 'compose'\ninclude = ['compose.yaml']\n";
    fleet.write("stack", &[("app.toml", app), ("page", &"x".repeat(32 << 20))]);
    assert_applied(fleet.apply_with(&packer, &files, &[]), false, &["the image 'web:built': no space"]);
    fleet.wait_task(|task| task["restarts"].as_u64() >= Some(2) && task["reason"].to_string().contains("no space"));
    assert_eq!(fleet.engine.shell("docker images -q; test $(df -m --output=used data | tail -1) -lt 5"), "");
    fleet.engine.shell("mount -o remount,size=400m data");
    fleet.wait_task(|task| task["state"] == "running");
    fleet.stop();
}

#[test]
fn an_image_is_kept_when_it_leaves_the_archive_and_when_it_returns() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let _registry = start_registry(&fleet.engine);
    push(&fleet.engine, "first");
    let output = assert_applied(fleet.apply(&[PACKED, ("compose.yaml", &project(IMAGE, ""))], &[]), true, &[]);
    assert!(!output.contains("changes the image"), "{output}");
    // The packer's pull has given the image this name. Only the worker's own names remain.
    fleet.engine.shell(&format!("docker rmi {IMAGE}"));
    push(&fleet.engine, "second");
    assert_applied(fleet.apply(&[("app.toml", &PACKED.1.replace("true", "['db']"))], &[]), true, &[]);
    assert_eq!(fleet.exec("web", "echo $BUILD"), "first");

    assert_applied(fleet.apply(&[], &["--pull"]), true, &[]);
    push(&fleet.engine, "third");
    fleet.engine.shell(&format!("docker pull {IMAGE}"));
    assert_applied(fleet.apply(&[PACKED], &[]), true, &[]);
    assert_eq!(fleet.exec("web", "echo $BUILD"), "second");
    fleet.stop();
}

#[test]
fn an_image_that_the_cluster_has_is_neither_pulled_nor_saved_again() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let packer = Engine::second();
    let _registry = start_registry(&packer);
    push(&packer, "first");
    assert_applied(fleet.apply_with(&packer, &[PACKED, ("compose.yaml", &project(IMAGE, ""))], &[]), true, &[]);
    packer.shell(&format!("docker rmi {IMAGE}"));
    let since = packer.shell("date +%s.%N");

    let apply = format!("{BINARY} --api {} apply -f", fleet.cli.api);
    let apply = format!("{apply} {}/fleet.toml 2>&1", fleet.engine.dir.path().display());
    assert!(packer.shell(&apply).contains("no changes"));
    let app = fleet.write("stack", &[("compose.yaml", &project(IMAGE, ", hostname: new"))]);
    let output = packer.shell(&apply);
    assert!(output.contains("B for ") && !output.contains(" MiB for "), "{output}");
    assert!(!output.contains("changes the image"), "{output}");
    assert_eq!(fleet.exec("web", "echo $(hostname) $BUILD"), "new first");
    let events = packer.shell(&format!("docker events --since {since} --until $(date +%s.%N) --filter type=image"));
    assert!(!events.contains(" save ") && !events.contains(" pull "), "{events}");

    let packed = packer.shell(&format!("{BINARY} app pack {} 2>&1", app.display()));
    let deployed = fleet.cli.json(&["app", "list"])[0]["sha256"].as_str().unwrap().to_owned();
    assert!(packed.contains(&deployed) && output.contains(&deployed), "{deployed}: {packed}\n{output}");
    fleet.stop();
}

#[test]
fn a_local_build_is_packed_anew_and_the_image_of_one_site_is_kept() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let packer = Engine::second();
    let _registry = start_registry(&packer);
    let build = |name| packer.shell(&format!("docker commit -c 'ENV BUILD={name}' $(docker create box:1 sh) own:1"));
    push(&packer, "first");
    build("one");
    let app = format!("{}site_dir = 'sites/{{{{ node.name }}}}'\n", PACKED.1);
    let site = format!("services:\n  db: {{image: '{IMAGE}'}}\n");
    let files =
        [("app.toml", &*app), ("compose.yaml", &project("own:1", "")), ("sites/worker-1/compose.site.yaml", &site)];
    assert_applied(fleet.apply_with(&packer, &files, &[]), true, &[]);

    packer.shell(&format!("docker rmi {IMAGE}"));
    push(&packer, "second");
    build("two");
    assert_applied(fleet.apply_with(&packer, &[], &[]), true, &["changes the image of web\n"]);
    assert_eq!([fleet.exec("web", "echo $BUILD"), fleet.exec("db", "echo $BUILD")], ["two", "first"]);
    assert_applied(fleet.apply_with(&packer, &[], &["--pull", "db"]), true, &[]);
    assert_eq!(fleet.exec("db", "echo $BUILD"), "second");
    fleet.stop();
}

#[test]
fn the_engine_gets_only_the_layers_that_it_lacks_and_the_image_survives_a_prune() {
    let Some(fleet) = Fleet::start() else { return };
    let packer = Engine::second();
    // The site has the base layer in a compression of its own, so the first load cannot do without it.
    packer.shell("tar -cf layer.tar -C root .; docker import layer.tar box:1");
    fleet.engine.shell(&format!("gzip -2 < {}/layer.tar | docker import - other:1", packer.dir.path().display()));
    let project = ("compose.yaml", "services:\n  web: {build: ., init: true}\n");
    for page in ["one", "two", "three"] {
        assert_applied(fleet.apply_with(&packer, &[DOCKERFILE, project, ("page", page)], &[]), true, &[]);
        assert_eq!(fleet.exec("web", "cat /page"), page);
        let image = format!("$(docker inspect -f '{{{{.Image}}}}' {})", fleet.container("web"));
        let check =
            format!("docker image prune -af >&2; docker save {image} > /dev/null; docker run --rm {image} cat /page");
        assert_eq!(fleet.engine.shell(&check), page);
    }
    fleet.worker.wait_log(&["loaded an image", "reused_layers=1"]);
    fleet.stop();
}
